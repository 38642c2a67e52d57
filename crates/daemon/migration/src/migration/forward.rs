//! Forwards the request for a migration to the node that runs the job, and streams its progress back.

use std::net::SocketAddr;

use api::{ApiError, ErrorKind, MigrationEvent, MigrationOptions, MigrationOutcome, Obstacle, RequestedLimits};
use daemon_node::node::locate::Located;
use daemon_node::node::members::Members;
use daemon_node::obstacles::too_old;
use daemon_node::peer::client::PeerConnection;
use daemon_node::peer::{Feature, Peers, Request, protocol, request};
use daemon_node::task;
use tokio::sync::mpsc;

use super::{limits, tcp_engine};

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
        && !peers.supports(members.find(&job.node).await?.peer, Feature::Limits).await?
    {
        let requested = std::mem::take(&mut options.limits).resolve(&RequestedLimits::default());
        if let Some(obstacle) = limits::refuse_for_old_node(&job.node, &requested) {
            return Ok(refused(obstacle));
        }
    }
    if options.tcp.is_some() {
        let features = peers.features(members.find(&job.node).await?.peer).await?;
        if let Some(obstacle) = tcp_engine::refuse_for_old_node(&job.node, features, &options) {
            return Ok(refused(obstacle));
        }
        // The jobs of an older node have the user-space engine already.
        options.tcp = options.tcp.filter(|_| features.has(Feature::KernelTcp));
    }
    let needed = if options.close_sockets.is_empty() { Feature::Checkpoints } else { Feature::Storage };
    if !options.are_basic() && !peers.supports(members.find(&job.node).await?.peer, needed).await? {
        return Err(too_old(&job.node, "doesn't support these options"));
    }
    request(members, peers, job, request::Migrate { id, node: to, options }).await
}

fn refused(obstacle: Obstacle) -> mpsc::UnboundedReceiver<MigrationEvent> {
    let (events, receiver) = mpsc::unbounded_channel();
    // The receiver still exists, so this can't fail.
    let _ = events.send(MigrationEvent::Done(MigrationOutcome::refused(vec![obstacle])));
    receiver
}

/// Sends `request` to the node that runs the job, and returns the progress events that it streams back.
///
/// # Errors
/// If the migration can't begin.
pub async fn request(
    members: &Members,
    peers: &Peers,
    job: &Located,
    request: impl Request<Response = ()>,
) -> Result<mpsc::UnboundedReceiver<MigrationEvent>, ApiError> {
    let owner = members.find(&job.node).await?;
    let mut connection = connect(peers, &job.label(), &owner.name, owner.peer).await?;
    let broken = |error: std::io::Error| {
        ApiError::new(ErrorKind::Unavailable, format!("the connection to node {} broke: {error}", owner.name))
    };
    Result::from(connection.request(request).await.map_err(broken)?)?;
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
