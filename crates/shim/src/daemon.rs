//! Blocking requests to the node's daemon, with timeouts.

use std::io::{self, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use api::{
    Channel, DaemonRequest, DaemonStatus, JobId, JobOwner, Reply, Request, StoreHealth, TransferReply, frame, request,
};
use handoff::Ownership;
use handoff::message::Claim;
use identity::{Fingerprint, LinkEnd, LinkKey};
use nix::poll::{PollFd, PollFlags, ppoll};
use parking_lot::Mutex;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use serde::de::DeserializeOwned;

use crate::Shared;

/// How long the daemon may take to respond. It may have to wait for a cluster store that is restarting.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the daemon may take to connect to another node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The connection for the next change of owner, and the socket that it leads to. A shim has only one job.
static PREPARED: Mutex<Option<(PathBuf, UnixStream)>> = Mutex::new(None);

/// Sends a request to the daemon that serves `control`.
///
/// # Errors
/// The daemon doesn't respond in time, or returns an error.
pub fn request<Q: Request>(control: &Path, request: &Q) -> io::Result<Q::Response> {
    request_with_timeout(control, request, RESPONSE_TIMEOUT)
}

/// Like [`request()`], with the timeout `limit`.
///
/// # Errors
/// As [`request()`].
pub fn request_with_timeout<Q: Request>(control: &Path, request: &Q, limit: Duration) -> io::Result<Q::Response> {
    let stream = UnixStream::connect(control)?;
    send(&stream, request.message(), limit)?;
    receive(&stream)
}

/// A request whose response may take long.
pub struct Pending<Q>(UnixStream, std::marker::PhantomData<Q>);

impl<Q: Request> Pending<Q> {
    /// Sends a request to the daemon that serves `control`.
    ///
    /// # Errors
    /// The daemon doesn't accept it.
    pub fn send(control: &Path, request: &Q) -> io::Result<Self> {
        let stream = UnixStream::connect(control)?;
        send(&stream, request.message(), RESPONSE_TIMEOUT)?;
        Ok(Pending(stream, std::marker::PhantomData))
    }

    /// Waits for the response for at most `limit`.
    ///
    /// # Errors
    /// The daemon has exited, or returns an error.
    pub fn wait(&self, limit: Duration) -> io::Result<Option<Q::Response>> {
        match ppoll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], Some(limit.into()), None) {
            Ok(0) | Err(nix::Error::EINTR) => Ok(None),
            Ok(_) => receive(&self.0).map(Some),
            Err(error) => Err(error.into()),
        }
    }
}

fn send(mut stream: &UnixStream, request: &DaemonRequest, limit: Duration) -> io::Result<()> {
    stream.set_read_timeout(Some(limit))?;
    stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(&request.encode()?)
}

fn receive<R: DeserializeOwned>(mut stream: &UnixStream) -> io::Result<R> {
    let mut header = [0; 4];
    stream.read_exact(&mut header).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => io::ErrorKind::TimedOut.into(),
        _ => error,
    })?;
    read_reply(stream, header)
}

/// Reads the rest of the reply that begins with `header`.
fn read_reply<R: DeserializeOwned>(stream: &UnixStream, header: [u8; 4]) -> io::Result<R> {
    let length = frame::body_length(header)?;
    let mut body = Vec::new();
    stream.take(length as u64).read_to_end(&mut body)?;
    match frame::decode::<Reply<R>>(&body)? {
        Reply::Ok(response) => Ok(response),
        Reply::Error(error) => Err(io::Error::other(error)),
    }
}

/// Opens an additional connection to this job's shim on `node`, the other node of its migration. The socket is
/// blocking. Continue with [`LinkEnd::client`].
///
/// # Errors
/// A daemon's refusal is an [`api::ApiError`] inside the error. Its kind is `NotFound` if that node has no shim for the
/// job, and `Conflict` if that shim doesn't expect this node. A retry may succeed after any other error.
pub fn connect(shared: &Shared, node: &str, channel: Channel) -> io::Result<LinkEnd> {
    let request = request::OpenChannel::new(shared.file.spec.id, node.to_owned(), channel);
    let mut stream = UnixStream::connect(&shared.file.control)?;
    stream.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    stream.write_all(&request.message().encode()?)?;
    let (header, socket) = read_header_and_descriptor(&stream)?;
    let (key, peer): (Option<LinkKey>, Option<Fingerprint>) = read_reply(&stream, header)?;
    let socket = socket.ok_or_else(|| io::Error::other("the daemon passed no connection"))?;
    rustix::io::ioctl_fionbio(&socket, false)?;
    if let Some(peer) = peer {
        shared.peers.note(peer, socket.as_fd());
    }
    Ok(LinkEnd::new(socket, key))
}

