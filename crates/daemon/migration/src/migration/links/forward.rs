//! Forwards the request for a migration to the node that runs the job, and streams its progress back.

use std::net::SocketAddr;

use api::{ApiError, ErrorKind, MigrationEvent, MigrationOptions};
use daemon_node::node::locate::Located;
use daemon_node::node::members::Members;
use daemon_node::peer::client::PeerConnection;
use daemon_node::peer::{Peers, Request, protocol, request};
use daemon_node::task;
use tokio::sync::mpsc;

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
    let migrate = request::Migrate { id: job.id, node: to.to_owned(), options: options.clone() };
    request(members, peers, job, migrate).await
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
