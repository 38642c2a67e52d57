//! Tells a node that the manifest of one of its jobs has changed, because nodes watch only the claims.

use std::time::Duration;

use daemon_node::node::Node;
use daemon_node::peer::request;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Asks node `name` to sweep. One that misses this sweeps when it has reconnected to the store.
pub(crate) async fn send(node: &Node, name: &str) {
    if name == node.name {
        node.jobs.request_sweep();
    } else if let Some(member) = node.members.member(name).filter(|member| member.is_responsive()) {
        let _ = node.peers.request_within(member.record.peer, request::Sweep, TIMEOUT).await;
    }
}