fn read_header_and_descriptor(mut stream: &UnixStream) -> io::Result<([u8; 4], Option<OwnedFd>)> {
    let mut header = [0; 4];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = rustix::io::retry_on_intr(|| {
        rustix::net::recvmsg(stream, &mut [IoSliceMut::new(&mut header)], &mut control, RecvFlags::CMSG_CLOEXEC)
    })?;
    let descriptor = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    stream.read_exact(&mut header[received.bytes..])?;
    Ok((header, descriptor))
}

/// Connects for the next [`transfer`], so that the daemon accepts and authorizes the connection before the pause.
pub fn prepare_transfer(control: &Path) {
    let connect = || {
        let mut stream = UnixStream::connect(control)?;
        stream.write_all(&DaemonRequest::Hold.encode()?)?;
        io::Result::Ok((control.to_owned(), stream))
    };
    // After a failure, the transfer connects itself.
    *PREPARED.lock() = connect().ok();
}

/// The prepared connection, unless the daemon has refused or closed it.
fn take_prepared(control: &Path) -> Option<UnixStream> {
    let (path, stream) = PREPARED.lock().take()?;
    let received = rustix::net::recv(&stream, &mut [0; 1], RecvFlags::DONTWAIT);
    (path == control && received == Err(rustix::io::Errno::AGAIN)).then_some(stream)
}

/// Makes `to` the owner of the job in `claim`, with a compare-and-swap in the cluster store. If the response is lost,
/// the result is [`Ownership::Unknown`], because the swap may have been applied.
///
/// `home` is the node that holds the job's sockets afterwards, if that is not `to`.
pub fn transfer(control: &Path, claim: &Claim, to: &str, home: Option<&str>) -> Ownership {
    transfer_while(control, claim, to, home, || {})
}

/// Like [`transfer`], and calls `meanwhile` while the request is in flight.
pub fn transfer_while(
    control: &Path,
    claim: &Claim,
    to: &str,
    home: Option<&str>,
    meanwhile: impl FnOnce(),
) -> Ownership {
    let Ok(job) = claim.job.parse() else { return Ownership::Unasked };
    let request =
        request::Transfer::new(job, claim.epoch, claim.source.clone(), to.to_owned(), home.map(str::to_owned));
    request_ownership(control, &request, meanwhile)
}

/// Returns the job in `claim` to its source in the cluster store, after the target has promised never to run it.
pub fn reclaim(control: &Path, claim: &Claim, home: Option<&str>) -> Ownership {
    let Ok(job) = claim.job.parse() else { return Ownership::Unasked };
    request_ownership(control, &request::Reclaim::new(job, claim.epoch, home.map(str::to_owned)), || {})
}

fn request_ownership(
    control: &Path,
    request: &impl Request<Response = TransferReply>,
    meanwhile: impl FnOnce(),
) -> Ownership {
    let stream = match take_prepared(control).map_or_else(|| UnixStream::connect(control), Ok) {
        Ok(stream) => stream,
        Err(error) => {
            tracing::warn!(%error, control = %control.display(), "can't connect to the daemon");
            return Ownership::Unasked;
        }
    };
    match send(&stream, request.message(), RESPONSE_TIMEOUT).map(|()| meanwhile()).and_then(|()| receive(&stream)) {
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
pub fn owner(control: &Path, job: JobId) -> io::Result<Option<JobOwner>> {
    request(control, &request::Owner::new(job))
}

/// Checks that the daemon and the cluster store respond. Call this before the pause: without them the migration can't
/// commit, and the job would stay paused until they return.
///
/// # Errors
/// A message that says which of the two is unreachable, and why.
pub fn check(control: &Path) -> Result<(), String> {
    match request(control, &request::Status::new()) {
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
