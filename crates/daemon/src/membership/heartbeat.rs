//! Heartbeats between nodes, and the node list that is derived from them.

use std::sync::Arc;
use std::time::Instant;

use api::{ApiError, ErrorKind, NodeList, NodeRoute, NodeView};
use tokio::task::JoinSet;

use super::cluster_file::save_cluster_file;
use super::foreign_jobs;
use super::view::{HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, Member, Members};
use crate::jobs::reassigned_addresses;
use crate::jobs::registry::Phase;
use crate::network::topology_watch;
use crate::node::Node;
use crate::peer::protocol::{Load, PeerRequest, Pong};
use crate::peer::{PeerError, TlsMode};
use crate::store::client::Backend;
use crate::store::handle::Store;
use crate::store::{lost_records, restore};

/// Heartbeats between two runs of the address maintenance.
const MAINTENANCE: u32 = 5;

/// The warning of a node that accepts unencrypted connections.
pub const UNENCRYPTED_WARNING: &str = "traffic between nodes is unencrypted, and any host that reaches their ports can control them; to fix \
     this: migd cluster secure";

/// Refreshes the node list and pings each node periodically. Never returns.
pub async fn run(node: Arc<Node>) {
    let mut ticks = tokio::time::interval(HEARTBEAT_INTERVAL);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    for beat in 1u32.. {
        ticks.tick().await;
        let ask = async {
            let responses = ping_all(&node).await;
            topology_watch::update(&node).await;
            responses
        };
        // Concurrently, so that an unreachable store doesn't delay choosing a new carrier for its node's link.
        let (_, responses) = tokio::join!(refresh(&node.store, &node.members), ask);
        restore::follow(&node, &responses).await;
        // There may be new nodes.
        topology_watch::update(&node).await;
        if beat.is_multiple_of(MAINTENANCE)
            && let Ok(cluster) = node.store.cluster()
        {
            match cluster.maintain().await {
                // The cluster may have new prefixes.
                Ok(()) => drop(save_cluster_file(&node, &cluster.record())),
                Err(error) => drop(node.store.report_error(error)),
            }
            topology_watch::read_entry(&node.store, &node.network).await;
            lost_records::restore_all(&node, &node.job_cache.all());
            let others = responses.iter().filter(|(member, _)| member.record.name != node.name);
            let (silent, others): (Vec<_>, Vec<_>) =
                others.map(|(member, response)| (response.is_err(), member.record.peer)).unzip();
            // If no node responds, this node may have been expelled.
            if silent.into_iter().all(|is_silent| is_silent) {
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
    let links = Some(topology_watch::own_links(node));
    let version = env!("CARGO_PKG_VERSION").into();
    let has_etcd = Some(node.store.etcd_member().is_installed());
    Pong {
        node: node.name.clone(),
        version,
        load: Some(load),
        links,
        has_etcd,
        etcd: Some(node.store.etcd_member().report()),
        restored: node.store.last_restore().get(),
    }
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
    for member in members {
        let node = Arc::clone(node);
        asked.spawn(async move {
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
                node.members.mark_seen(&member.record.name);
                node.members.set_links(&member.record.name, pong.links.clone());
            }
            Err(error) if member.is_alive() => {
                tracing::warn!(node = member.record.name, %error, "the node does not respond")
            }
            Err(_) => {}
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
