//! The connection between a job's node and the one where a client waits to put the job into a file.

use std::io;

use api::{ApiError, ErrorKind, NodeAddress, Obstacle, Reply};
use cluster_addr::JobRecord;

use super::shim_link::Link;
use super::state::Migrations;
use crate::jobs::registry::LocalJob;
use crate::peer::protocol::{self, PeerRequest};
use crate::peer::{PeerStream, Peers};

/// Why a job can't be put into a file.
pub fn obstacle(job: &LocalJob, record: &JobRecord) -> Option<Obstacle> {
    let home = record.home.as_ref()?;
    let name = &job.file.spec.name;
    let remedy = format!("have the job follow them first: migd move {name} {home}");
    Some(Obstacle::new("sockets_at_home", format!("its sockets are on node {home}")).remedy(remedy))
}

/// For the job's node: connects to the node where a client waits for the job.
///
/// # Errors
/// When that node does not answer, or the client is gone.
pub async fn connect(peers: &Peers, at: &NodeAddress, ticket: u64) -> Result<Link, ApiError> {
    let mut connection = peers.connect(at.peer).await?;
    let broken = |error: io::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the connection to node {} broke: {error}", at.name))
    };
    Result::from(connection.exchange::<Reply<()>>(&PeerRequest::File { ticket }).await.map_err(broken)?)?;
    Link::of(&connection.stream).map_err(ApiError::internal)
}

/// For the client's node: leaves the connection to the client.
///
/// # Errors
/// When the stream fails.
pub async fn take(migrations: &Migrations, mut stream: PeerStream, ticket: u64) -> io::Result<()> {
    let Some(client) = migrations.waiting_clients().take(ticket) else {
        let error = ApiError::new(ErrorKind::Unavailable, "the command that was to write the file has ended");
        return protocol::write(&mut stream, &Reply::<()>::Error(error)).await;
    };
    protocol::write(&mut stream, &Reply::Ok(())).await?;
    // If the client is gone, the other side sees the end of the connection.
    let _ = client.send(Link::of(&stream)?.into_parts());
    Ok(())
}
