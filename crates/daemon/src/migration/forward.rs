//! Forwards the request for a migration to the node that runs the job, and streams its progress back.

use std::net::SocketAddr;

use api::{ApiError, ErrorKind, MigrationEvent, MigrationOptions, MigrationOutcome, Reply, RequestedLimits};
use tokio::sync::mpsc;

use super::limits;
use crate::node::locate::Located;
use crate::node::members::Members;
use crate::obstacles::too_old;
use crate::peer::Peers;
use crate::peer::client::PeerConnection;
use crate::peer::protocol::{self, BALANCE, LIMITS, PeerRequest, STORAGE};
use crate::task;

/// Connects to a node that takes part in the migration.
///
/// # Errors
/// If the node doesn't respond.
pub async fn connect(peers: &Peers, job: &str, name: &str, peer: SocketAddr) -> Result<PeerConnection, ApiError> {
    peers.connect(peer).await.map_err(|error| {
        let error = ApiError::from(error);
        ApiError { message: format!("can't move job {job}: node {name}: {}", error.message), ..error }
    })
}

/// Forwards a migration request to the node that runs the job.
///
/// # Errors
/// If the migration can't begin.
pub async fn migration(
    members: &Members,
    peers: &Peers,
    job: &Located,
    to: &str,
    options: &MigrationOptions,
) -> Result<mpsc::UnboundedReceiver<MigrationEvent>, ApiError> {
    let (id, to) = (job.id.clone(), to.to_owned());
    let mut options = options.clone();
    if options.limits != RequestedLimits::default()
        && peers.revision(members.find(&job.node).await?.peer).await? < LIMITS
    {
        let requested = std::mem::take(&mut options.limits).resolve(&RequestedLimits::default());
        if let Some(obstacle) = limits::refuse_for_old_node(&job.node, &requested) {
            let (events, receiver) = mpsc::unbounded_channel();
            // The receiver still exists, so this can't fail.
            let _ = events.send(MigrationEvent::Done(MigrationOutcome::refused(vec![obstacle])));
            return Ok(receiver);
        }
    }
    // The oldest request has no room for the initiator. If the node doesn't respond, `request` reports that.
    let owner = members.find(&job.node).await?.peer;
    if options.are_basic() && !peers.revision(owner).await.is_ok_and(|revision| revision >= BALANCE) {
        return request(members, peers, job, &PeerRequest::Move { id, node: to, sockets: options.sockets }).await;
    }
    let message = match peers.revision(owner).await? {
        STORAGE.. => PeerRequest::Migrate { id, node: to, options },
        protocol::CHECKPOINT.. if options.close_sockets.is_empty() => {
            PeerRequest::MoveWithFiles { id, node: to, volumes: options.volumes }
        }
        _ => return Err(too_old(&job.node, "doesn't support these options")),
    };
    request(members, peers, job, &message).await
}

/// Sends `request` to the node that runs the job, and returns the progress events that it streams back.
///
/// # Errors
/// If the migration can't begin.
pub async fn request(
    members: &Members,
    peers: &Peers,
    job: &Located,
    request: &PeerRequest,
) -> Result<mpsc::UnboundedReceiver<MigrationEvent>, ApiError> {
    let owner = members.find(&job.node).await?;
    let mut connection = connect(peers, &job.label(), &owner.name, owner.peer).await?;
    let broken = |error: std::io::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the connection to node {} broke: {error}", owner.name))
    };
    Result::from(connection.exchange::<Reply<()>>(request).await.map_err(broken)?)?;
    let (events, receiver) = mpsc::unbounded_channel();
    let name = owner.name.clone();
    task::spawn(async move {
        let mut stream = connection.stream;
        loop {
            let event = match protocol::read::<MigrationEvent>(&mut stream).await {
                Ok(Some(event)) => event,
                _ => MigrationEvent::Failed(
                    ApiError::new(
                        ErrorKind::Unavailable,
                        format!("the connection to node {name} broke during the migration"),
                    )
                    .hint("the migration continues without this connection; `migd ps` shows where the job runs"),
                ),
            };
            let last = !matches!(event, MigrationEvent::Progress { .. });
            if events.send(event).is_err() || last {
                return;
            }
        }
    });
    Ok(receiver)
}
