//! Passes the requests of `migd exec` to a job's shim, wherever the job runs.
//!
//! The shim returns a socket, which a client on the same node gets directly. For a client on another node, both daemons
//! copy the frames through a peer connection, without decoding them. The daemons keep no state: after a migration or a
//! broken connection, the client sends a new request.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use api::exec::{ExecInput, ExecReply, ExecRequest, ShimExec};
use api::{ApiError, Connection, ErrorKind, PartId, Reply, ShimRequest, User, frame};
use cluster_addr::records::IN_FILE;
use daemon_node::node::containers::{Part, qualify};
use daemon_node::node::locate::{self, Located};
use daemon_node::node::registry::Phase;
use daemon_node::peer::{PeerStream, protocol, request};
use daemon_node::task::{self, boxed};
use daemon_storage::containers::distribution;
use tokio::io::AsyncWriteExt;
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::follow::{LOCATE_TIMEOUT, Retries};
use crate::context::JobContext;
use crate::run::containers::definition;
use crate::run::users;

/// How long a shim may take to start a command.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A reply, and the socket of its stream.
type Opened = (ExecReply, Option<OwnedFd>);

/// Handles [`api::DaemonRequest::Exec`].
#[boxed]
pub async fn serve_client(
    node: &Arc<JobContext>,
    mut connection: Connection,
    selector: &str,
    request: ExecRequest,
) -> io::Result<()> {
    let opened = tokio::select! {
        opened = follow(node, selector, &request) => opened,
        // A command must not start after its client has exited.
        _ = connection.receive::<()>() => return Ok(()),
    };
    match opened {
        Ok((reply, socket)) => {
            let descriptors = Vec::from_iter(socket.as_ref().map(AsFd::as_fd));
            connection.send_with(&Reply::Ok(reply), &descriptors).await
        }
        Err(error) => connection.send(&Reply::<()>::Error(error)).await,
    }
}

/// Handles [`request::Exec`].
#[boxed]
pub async fn serve_peer(
    node: &Arc<JobContext>,
    mut stream: PeerStream,
    id: &PartId,
    request: ExecRequest,
) -> io::Result<()> {
    let (reply, socket) = match open_here(node, id, &request, true).await {
        Ok((reply, Some(socket))) => (reply, std::os::unix::net::UnixStream::from(socket)),
        other => return protocol::write(&mut stream, &Reply::from(other.map(|(reply, _)| reply))).await,
    };
    protocol::write(&mut stream, &Reply::Ok(reply)).await?;
    socket.set_nonblocking(true)?;
    let (mut from_shim, mut to_shim) = UnixStream::from_std(socket)?.into_split();
    let (mut from_peer, mut to_peer) = tokio::io::split(stream);
    // The last events must still be delivered after the shim has stopped reading, and the hang-up after the peer has.
    let input = async {
        let _ = tokio::io::copy(&mut from_peer, &mut to_shim).await;
        tokio::io::copy(&mut from_peer, &mut tokio::io::sink()).await
    };
    let output = async {
        let _ = tokio::io::copy(&mut from_shim, &mut to_peer).await;
        let _ = to_peer.shutdown().await;
        std::future::pending().await
    };
    tokio::select! {
        ended = input => ended.map(drop),
        ended = output => ended,
    }
}

/// Sends the request to the job's node, retrying while the job migrates.
async fn follow(node: &Arc<JobContext>, selector: &str, request: &ExecRequest) -> Result<Opened, ApiError> {
    let mut retries = Retries::new(LOCATE_TIMEOUT);
    loop {
        let (found, id) = locate::find_part(node, selector).await?;
        let name = &found.name;
        if found.ended {
            let error = ApiError::new(ErrorKind::Conflict, format!("job {name} has exited"));
            return Err(error.hint(format!("`migd logs {name}` shows its output, and `migd start {name}` starts it")));
        }
        if found.node == IN_FILE {
            let error = ApiError::new(ErrorKind::Conflict, format!("job {name} is checkpointed"));
            return Err(error.hint("restore it first: migd restore FILE"));
        }
        match open(node, &found, &id, request).await {
            Err(error) if error.kind == ErrorKind::Unavailable => retries.after(error).await?,
            // The client's later requests use this ID.
            Ok((mut reply, socket)) => {
                (reply.id, reply.name) = (qualify(&reply.id, selector), qualify(&reply.name, selector));
                return Ok((reply, socket));
            }
            failed => return failed,
        }
    }
}

async fn open(node: &Arc<JobContext>, job: &Located, id: &PartId, request: &ExecRequest) -> Result<Opened, ApiError> {
    if job.node == node.name {
        return open_here(node, id, request, false).await;
    }
    let mut peer = node.peers.connect(node.members.find(&job.node).await?.peer).await?;
    let ask = request::Exec { id: id.clone(), request: request.clone() };
    let reply = peer.request(ask).await.map_err(|error| {
        unanswered(request, format!("the connection to node {}, which has job {}, broke: {error}", job.node, job.name))
    });
    let reply = Result::from(reply?)?;
    if !request.opens_stream() {
        return Ok((reply, None));
    }
    let (ours, theirs) = UnixStream::pair().map_err(ApiError::internal)?;
    task::spawn(relay(ours, peer.stream));
    Ok((reply, Some(theirs.into_std().map_err(ApiError::internal)?.into())))
}

