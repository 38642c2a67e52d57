//! The connection between a job's node and the node on which `migd checkpoint` writes the file, and the obstacles to
//! making it.

use std::io;
use std::sync::Arc;

use api::{ApiError, ErrorKind, NodeAddress, Obstacle, Reply};
use cluster_addr::JobRecord;
use daemon_node::node::registry::LocalJob;
use daemon_node::node::shim_link::Link;
use daemon_node::peer::{PeerStream, Peers, protocol, request};
use daemon_node::task::boxed;
use daemon_storage::files::job_root::JobRoot;
use daemon_storage::{attach, snapshot};

use crate::migration::context::MigrationContext;

/// The obstacle to checkpointing a job whose sockets are on its home node.
pub(crate) fn obstacle(job: &LocalJob, record: &JobRecord) -> Option<Obstacle> {
    let home = record.home.as_ref()?;
    let name = &job.file.spec.name;
    let remedy = format!("move the job back to its sockets first: migd move {name} {home}");
    Some(Obstacle::new("sockets_at_home", format!("its sockets are on node {home}")).remedy(remedy))
}

/// The obstacle to checkpointing a job that depends on the identity of a file in memory, which no restore keeps.
///
/// # Errors
/// If the job's shim doesn't respond.
pub(crate) async fn identity_obstacle(
    node: &Arc<MigrationContext>,
    job: &LocalJob,
) -> Result<Option<Obstacle>, ApiError> {
    let (storage, root, name) = (job.storage(), JobRoot::of(job).await?, &job.file.spec.name);
    let found = attach::blocking(&node.storage, move |_| Ok(snapshot::unrestorable(&storage, root))).await?;
    Ok(found.map(|file| {
        let message =
            format!("the job depends on the identity of {file}, which is in a tmpfs and would change in a restore");
        Obstacle::new("file_identity", message).remedy(format!(
            "keep the file in a managed volume: migd run -v NAME:DIR ...; or accept the risk: migd checkpoint {name} \
             -o {name}.checkpoint --ignore-file-identity"
        ))
    }))
}

/// On the job's node: connects to the node where the client waits.
///
/// # Errors
/// If that node does not respond, or the client is gone.
pub(crate) async fn connect(peers: &Peers, at: &NodeAddress, ticket: u64) -> Result<Link, ApiError> {
    let mut connection = peers.connect(at.peer).await?;
    let broken = |error: io::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the connection to node {} broke: {error}", at.name))
    };
    Result::from(connection.request(request::File { ticket }).await.map_err(broken)?)?;
    Link::of(&connection.stream).map_err(ApiError::internal)
}

/// On the client's node: hands the connection to the waiting client.
///
/// # Errors
/// If the stream fails.
#[boxed]
pub async fn take(migrations: &MigrationContext, mut stream: PeerStream, ticket: u64) -> io::Result<()> {
    let Some(client) = migrations.waiting_clients().take(ticket) else {
        let error = ApiError::new(ErrorKind::Unavailable, "the command that was to write the checkpoint has exited");
        return protocol::write(&mut stream, &Reply::<()>::Error(error)).await;
    };
    protocol::write(&mut stream, &Reply::Ok(())).await?;
    // If the client is gone, the other side sees the end of the connection.
    let _ = client.send(Link::of(&stream)?.into_parts());
    Ok(())
}
