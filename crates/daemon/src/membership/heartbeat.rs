//! Heartbeats between nodes, and the node list that is derived from them.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind, NodeList, NodeRoute, NodeView};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use super::cluster_file::save_cluster_file;
use super::node_list::NodeListWatch;
use super::view::{HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, Member, Members};
use super::{foreign_jobs, schedule};
use crate::jobs::reassigned_addresses;
use crate::jobs::registry::Phase;
use crate::network::topology::NodeLinks;
use crate::network::topology_watch;
use crate::node::Node;
use crate::peer::protocol::{Load, PeerRequest, Pong};
use crate::peer::{PeerError, TlsMode};
use crate::store::client::Backend;
use crate::store::handle::Store;
use crate::store::{lost_records, restore};

/// Heartbeats between two runs of the address maintenance.
const MAINTENANCE: u32 = 5;
/// The most pings that one caller has in flight. Each may need a handshake, which must not time out behind the others.
const CONCURRENT_PINGS_MAX: usize = 128;
/// How long a large cluster keeps an unused connection, which costs keepalive probes. Gossip and the maintenance use
/// theirs more often.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The warning of a node that accepts unencrypted connections.
pub const UNENCRYPTED_WARNING: &str = "traffic between nodes is unencrypted, and any host that reaches their ports can control them; to fix \
     this: migd cluster secure";

/// Refreshes the node list and pings the nodes periodically; in a large cluster, only those that [`schedule`] chooses.
/// Never returns.
pub async fn run(node: Arc<Node>) {
    let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut list, mut topology) = (NodeListWatch::default(), topology_watch::Inputs::default());
    let mut moves = node.store.location().changes();
    for beat in 1u32.. {
        ticks.tick().await;
        let is_large = node.members.is_large();
        if !is_large || moves.has_changed().unwrap_or(false) {
            moves.mark_unchanged();
            list.stop();
        }
        let read = async {
            if (!is_large || list.is_due(&node.store, node.members.count()).await)
                && refresh(&node.store, &node.members).await.is_some()
            {
                list.stop();
            }
        };
        let ask = async {
            let responses = if is_large { ping(&node, due(&node)).await } else { ping_all(&node).await };
            topology.update(&node).await;
            responses
        };
        // Concurrently, so that an unreachable store doesn't delay choosing a new carrier for its node's link.
        let ((), responses) = tokio::join!(read, ask);
        restore::follow(&node, &responses).await;
        // There may be new nodes.
        topology.update(&node).await;
        if is_large {
            node.peers.close_idle(IDLE_TIMEOUT);
        }
        if beat.is_multiple_of(MAINTENANCE)
            && let Ok(cluster) = node.store.cluster()
        {
            match cluster.maintain().await {
                // The cluster may have new prefixes.
                Ok(()) => {
                    node.store.set_failure(None);
                    drop(save_cluster_file(&node, &cluster.record()));
                }
                Err(error) => drop(node.store.report_error(error)),
            }
            topology_watch::read_entry(&node.store, &node.network).await;
            lost_records::notify_drivers(&node.jobs, &node.job_cache);
            let others = responses.iter().filter(|(member, _)| member.record.name != node.name);
            let (silent, others): (Vec<_>, Vec<_>) =
                others.map(|(member, response)| (response.is_err(), member.record.peer)).unzip();
            let is_vouched =
                is_large && node.members.any(|member| member.record.name != node.name && member.is_alive());
            // If no node responds, this node may have been expelled.
            if !is_vouched && silent.into_iter().all(|is_silent| is_silent) {
                reassigned_addresses::query_peers(&node, others).await;
            }
        }
        for (member, response) in responses {
            if response.is_err_and(|error| foreign_jobs::is_refusal(&error)) {
                foreign_jobs::report(&node, member.record.peer).await;
            }
        }
    }
}

/// The nodes of a large cluster that this heartbeat pings, including this one.
fn due(node: &Node) -> Vec<Member> {
    let table = node.gossip.table();
    node.members.note_gossip(|name| table.get(name).map(|(age, report)| (age, report.digest)));
    drop(table);
    let (watched, overdue_after) = (topology_watch::relied_on(node), schedule::overdue_after(node.members.count()));
    let due = node.members.filter_map(|member| {
        let name = &member.record.name;
        let reason = schedule::reason(member, watched.contains(name), overdue_after).filter(|_| *name != node.name)?;
        Some((reason, member.clone()))
    });
    schedule::within_budget(due).into_iter().chain(node.members.member(&node.name)).collect()
}