/// Sends the request to a job of this node. [`ErrorKind::Unavailable`] means that the job must be located again.
async fn open_here(
    node: &Arc<JobContext>,
    id: &PartId,
    request: &ExecRequest,
    is_relayed: bool,
) -> Result<Opened, ApiError> {
    let absent = |label: &str| format!("job {label} doesn't run on node {}", node.name);
    let (id, container) = (id.job, id.container.as_deref());
    let job = node.jobs.get(id).ok_or_else(|| ApiError::new(ErrorKind::Unavailable, absent(id.as_str())))?;
    let name = &job.file.spec.name;
    if !matches!(job.status().phase, Phase::Running | Phase::Moving { .. }) {
        return Err(ApiError::new(ErrorKind::Unavailable, absent(name)));
    }
    job.shim().require_supported().await?;
    let mut resolved = request.clone();
    let part = Part::of_container(Arc::clone(&job), container)?;
    let user = resolve_user(node, &part, &mut resolved).await?;
    let Ok(mut shim) = Connection::connect(&job.paths.socket()).await else {
        return Err(ApiError::new(ErrorKind::Unavailable, absent(name)));
    };
    let exchange = async {
        let request = ShimRequest::Exec(ShimExec { request: resolved, user, is_relayed });
        match part.added() {
            Some(name) => shim.send(&ShimRequest::ExecInContainer(name.to_owned(), Box::new(request))).await?,
            None => shim.send(&request).await?,
        }
        io::Result::Ok((shim.receive::<Reply<ExecReply>>().await?, shim.take_descriptor()))
    };
    match timeout(START_TIMEOUT, exchange).await {
        Ok(Ok((Some(reply), socket))) => Result::from(reply).map(|reply| (reply, socket)),
        Ok(_) => Err(unanswered(request, absent(name))),
        Err(_) => {
            let message = format!("job {name} on node {} didn't respond within {START_TIMEOUT:?}", node.name);
            Err(ApiError::new(ErrorKind::Conflict, message).hint("`migd ps` shows whether it is migrating"))
        }
    }
}

/// The error for a request without a reply. A detached command is not sent again, because it might run twice.
fn unanswered(request: &ExecRequest, message: String) -> ApiError {
    match request {
        ExecRequest::Start { command, .. } if command.detach => {
            ApiError::new(ErrorKind::Conflict, message).hint("the command may or may not have started")
        }
        _ => ApiError::new(ErrorKind::Unavailable, message),
    }
}

/// Looks up the command's user in the job's image or on this node, and adds the variables that describe the account.
async fn resolve_user(
    node: &Arc<JobContext>,
    part: &Part,
    request: &mut ExecRequest,
) -> Result<Option<User>, ApiError> {
    let ExecRequest::Start { command, .. } = request else { return Ok(None) };
    let Some(text) = command.user.clone() else { return Ok(None) };
    if let Some(image) = part.job.storage().image_of(part.added()) {
        let (image, user, home) =
            definition::find_user(distribution::ensure(&node.storage, image).await?, text).await?;
        // As in Docker, the image's ENV and `migd run -e` take precedence.
        let options =
            part.job.definition().and_then(|job| job.of_container(part.added())?.container.clone()).unwrap_or_default();
        if !image.config().env.iter().chain(&options.env).any(|(name, _)| name == "HOME") {
            command.env.insert(0, ("HOME".to_owned(), home));
        }
        return Ok(Some(user));
    }
    let node = node.name.clone();
    // The lookup can block on a slow name service such as LDAP.
    let found = tokio::task::spawn_blocking(move || users::find(&text, &node)).await;
    let (user, account) = found.map_err(ApiError::internal)??;
    command.env.splice(..0, account);
    Ok(Some(user))
}

/// Copies a stream between a client and the job's node. Only this daemon can tell that the client has exited, so it
/// sends the hang-up.
async fn relay(client: UnixStream, peer: PeerStream) -> io::Result<()> {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_peer, mut to_peer) = tokio::io::split(peer);
    let input = async {
        // Only whole frames are passed on, so that the hang-up can follow.
        while let Ok(Some(body)) = frame::read_body(&mut from_client).await {
            to_peer.write_all(&frame::enclose(&body)?).await?;
            to_peer.flush().await?;
        }
        to_peer.write_all(&frame::encode(&ExecInput::HangUp)?).await?;
        to_peer.shutdown().await
    };
    let output = async {
        let _ = tokio::io::copy(&mut from_peer, &mut to_client).await;
        drop(to_client);
        // Closing a socket with unread data would reset the connection, and might discard the hang-up.
        tokio::io::copy(&mut from_peer, &mut tokio::io::sink()).await
    };
    tokio::join!(input, output).0
}
