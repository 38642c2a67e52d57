//! Opens connections to a job's loopback for `migd port-forward`, wherever the job runs.
//!
//! The job's shim returns a socket, which a client on the same node gets directly. For a client on another node, both
//! daemons copy the bytes through a peer connection, without decoding them.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use api::port_forward::CHUNK_MAX;
use api::{ApiError, Connection, ErrorKind, JobId, Reply, ShimRequest};
use cluster_addr::records::IN_FILE;
use daemon_node::node::Node;
use daemon_node::node::locate::{self, Located};
use daemon_node::node::registry::Phase;
use daemon_node::peer::{PeerStream, protocol, request};
use daemon_node::task::{self, boxed};
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::follow::Retries;

/// How long a connection waits for a job that is paused, or whose node doesn't respond.
const LOCATE_TIMEOUT: Duration = Duration::from_secs(15);
/// How long the job may take to accept a connection into its listen queue.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);

/// Handles [`api::DaemonRequest::PortForward`].
#[boxed]
pub async fn serve_client(
    node: &Arc<Node>,
    mut connection: Connection,
    selector: &str,
    port: Option<u16>,
) -> io::Result<()> {
    match follow(node, selector, port).await {
        Ok((name, socket)) => {
            let descriptors = Vec::from_iter(socket.as_ref().map(AsFd::as_fd));
            connection.send_with(&Reply::Ok(name), &descriptors).await
        }
        Err(error) => connection.send(&Reply::<()>::Error(error)).await,
    }
}

/// Handles [`request::PortForward`].
#[boxed]
pub async fn serve_peer(node: &Node, mut stream: PeerStream, id: JobId, port: Option<u16>) -> io::Result<()> {
    match connect_here(node, id, port).await {
        Ok(socket) => {
            protocol::write(&mut stream, &Reply::Ok(())).await?;
            let Some(socket) = socket else { return Ok(()) };
            let socket = std::os::unix::net::UnixStream::from(socket);
            socket.set_nonblocking(true)?;
            copy(stream, UnixStream::from_std(socket)?).await
        }
        Err(error) => protocol::write(&mut stream, &Reply::<()>::Error(error)).await,
    }
}

/// Connects to the job, retrying while it migrates. Returns its name, and the socket if there is a port.
async fn follow(node: &Arc<Node>, selector: &str, port: Option<u16>) -> Result<(String, Option<OwnedFd>), ApiError> {
    let mut retries = Retries::new(LOCATE_TIMEOUT);
    // The cache saves a listing for each connection, and its timeout while the store is down.
    let cached = node.job_cache.all().into_iter().find(|record| record.name == selector && !record.is_in_file());
    let mut cached =
        cached.map(|record| Located { id: record.id, name: record.name, node: record.owner.node, ended: false });
    loop {
        let found = match cached.take() {
            Some(found) => found,
            None => locate::find(node, selector).await?,
        };
        if found.ended || found.node == IN_FILE {
            let state = if found.ended { "has exited" } else { "is checkpointed" };
            return Err(ApiError::new(ErrorKind::Conflict, format!("job {} {state}", found.name)));
        }
        match connect(node, &found, port).await {
            Ok(socket) => return Ok((found.name, socket)),
            Err(error) if error.kind == ErrorKind::Unavailable => retries.after(error).await?,
            Err(error) => return Err(error),
        }
    }
}

async fn connect(node: &Node, job: &Located, port: Option<u16>) -> Result<Option<OwnedFd>, ApiError> {
    if job.node == node.name {
        return connect_here(node, job.id, port).await;
    }
    let mut peer = node.peers.connect(node.members.find(&job.node).await?.peer).await?;
    let reply = peer.request(request::PortForward { id: job.id, port }).await;
    let broken = |error| format!("the connection to node {}, which has job {}, broke: {error}", job.node, job.name);
    Result::from(reply.map_err(|error| ApiError::new(ErrorKind::Unavailable, broken(error)))?)?;
    if port.is_none() {
        return Ok(None);
    }
    let (ours, theirs) = UnixStream::pair().map_err(ApiError::internal)?;
    task::spawn(copy(peer.stream, ours));
    Ok(Some(theirs.into_std().map_err(ApiError::internal)?.into()))
}

/// Connects to a job of this node. [`ErrorKind::Unavailable`] means that the job must be located again.
async fn connect_here(node: &Node, id: JobId, port: Option<u16>) -> Result<Option<OwnedFd>, ApiError> {
    let absent =
        |label: &str| ApiError::new(ErrorKind::Unavailable, format!("job {label} doesn't run on node {}", node.name));
    let job = node.jobs.get(id).ok_or_else(|| absent(id.as_str()))?;
    let name = &job.file.spec.name;
    if !matches!(job.status().phase, Phase::Running | Phase::Moving { .. }) {
        return Err(absent(name));
    }
    job.shim().require_supported().await?;
    let exchange = async {
        let mut shim = Connection::connect(&job.paths.socket()).await?;
        shim.send(&ShimRequest::PortForward { port }).await?;
        io::Result::Ok((shim.receive::<Reply<()>>().await?, shim.take_descriptor()))
    };
    match timeout(CONNECT_TIMEOUT, exchange).await {
        Ok(Ok((Some(reply), socket))) => Result::from(reply).map(|()| socket),
        Ok(_) => Err(absent(name)),
        Err(_) => {
            let message = format!("job {name} accepted no connection within {} s", CONNECT_TIMEOUT.as_secs());
            let hint = format!("`migd inspect --sockets {name}` shows whether its listen queue is full");
            Err(ApiError::new(ErrorKind::Conflict, message).hint(hint))
        }
    }
}

async fn copy(mut peer: PeerStream, mut local: UnixStream) -> io::Result<()> {
    tokio::io::copy_bidirectional_with_sizes(&mut peer, &mut local, CHUNK_MAX, CHUNK_MAX).await.map(drop)
}
