//! Blocking requests from the main thread to the node's daemon, with timeouts.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use handoff::Ownership;
use handoff::message::Claim;
use serde::de::DeserializeOwned;

use api::{DaemonRequest, DaemonStatus, JobOwner, Reply, StoreHealth, TransferReply, frame};

/// How long the daemon may take to respond. It may have to wait for a cluster store that is restarting.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends a request to the daemon that serves `control`.
///
/// # Errors
/// The daemon doesn't respond in time, or returns an error.
pub fn request<R: DeserializeOwned>(control: &Path, request: &DaemonRequest) -> io::Result<R> {
    request_over(UnixStream::connect(control)?, request)
}

/// Like [`request`], with the timeout `limit`.
///
/// # Errors
/// As [`request`].
pub fn request_with_timeout<R: DeserializeOwned>(
    control: &Path,
    request: &DaemonRequest,
    limit: Duration,
) -> io::Result<R> {
    exchange(UnixStream::connect(control)?, request, limit)
}

fn request_over<R: DeserializeOwned>(stream: UnixStream, request: &DaemonRequest) -> io::Result<R> {
    exchange(stream, request, RESPONSE_TIMEOUT)
}

fn exchange<R: DeserializeOwned>(mut stream: UnixStream, request: &DaemonRequest, limit: Duration) -> io::Result<R> {
    stream.set_read_timeout(Some(limit))?;
    stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(&frame::encode(request)?)?;
    let mut header = [0; 4];
    stream.read_exact(&mut header)?;
    let length = frame::body_length(header)?;
    let mut body = Vec::new();
    stream.take(length as u64).read_to_end(&mut body)?;
    match frame::decode::<Reply<R>>(&body)? {
        Reply::Ok(response) => Ok(response),
        Reply::Error(error) => Err(io::Error::other(error)),
    }
}

/// Makes `to` the owner of the job in `claim`, with a compare-and-swap in the cluster store. If the response is lost,
/// the result is [`Ownership::Unknown`], because the swap may have been applied.
///
/// `home` is the node that holds the job's sockets afterwards, if that is not `to`.
pub fn transfer(control: &Path, claim: &Claim, to: &str, home: Option<&str>) -> Ownership {
    let request = DaemonRequest::Transfer {
        job: claim.job.clone(),
        from_epoch: claim.epoch,
        from_node: claim.source.clone(),
        to_node: to.to_owned(),
        home: home.map(str::to_owned),
    };
    request_ownership(control, &request)
}

/// Returns the job in `claim` to its source in the cluster store, after the target has promised never to run it.
pub fn reclaim(control: &Path, claim: &Claim, home: Option<&str>) -> Ownership {
    let home = home.map(str::to_owned);
    request_ownership(control, &DaemonRequest::Reclaim { job: claim.job.clone(), from_epoch: claim.epoch, home })
}

fn request_ownership(control: &Path, request: &DaemonRequest) -> Ownership {
    let stream = match UnixStream::connect(control) {
        Ok(stream) => stream,
        Err(error) => {
            tracing::warn!(%error, control = %control.display(), "can't connect to the daemon");
            return Ownership::Unasked;
        }
    };
    match request_over(stream, request) {
        Ok(TransferReply::Won { epoch }) => Ownership::Won { epoch },
        Ok(TransferReply::Lost { owner, epoch }) => {
            Ownership::Lost { owner: owner.unwrap_or_else(|| "no node".to_owned()), epoch }
        }
        Ok(TransferReply::NotMade { reason }) => {
            tracing::warn!(reason, "the cluster store did not apply the ownership change");
            Ownership::Unasked
        }
        Ok(TransferReply::Unknown { reason }) => {
            tracing::warn!(reason, "the cluster store does not respond");
            Ownership::Unknown
        }
        Err(error) => {
            tracing::warn!(%error, control = %control.display(), "the daemon does not respond");
            Ownership::Unknown
        }
    }
}

/// The job's owner according to the cluster store, or `None` if the job has exited.
///
/// # Errors
/// The daemon or the store doesn't respond.
pub fn owner(control: &Path, job: &str) -> io::Result<Option<JobOwner>> {
    request(control, &DaemonRequest::Owner { job: job.to_owned() })
}

/// Checks that the daemon and the cluster store respond. Call this before the pause: without them the migration can't
/// commit, and the job would stay paused until they return.
///
/// # Errors
/// A message that says which of the two is unreachable, and why.
pub fn check(control: &Path) -> Result<(), String> {
    match request::<DaemonStatus>(control, &DaemonRequest::Status) {
        Err(error) => Err(format!("the source node's daemon does not respond: {error}")),
        Ok(DaemonStatus { directory: StoreHealth::Unreachable { peer, reason }, .. }) => {
            Err(format!("the cluster store at {peer} does not respond: {reason}"))
        }
        Ok(DaemonStatus { directory: StoreHealth::EtcdUnreachable { place, reason }, .. }) => {
            Err(format!("the cluster store at {place} does not respond: {reason}"))
        }
        Ok(_) => Ok(()),
    }
}
