//! Probes the paths between nodes with job addresses.
//!
//! Nodes in one subnet need not be on one Ethernet: a cloud drops broadcasts and foreign source addresses, and so may a
//! switch or a hypervisor. So each node listens while it asks a neighbour for a probe. If the probe doesn't arrive, the
//! node reports that neighbour as *unheard*, and both use the tunnel.
//!
//! The sender responds after it has sent the probe, so a slow machine delays a probe but doesn't make it fail.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use api::{ApiError, Finding};
use cluster_addr::NodeRecord;
use daemon_node::ids;
use daemon_node::machine::tunnel_check::{self, TunnelState};
use daemon_node::node::Node;
use daemon_node::node::members::{Member, PINGS_MAX};
use daemon_node::peer::protocol::paths::{Nonce, ProbeKind};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use daemon_node::timing::TIMING;
use daemon_node::topology::{NodeLinks, Reach};
use ipnet::IpNet;
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::context::NetworkContext;
use super::probe_packets::{self, Listener};
use super::topology_watch;

/// How often the daemon looks for links that are due for a probe.
const TICK: Duration = Duration::from_millis(500);
/// The number of links that are probed at a time.
const CONCURRENCY: usize = 8;
/// How long after the sender's response a probe may arrive.
const ARRIVAL_TIMEOUT: Duration = Duration::from_millis(100);
/// How many consecutive probes must be lost before a path counts as filtered.
pub const ROUNDS: u32 = 3;
/// The same for a link that has worked before.
const ROUNDS_IF_HEARD: u32 = 10;
/// The interval between probes of a link whose state is settled. In a large cluster it grows with the number of nodes.
const PROBE_INTERVAL: Duration = Duration::from_mins(30);
/// How long a migration relies on a link's last successful probe.
const PROOF_LIFETIME: Duration = Duration::from_secs(60);
/// How long a migration waits for a new tunnel's first echo, and for a blocked one to recover.
const NEW_TUNNEL_TIMEOUT: Duration = Duration::from_secs(6);
const BLOCKED_TUNNEL_TIMEOUT: Duration = Duration::from_millis(1200);
const TUNNEL_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Probes the link from each new node, and the others now and then.
#[boxed]
pub async fn watch(node: Arc<NetworkContext>) -> ! {
    // When each link is probed next, and the delay before that.
    let mut schedule: HashMap<String, (Instant, Duration)> = HashMap::new();
    let mut tick = TICK;
    loop {
        sleep(tick).await;
        let now = Instant::now();
        let names = node.members.filter_map(|member| sends_probes(&node, member).then(|| member.record.name.clone()));
        // A node that was down may have come back on another network.
        schedule.retain(|name, _| names.binary_search(name).is_ok());
        let mut due: Vec<_> =
            names.iter().filter(|name| schedule.get(*name).is_none_or(|(due, _)| *due <= now)).collect();
        // Each node begins after its own name, so that the nodes don't all ask the same one.
        due.sort_by_key(|name| **name < node.name);
        // Every node receives the broadcast of every probe, so a large cluster whose links work probes one at a time.
        let is_large = node.members.is_large();
        let is_paced = is_large && node.path_state().count_if_all_pass().is_some_and(|count| count >= PINGS_MAX);
        tick = if is_large && due.is_empty() { TIMING.heartbeat_interval } else { TICK };
        let stretch = u32::try_from(names.len().div_ceil(PINGS_MAX).max(1)).unwrap_or(u32::MAX);
        let longest = PROBE_INTERVAL * stretch;
        due.truncate(if is_paced { 1 } else { CONCURRENCY });
        let mut probes = JoinSet::new();
        for record in due.into_iter().filter_map(|name| node.members.get(name)) {
            let node = Arc::clone(&node);
            probes.spawn(async move { (probe_link(&node, &record).await, record.name) });
        }
        for (is_heard, name) in probes.join_all().await {
            let delay = match (is_heard, schedule.get(&name)) {
                (Some(true), _) => longest,
                (_, Some((_, delay))) => (*delay * 2).min(longest),
                (_, None) => TIMING.probe_interval * stretch,
            };
            // After a success, the next failure is retried soon.
            schedule.insert(
                name,
                (Instant::now() + delay, if is_heard == Some(true) { TIMING.probe_interval / 2 } else { delay }),
            );
        }
    }
}

/// The other live nodes that send probes.
pub fn probing_members(node: &Node) -> Vec<Member> {
    node.members.filter_map(|member| sends_probes(node, member).then(|| member.clone()))
}

fn sends_probes(node: &Node, member: &Member) -> bool {
    let probes = member.links.as_ref().is_some_and(|links| links.probes && !links.is_joining);
    probes && member.record.name != node.name && member.is_alive()
}

/// Makes sure that packets with job addresses pass from node `name` to this one, directly or through the tunnel.
/// Returns the problem otherwise.
#[boxed]
pub async fn prove(node: &Arc<NetworkContext>, name: &str) -> Option<Finding> {
    let is_proven = node.path_state().probed(name).is_some_and(|age| age < PROOF_LIFETIME);
    if !is_proven
        && !node.topology().is_tunnelled(name)
        && let Some(record) = node.members.get(name).filter(|_| name != node.name)
    {
        probe_link(node, &record).await;
    }
    confirm_tunnel(node, name).await
}

