//! Opens additional connections between the two shims of a migration.
//!
//! The daemons authenticate each other as for the migration's own connection, and the accepting shim admits only the
//! other node of its migration.

use std::io;
use std::os::fd::AsFd;

use api::{ApiError, Channel, Connection, ErrorKind, JobId, Reply, ShimRequest};
use daemon_node::node::registry::Registry;
use daemon_node::node::shim_link::{self, Link};
use daemon_node::node::{Node, locate};
use daemon_node::peer::{PeerStream, protocol, request};
use daemon_node::task::boxed;

/// Connects a local shim, which waits on `shim`, to the shim of the same job on node `to`.
///
/// # Errors
/// If the local shim's connection fails.
#[boxed]
pub async fn open(node: &Node, mut shim: Connection, id: JobId, to: &str, channel: Channel) -> io::Result<()> {
    match connect(node, id, to, channel).await {
        Ok(link) => {
            let peer = link.peer();
            let (socket, key) = link.into_parts();
            shim.send_with(&Reply::Ok((key, peer)), &[socket.as_fd()]).await
        }
        Err(error) => shim.send(&Reply::<()>::Error(error)).await,
    }
}

async fn connect(node: &Node, id: JobId, to: &str, channel: Channel) -> Result<Link, ApiError> {
    let mut connection = node.peers.connect(node.members.find(to).await?.peer).await.map_err(|error| {
        // Only the other shim's absence or refusal is final.
        ApiError { kind: ErrorKind::Unavailable, ..error.into() }
    })?;
    let broken = |error| ApiError::new(ErrorKind::Unavailable, format!("the connection to node {to} broke: {error}"));
    let request = request::Channel { id, from: node.name.clone(), channel };
    Result::from(connection.request(request).await.map_err(broken)?)?;
    Link::of(&connection.stream).map_err(broken)
}

/// Hands a connection from node `from` to the job's shim, and responds whether the shim has accepted it.
///
/// # Errors
/// If the stream fails.
#[boxed]
pub async fn accept(
    jobs: &Registry,
    mut stream: PeerStream,
    id: JobId,
    from: String,
    channel: Channel,
) -> io::Result<()> {
    let handed = async {
        let job = locate::local(jobs, id).map_err(|error| match jobs.is_here(id) {
            true => ApiError::new(ErrorKind::Unavailable, format!("the files of job {id} are unreadable")),
            false => error,
        })?;
        let failed = |error: io::Error| {
            let kind = match error.kind() {
                io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound => ErrorKind::NotFound,
                _ => ErrorKind::Unavailable,
            };
            ApiError::new(kind, format!("the shim of job {} does not respond: {error}", job.label()))
        };
        let link = Link::of(&stream).map_err(ApiError::internal)?;
        let request = |link| ShimRequest::Channel { from, channel, link };
        let mut shim = shim_link::depart(&job.paths.socket(), link, request).await.map_err(failed)?;
        let reply = shim.receive::<Reply<()>>().await.map_err(failed)?;
        Result::from(reply.ok_or_else(|| failed(io::ErrorKind::UnexpectedEof.into()))?).map(|()| shim)
    };
    match handed.await {
        Ok(mut shim) => {
            protocol::write(&mut stream, &Reply::Ok(())).await?;
            // The shim may use the connection only after the response.
            shim.send(&()).await
        }
        Err(error) => protocol::write(&mut stream, &Reply::<()>::Error(error)).await,
    }
}
