//! Sends and serves a [`MonitorRequest`].

use std::io;
use std::time::Duration;

use api::{ApiError, ErrorKind, Reply};
use serde::de::DeserializeOwned;

use super::context::MonitorContext;
use crate::node::Node;
use crate::node::events::Reader;
use crate::node::members::Member;
use crate::peer::PeerStream;
use crate::peer::protocol::monitor::MonitorRequest;
use crate::peer::protocol::{self, BALANCE, PeerRequest};

/// Maximum number of nodes that a listing asks at once.
pub const CONCURRENCY: usize = 32;

/// Sends a request to another node, unless that is known to be down.
///
/// # Errors
/// A warning that names the node.
pub async fn ask<R: DeserializeOwned>(
    node: &Node,
    member: &Member,
    request: MonitorRequest,
    limit: Duration,
) -> Result<R, String> {
    let (name, peer) = (&member.record.name, member.record.peer);
    if let Some(heard) = member.last_seen.filter(|_| !member.is_alive()) {
        return Err(format!("node {name} has not responded for {} s", heard.elapsed().as_secs()));
    }
    let silent = |error| format!("node {name} does not respond: {error}");
    if node.peers.revision(peer).await.map_err(silent)? < BALANCE {
        return Err(format!("node {name} runs a release without history and events"));
    }
    node.peers.request_within(peer, &PeerRequest::Monitor(request), limit).await.map_err(silent)
}

/// Responds to another node's request.
///
/// # Errors
/// If the stream fails.
pub async fn serve(node: &MonitorContext, stream: &mut PeerStream, request: MonitorRequest) -> io::Result<()> {
    match request {
        MonitorRequest::History(query) => protocol::write(stream, &Reply::Ok(node.history.select(&query))).await,
        MonitorRequest::Keep(record) if record.target == node.name => {
            node.history.keep(*record).await;
            protocol::write(stream, &Reply::Ok(())).await
        }
        MonitorRequest::Keep(_) => {
            let error = ApiError::new(ErrorKind::Invalid, format!("node {} is not the migration's target", node.name));
            protocol::write(stream, &Reply::<()>::Error(error)).await
        }
        MonitorRequest::Events { from, wait: false } => {
            protocol::write(stream, &Reply::Ok(node.events.read(from, Reader::Peer))).await
        }
        MonitorRequest::Events { from, wait: true } => {
            let page = tokio::select! {
                page = node.events.wait(from, Reader::Peer) => page,
                // The other side sends nothing meanwhile; this notices when it disconnects.
                _ = protocol::read_within::<()>(&mut *stream, 0) => return Err(io::ErrorKind::ConnectionAborted.into()),
            };
            protocol::write(stream, &Reply::Ok(page)).await
        }
    }
}
