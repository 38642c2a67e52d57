//! Sends requests to the node's daemon from the main thread: blocking, with a limit.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use handoff::Ownership;
use handoff::message::Claim;
use serde::de::DeserializeOwned;

use api::{DaemonRequest, DaemonStatus, JobOwner, Reply, StoreHealth, TransferReply, frame};

/// How long the daemon may take to answer. It may have to ask a directory on another node that is restarting.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Sends a request to the daemon that serves `control`.
///
/// # Errors
/// When the daemon does not answer in time, or refuses the request.
pub fn request<R: DeserializeOwned>(control: &Path, request: &DaemonRequest) -> io::Result<R> {
    request_over(UnixStream::connect(control)?, request)
}

/// As [`request`], for work that may take up to `limit`.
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

/// Asks the directory to make `to` the owner of the job in `claim`. If the answer gets lost, ownership is unknown,
/// because the swap may have been made.
///
/// `home` is the node that has the job's sockets afterwards, if that is not `to`.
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

/// Asks the directory to leave the job in `claim` to its source, which has the target's promise never to run it.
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
            Ownership::Lost { owner: owner.unwrap_or_else(|| "nobody".to_owned()), epoch }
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

/// The job's owner in the directory; `None` when the job has ended.
///
/// # Errors
/// When the daemon or the directory does not answer.
pub fn owner(control: &Path, job: &str) -> io::Result<Option<JobOwner>> {
    request(control, &DaemonRequest::Owner { job: job.to_owned() })
}

/// Checks that the daemon and the directory answer. This must come before the freeze: without them the move can't
/// commit, and the job would stand still until they are back.
///
/// # Errors
/// Which of the two does not answer, and why.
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
