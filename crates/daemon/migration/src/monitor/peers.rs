//! Sends and serves a [`MonitorRequest`].

use std::io;
use std::time::Duration;

use api::{ApiError, ErrorKind};
use daemon_node::node::Node;
use daemon_node::node::events::Reader;
use daemon_node::node::members::Member;
use daemon_node::peer::request::{self, MonitorRequest};
use daemon_node::peer::{PeerStream, Request, protocol};
use daemon_node::task::boxed;

use super::context::MonitorContext;

/// Maximum number of nodes that a listing asks at once.
pub(crate) const CONCURRENCY: usize = 32;

/// Sends a request to another node, unless that is known to be down.
///
/// # Errors
/// A warning that names the node.
pub(crate) async fn ask<Q: Request>(
    node: &Node,
    member: &Member,
    request: Q,
    limit: Duration,
) -> Result<Q::Response, String> {
    let (name, peer) = (&member.record.name, member.record.peer);
    if let Some(heard) = member.last_seen.filter(|_| !member.is_alive()) {
        return Err(format!("node {name} has not responded for {} s", heard.elapsed().as_secs()));
    }
    let silent = |error| format!("node {name} does not respond: {error}");
    node.peers.request_within(peer, request, limit).await.map_err(silent)
}

/// Responds to another node's request.
///
/// # Errors
/// If the stream fails.
#[boxed]
pub async fn serve(node: &MonitorContext, stream: &mut PeerStream, request: MonitorRequest) -> io::Result<()> {
    match request {
        MonitorRequest::History(query) => stream.reply::<request::History>(Ok(node.history.select(&query))).await,
        MonitorRequest::KeepRecord(record) if record.target == node.name => {
            node.history.keep(*record).await;
            stream.reply::<request::KeepRecord>(Ok(())).await
        }
        MonitorRequest::KeepRecord(_) => {
            let error = ApiError::new(ErrorKind::Invalid, format!("node {} is not the migration's target", node.name));
            stream.refuse(error).await
        }
        MonitorRequest::Events { from, wait: false } => {
            stream.reply::<request::Events>(Ok(node.events.read(from, Reader::Peer))).await
        }
        MonitorRequest::Events { from, wait: true } => {
            let page = tokio::select! {
                page = node.events.wait(from, Reader::Peer) => page,
                // The other side sends nothing meanwhile; this notices when it disconnects.
                _ = protocol::read_within::<()>(&mut *stream, 0) => return Err(io::ErrorKind::ConnectionAborted.into()),
            };
            stream.reply::<request::Events>(Ok(page)).await
        }
    }
}
