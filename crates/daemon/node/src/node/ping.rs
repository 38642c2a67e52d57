//! Pings nodes, and notes their responses in the list of members.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Instant;

use api::{ApiError, ErrorKind};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::Node;
use super::members::Member;
use super::registry::Phase;
use crate::peer::protocol::{Load, Pong};
use crate::peer::{PeerError, request};
use crate::task::boxed;
use crate::timing::TIMING;
use crate::topology::NodeLinks;

/// The most pings that one caller has in flight. Each may need a handshake, which must not time out behind the others.
const CONCURRENT_PINGS_MAX: usize = 128;

/// This node's response to a ping. Without `links`, it has those of the last one.
pub fn pong(node: &Node, links: Option<NodeLinks>) -> Pong {
    let jobs = node.jobs.all();
    let present = jobs.iter().filter(|job| !matches!(job.status().phase, Phase::Ended(_))).count();
    let load = Load {
        memory_free_bytes: sys::proc::available_memory(),
        jobs_present: present + node.jobs.arrivals(),
        jobs_leaving: jobs.iter().filter(|job| job.destination().is_some()).count(),
    };
    let links = links.or_else(|| node.members.member(&node.name)?.links);
    let restored = node.store.last_restore().get();
    Pong {
        node: node.name.clone(),
        version: env!("CARGO_PKG_VERSION").into(),
        load,
        has_etcd: node.store.etcd_member().is_installed(),
        etcd: node.store.etcd_member().report(),
        digest: digest(links.as_ref(), restored.as_ref().map(|restore| restore.at_ms)),
        links,
        restored,
    }
}

/// A node's load; `None` if it doesn't respond.
#[boxed]
pub async fn load(node: &Arc<Node>, name: &str) -> Option<Load> {
    if name == node.name {
        return Some(pong(node, None).load);
    }
    let peer = node.members.get(name)?.peer;
    Some(node.peers.request_within(peer, request::Ping, TIMING.heartbeat_timeout).await.ok()?.load)
}

/// Pings all nodes. `links` are as for [`pong`].
#[boxed]
pub async fn all(node: &Arc<Node>, links: Option<NodeLinks>) -> Vec<(Member, Result<Pong, PeerError>)> {
    these(node, node.members.all(), &pong(node, links)).await
}

/// Pings `members`. `own` is this node's response.
#[boxed]
pub async fn these(node: &Arc<Node>, members: Vec<Member>, own: &Pong) -> Vec<(Member, Result<Pong, PeerError>)> {
    let mut asked = JoinSet::new();
    let (slots, sent) = (Arc::new(Semaphore::new(CONCURRENT_PINGS_MAX)), Instant::now());
    for member in members {
        let (node, slots) = (Arc::clone(node), Arc::clone(&slots));
        let own = (member.record.name == node.name).then(|| own.clone());
        asked.spawn(async move {
            let _slot = slots.acquire().await;
            let response = if let Some(own) = own {
                Ok(own)
            } else {
                let response =
                    node.peers.request_within(member.record.peer, request::Ping, TIMING.heartbeat_timeout).await;
                // Another node may have taken over the address of a removed node.
                response.and_then(|pong| {
                    if pong.node == member.record.name { Ok(pong) } else { Err(wrong_node_error(&member, &pong)) }
                })
            };
            (member, response)
        });
    }
    let responses = asked.join_all().await;
    for (member, response) in &responses {
        match response {
            Ok(pong) => {
                node.members.note_response(&member.record.name, pong.digest);
                node.members.set_links(&member.record.name, pong.links.clone());
            }
            Err(error) => {
                if member.is_alive() {
                    tracing::warn!(node = member.record.name, %error, "the node does not respond");
                }
                node.members.note_failure(&member.record.name, sent);
            }
        }
    }
    responses
}

fn wrong_node_error(member: &Member, pong: &Pong) -> PeerError {
    let message = format!("node {} responded at {}", pong.node, member.record.peer);
    PeerError::Api(ApiError::new(ErrorKind::Unavailable, message))
}

/// Only digests of the same daemon are compared, so the hash function may differ between releases.
fn digest(links: Option<&NodeLinks>, restored_ms: Option<u64>) -> u32 {
    let mut hasher = DefaultHasher::new();
    (links, restored_ms).hash(&mut hasher);
    hasher.finish() as u32
}