/// Waits until the tunnel to node `name` is known to work or not to work, if there is one. Returns its problem.
#[boxed]
pub async fn confirm_tunnel(node: &NetworkContext, name: &str) -> Option<Finding> {
    let began = Instant::now();
    loop {
        let topology = node.topology();
        let there = topology.tunnelled.iter().find(|other| other.name == name)?;
        match node.machine.tunnel_state(there) {
            // The tunnel exists only while the cluster has jobs.
            TunnelState::Unconfirmed if node.job_cache.is_empty() => return None,
            TunnelState::Unconfirmed if began.elapsed() < NEW_TUNNEL_TIMEOUT => {}
            TunnelState::Unconfirmed => return tunnel_check::finding(there, TunnelState::Closed),
            // The node may have just rebooted.
            TunnelState::Closed if began.elapsed() < BLOCKED_TUNNEL_TIMEOUT => {}
            state => return tunnel_check::finding(there, state),
        }
        sleep(TUNNEL_POLL_INTERVAL).await;
    }
}

/// Probes the link from another node and applies the result. `None` if there is no such link, or no result.
#[boxed]
pub async fn probe_link(node: &Arc<NetworkContext>, other: &NodeRecord) -> Option<bool> {
    let hop = other.hop_for([0; 4].into()).filter(|_| node.reach() != Reach::Tunnel)?;
    let link = probe_packets::link_to(hop).ok()??;
    let paths = node.path_state();
    let rounds = if paths.link(&other.name).is_heard == Some(true) { ROUNDS_IF_HEARD } else { ROUNDS };
    // Addresses are announced only on uplinks.
    let needs_broadcast = node.uplinks().contains(&link.name);
    let is_heard = probe(node, other, ProbeKind::Link, needs_broadcast, rounds).await?;
    let has_changed = (paths.link(&other.name).is_heard != Some(false)) != is_heard;
    paths.set_heard(&other.name, is_heard);
    if has_changed {
        let outcome = if is_heard { "passes job addresses again" } else { "filters job addresses or broadcasts" };
        tracing::info!(node = other.name, "the link from that node {outcome}");
        topology_watch::update(node).await;
        announce(node, vec![other.peer]).await;
    }
    Some(is_heard)
}

/// Asks another node for a probe up to `rounds` times, and returns whether one arrived. `None` if that node sends none.
#[boxed]
pub async fn probe(
    node: &Node,
    other: &NodeRecord,
    kind: ProbeKind,
    needs_broadcast: bool,
    rounds: u32,
) -> Option<bool> {
    // Connect first, so that the handshake takes none of the time of a probe.
    timeout(TIMING.heartbeat_timeout, node.peers.features(other.peer)).await.ok()?.ok()?;
    let mut bytes = [0; 4];
    ids::random(&mut bytes).ok()?;
    let nonce = Nonce::from_ne_bytes(bytes);
    let request = request::ProbePath { from: node.name.clone(), kind, nonce };
    let mut listener = spawn_blocking(move || Listener::open(nonce, needs_broadcast)).await.ok()?.ok()?;
    let mut has_arrived = Some(false);
    for _ in 0..rounds {
        if !matches!(node.peers.request_within(other.peer, request.clone(), TIMING.heartbeat_timeout).await, Ok(true)) {
            has_arrived = None;
            break;
        }
        (has_arrived, listener) = spawn_blocking(move || (listener.wait(ARRIVAL_TIMEOUT).ok(), listener)).await.ok()?;
        if has_arrived != Some(false) {
            break;
        }
    }
    // Closing a packet socket waits for an RCU grace period.
    drop(spawn_blocking(move || drop(listener)));
    has_arrived
}

/// Sends a probe for node `to`. Returns whether that was possible.
///
/// # Errors
/// If there is no such node.
#[boxed]
pub async fn send_probe(node: &Node, to: &str, kind: ProbeKind, nonce: Nonce) -> Result<bool, ApiError> {
    let to = node.members.find(to).await?;
    let of_ipv4 = |prefix: cluster_addr::Prefix| if let IpNet::V4(net) = prefix.net { Some(net) } else { None };
    let prefixes: Vec<_> = node.store.cluster()?.record().prefixes.into_iter().filter_map(of_ipv4).collect();
    let port = to.peer.port();
    let send = move || match (kind, to.hop_for([0; 4].into()), prefixes.first()) {
        (ProbeKind::Link, Some(hop), Some(prefix)) => {
            probe_packets::send_on_link(hop, *prefix, port, nonce).unwrap_or(false)
        }
        (ProbeKind::Link, ..) => false,
        (ProbeKind::TunnelPort, ..) => to.peer.is_ipv4() && probe_packets::send_datagram(to.peer, nonce).is_ok(),
        (ProbeKind::Prefixes, ..) => {
            let sent = prefixes.iter().map(|net| probe_packets::send_datagram((net.network(), port).into(), nonce));
            sent.filter(Result::is_ok).count() > 0
        }
    };
    spawn_blocking(send).await.map_err(ApiError::internal)
}

/// Tells these nodes of a change in this node's links at once. The others find it in the next heartbeat.
pub(crate) async fn announce(node: &Arc<NetworkContext>, peers: Vec<SocketAddr>) {
    let links = topology_watch::own_links(node);
    let mut told = JoinSet::new();
    for peer in peers {
        let request = request::Announce { from: node.name.clone(), links: links.clone() };
        let node = Arc::clone(node);
        told.spawn(async move { drop(timeout(TIMING.heartbeat_timeout, node.peers.request(peer, request)).await) });
    }
    told.join_all().await;
}

/// Applies the links that node `from` has announced.
///
/// # Errors
/// If there is no such node.
#[boxed]
pub async fn take_announcement(node: &Arc<NetworkContext>, from: &str, links: NodeLinks) -> Result<(), ApiError> {
    node.members.find(from).await?;
    node.members.mark_seen(from);
    node.members.set_links(from, Some(links));
    topology_watch::update(node).await;
    Ok(())
}
