//! Heartbeats between nodes, and the node list that is derived from them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{NodeList, NodeRoute, NodeView};
use daemon_cluster::network::topology_watch;
use daemon_cluster::replication::restore;
use daemon_jobs::recovery::{lost_records, reassigned_addresses};
use daemon_node::node::cluster_file::save_cluster_file;
use daemon_node::node::members::Member;
use daemon_node::node::ping;
use daemon_node::peer::protocol::Pong;
use daemon_node::peer::{PeerError, TlsMode};
use daemon_node::release::OutdatedNode;
use daemon_node::store::client::Backend;
use daemon_node::task::boxed;
use daemon_node::timing::TIMING;

use super::context::MembershipContext;
use super::node_list::NodeListWatch;
use super::{foreign_jobs, schedule};

/// Heartbeats between two runs of the address maintenance.
const MAINTENANCE: u32 = 5;
/// How long a large cluster keeps an unused connection, which costs keepalive probes. Gossip and the maintenance use
/// theirs more often.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The warning of a node that accepts unencrypted connections.
pub const UNENCRYPTED_WARNING: &str = "traffic between nodes is unencrypted, and any host that reaches their ports can control them; to fix \
     this: migd cluster secure";

/// Refreshes the node list and pings the nodes periodically; in a large cluster, only those that [`schedule`] chooses.
///
pub async fn run(node: Arc<MembershipContext>) -> ! {
    let mut ticks = tokio::time::interval(TIMING.heartbeat_interval);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut list, mut topology) = (NodeListWatch::default(), topology_watch::Inputs::default());
    let mut moves = node.store.location().changes();
    let mut beat = 0_u32;
    loop {
        beat = beat.wrapping_add(1);
        ticks.tick().await;
        let is_large = node.members.is_large();
        if !is_large || moves.has_changed().unwrap_or(false) {
            moves.mark_unchanged();
            list.stop();
        }
        let read = async {
            if (!is_large || list.is_due(&node.store, node.members.count()).await)
                && node.members.refresh().await.is_some()
            {
                list.stop();
            }
        };
        let ask = async {
            let members = if is_large { due(&node) } else { node.members.all() };
            let responses = ping::these(&node, members, &pong(&node)).await;
            topology.update(&node.network).await;
            responses
        };
        // Concurrently, so that an unreachable store doesn't delay choosing a new carrier for its node's link.
        let ((), responses) = tokio::join!(read, ask);
        restore::follow(&node, &responses).await;
        // There may be new nodes.
        topology.update(&node.network).await;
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
                restore::follow_if_expelled(&node, &others).await;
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
fn due(node: &MembershipContext) -> Vec<Member> {
    let table = node.load.gossip.table();
    node.members.note_gossip(|name| table.get(name).map(|(age, report)| (age, report.digest)));
    drop(table);
    let (watched, overdue_after) =
        (topology_watch::relied_on(&node.network), schedule::overdue_after(node.members.count()));
    let due = node.members.filter_map(|member| {
        let name = &member.record.name;
        let reason = schedule::reason(member, watched.contains(name), overdue_after).filter(|_| *name != node.name)?;
        Some((reason, member.clone()))
    });
    schedule::within_budget(due).into_iter().chain(node.members.member(&node.name)).collect()
}

/// This node's response to a ping. Gossip carries its digest from now on.
pub fn pong(node: &MembershipContext) -> Pong {
    let pong = ping::pong(node, Some(topology_watch::own_links(&node.network)));
    node.load.gossip.set_digest(pong.digest);
    pong
}

/// Lists the cluster's nodes, after a ping to each of them.
#[boxed]
pub async fn list(node: &Arc<MembershipContext>) -> NodeList {
    let stale = node.members.refresh().await;
    topology_watch::update(&node.network).await;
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
            version: match response {
                Ok(Pong { version, .. }) | Err(PeerError::Outdated(OutdatedNode { version, .. })) => Some(version),
                Err(_) => None,
            },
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
    let responses = ping::these(node, node.members.all(), &pong(node)).await;
    let mut outdated = Vec::from_iter(responses.iter().filter_map(|(_, response)| match response {
        Err(PeerError::Outdated(refusal)) => Some(refusal.to_string()),
        _ => None,
    }));
    outdated.sort();
    let mut nodes: Vec<_> = responses.into_iter().map(view).collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));
    let clear = (node.peers.trust.tls_mode() != TlsMode::Secured).then(|| UNENCRYPTED_WARNING.to_owned());
    NodeList { nodes, warnings: stale.into_iter().chain(outdated).chain(clear).collect() }
}