/// Reloads the node list from the store. Returns a warning if the store is unreachable.
pub async fn refresh(store: &Store, members: &Members) -> Option<String> {
    let error = match store.cluster() {
        Ok(cluster) => match cluster.marked_nodes().await {
            Ok(records) => {
                store.set_failure(None);
                members.replace_all(records);
                return None;
            }
            Err(error) => store.report_error(error),
        },
        Err(error) => error,
    };
    Some(match &error.hint {
        Some(hint) => format!("the list may be outdated: {error} ({hint})"),
        None => format!("the list may be outdated: {error}"),
    })
}

/// This node's response to a ping.
pub fn pong(node: &Node) -> Pong {
    let present = node.jobs.all().iter().filter(|job| !matches!(job.status().phase, Phase::Ended(_))).count();
    let load = Load {
        memory_free_bytes: sys::proc::available_memory(),
        jobs_present: present + node.migrations.arrivals(),
        jobs_leaving: node.jobs.all().iter().filter(|job| job.destination().is_some()).count(),
    };
    let (links, restored) = (topology_watch::own_links(node), node.store.last_restore().get());
    let digest = digest(&links, restored.as_ref().map(|restore| restore.at_ms));
    node.gossip.set_digest(digest);
    let version = env!("CARGO_PKG_VERSION").into();
    let has_etcd = Some(node.store.etcd_member().is_installed());
    Pong {
        node: node.name.clone(),
        version,
        load: Some(load),
        links: Some(links),
        has_etcd,
        etcd: Some(node.store.etcd_member().report()),
        restored,
        digest: Some(digest),
    }
}

/// Only digests of the same daemon are compared, so the hash function may differ between releases.
fn digest(links: &NodeLinks, restored_ms: Option<u64>) -> u32 {
    let mut hasher = DefaultHasher::new();
    (links, restored_ms).hash(&mut hasher);
    hasher.finish() as u32
}

/// A node's load; `None` if it doesn't respond or its release doesn't report load.
pub async fn load(node: &Arc<Node>, name: &str) -> Option<Load> {
    if name == node.name {
        return pong(node).load;
    }
    let peer = node.members.get(name)?.peer;
    node.peers.request_within::<Pong>(peer, &PeerRequest::Ping, HEARTBEAT_TIMEOUT).await.ok()?.load
}

/// Pings all nodes.
pub async fn ping_all(node: &Arc<Node>) -> Vec<(Member, Result<Pong, PeerError>)> {
    ping(node, node.members.all()).await
}

async fn ping(node: &Arc<Node>, members: Vec<Member>) -> Vec<(Member, Result<Pong, PeerError>)> {
    let mut asked = JoinSet::new();
    let (slots, sent) = (Arc::new(Semaphore::new(CONCURRENT_PINGS_MAX)), Instant::now());
    for member in members {
        let (node, slots) = (Arc::clone(node), Arc::clone(&slots));
        asked.spawn(async move {
            let _slot = slots.acquire().await;
            let itself = member.record.name == node.name;
            let response = if itself {
                Ok(pong(&node))
            } else {
                let response =
                    node.peers.request_within::<Pong>(member.record.peer, &PeerRequest::Ping, HEARTBEAT_TIMEOUT).await;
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

/// Lists the cluster's nodes, after a ping to each of them.
pub async fn list(node: &Arc<Node>) -> NodeList {
    let stale = refresh(&node.store, &node.members).await;
    topology_watch::update(node).await;
    let directory = match node.store.backend() {
        Some(Backend::Etcd(etcd)) => etcd.location().nodes().unwrap_or_default(),
        _ => node.store.server_address().into_iter().collect(),
    };
    let jobs = node.job_cache.all();
    let topology = node.network.topology();
    let view = |(member, response): (Member, Result<Pong, PeerError>)| {
        let alive = response.is_ok();
        let heard = if alive { Some(Instant::now()) } else { member.last_seen };
        NodeView {
            jobs: jobs.iter().filter(|record| record.owner.node == member.record.name).count(),
            directory: directory.contains(&member.record.peer),
            alive,
            last_seen_ms: heard.map(|heard| u64::try_from(heard.elapsed().as_millis()).unwrap_or(u64::MAX)),
            version: response.ok().map(|pong| pong.version),
            drained: member.drained,
            way: (member.record.name != node.name).then(|| match topology.is_tunnelled(&member.record.name) {
                true => NodeRoute::Tunnel,
                false => NodeRoute::Link,
            }),
            mtu: member.path_mtu,
            peer: member.record.peer,
            name: member.record.name,
        }
    };
    let mut nodes: Vec<_> = ping_all(node).await.into_iter().map(view).collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let clear = (node.peers.trust.tls_mode() != TlsMode::Secured).then(|| UNENCRYPTED_WARNING.to_owned());
    NodeList { nodes, warnings: stale.into_iter().chain(clear).collect() }
}
