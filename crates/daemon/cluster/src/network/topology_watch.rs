//! Keeps the [topology](daemon_node::topology) up to date: which nodes share a link with this one, which nodes respond, and
//! which link is the cluster's entry.

use std::sync::Arc;
use std::time::Duration;

use api::NodeAddress;
use cluster_addr::NodeRecord;
use cluster_addr::records::EntryRecord;
use daemon_node::machine::Machine;
use daemon_node::node::members::Member;
use daemon_node::store::handle::Store;
use daemon_node::task::boxed;
use daemon_node::topology::{NodeLinks, OtherNode, OwnNode, Reach, Topology};
use ipnet::IpNet;
use tokio::task::JoinSet;

use super::context::NetworkContext;
use super::{path_mtu, reconcile, routes};

/// Interval between path MTU measurements.
const MEASURE: Duration = Duration::from_secs(10);
/// The number of tunnelled nodes of a large cluster to which the path MTU is measured again at a time.
const TUNNELS_PER_MEASUREMENT: usize = 8;
/// The most nodes to which the path MTU is measured for the first time at once.
const FIRST_MEASUREMENTS_MAX: usize = 128;
/// The number of nodes after a link's carrier that ping it at each heartbeat, to take over at once.
const STANDBY_CARRIERS: usize = 2;

/// The links that this node is attached to. In tunnel mode, each node counts as being alone on its link.
pub fn own_links(node: &NetworkContext) -> NodeLinks {
    let networks = match node.reach() {
        Reach::Tunnel => vec![IpNet::from(node.peer.ip())],
        Reach::Auto | Reach::Routed => node.machine.uplink_networks(),
    };
    let (paths, topology) = (node.path_state(), node.topology());
    NodeLinks {
        networks,
        carries: node.reach() == Reach::Auto && !node.uplinks().is_empty(),
        probes: true,
        is_joining: node.store.cluster().is_err(),
        unheard: paths.unheard(),
        is_isolated: topology.is_isolated,
        is_mute: topology.is_mute,
        entry: paths.entry(),
        is_routed: paths.is_routed(),
        has_hook: node.options().entry_hook.is_some() && node.reach() != Reach::Routed,
        hook_failure: paths.hook_failure(),
        marks_packets: true,
    }
}

/// Recomputes the topology. If it has changed, updates the kernel's network configuration and the routes to jobs.
#[boxed]
pub async fn update(node: &Arc<NetworkContext>) {
    if node.update_topology(|| find(node)) {
        tracing::info!(topology = %node.topology(), "the network topology has changed");
        reconcile::apply(node);
        routes::refresh(node).await;
    }
}

/// The facts about nodes from which a heartbeat last computed the topology of a large cluster.
#[derive(Default, PartialEq, Eq)]
pub struct Inputs {
    version: u64,
    silent: Vec<String>,
    entry: Vec<IpNet>,
}

impl Inputs {
    /// As [`update`], but in a large cluster only if these facts have changed.
    #[boxed]
    pub async fn update(&mut self, node: &Arc<NetworkContext>) {
        let version = node.members.version();
        let silent = node.members.filter_map(|member| (!member.is_responsive()).then(|| member.record.name.clone()));
        let former = std::mem::replace(self, Inputs { version, silent, entry: node.entry() });
        if former != *self || !node.members.is_large() {
            update(node).await;
        }
    }
}

/// The nodes whose failure this node must notice at once: the entry node, its exit node, and the carriers that it would
/// succeed.
pub fn relied_on(node: &NetworkContext) -> Vec<String> {
    let topology = node.topology();
    let own = node.members.member(&node.name).and_then(|own| own.links).unwrap_or_default();
    let has_other_links = !topology.tunnelled.is_empty()
        || node.members.any(|member| member.links.as_ref().is_some_and(|links| !links.shares_link(&own)));
    let mut names = node.members.filter_map(|member| {
        let carries = |links: &NodeLinks| links.carries && links.shares_link(&own);
        let precedes = has_other_links && own.carries && member.record.name < node.name;
        (precedes && member.links.as_ref().is_some_and(carries) && member.is_alive())
            .then(|| member.record.name.clone())
    });
    if names.len() > STANDBY_CARRIERS {
        names.clear();
    }
    names.extend(topology.exit.iter().map(|exit| exit.name.clone()).chain(node.path_state().entry().node));
    names
}

fn find(node: &NetworkContext) -> Option<Topology> {
    let mut others = node.members.all();
    // Until the node list is read, the saved state is all there is.
    others.first()?;
    others.retain(|member| member.record.name != node.name);
    let reports: Vec<_> = others.iter().map(|member| (member.record.name.as_str(), member.links.as_ref())).collect();
    node.path_state().absorb(&node.name, &reports);
    let others: Vec<_> = others.into_iter().map(|member| describe(node, &*node.machine, member)).collect();
    let own = OwnNode { name: &node.name, address: node.peer.ip(), links: &own_links(node) };
    Some(Topology::find(node.reach(), own, &others, &node.entry()))
}

fn describe(network: &NetworkContext, machine: &dyn Machine, member: Member) -> OtherNode {
    // One missed heartbeat counts as down. If the node is in fact up, the only effect is two carriers instead of one.
    let alive = member.is_responsive();
    let Member { record, links, path_mtu, .. } = member;
    // If there is no route, as while an uplink is down, keep the previous result.
    let proof = network.path_state().link(&record.name);
    let was_on_link = proof.is_filtered() || !network.topology().is_tunnelled(&record.name);
    let on_link = machine.is_on_link(record.peer.ip()).unwrap_or(was_on_link);
    let address = NodeAddress { name: record.name, peer: record.peer, hops: record.hops };
    OtherNode { address, links, alive, on_link, path_mtu, proof }
}

/// Measures the path MTU to each other node periodically; in a large cluster, to a few at a time.
#[boxed]
pub async fn measure(node: Arc<NetworkContext>) -> ! {
    let mut ticks = tokio::time::interval(MEASURE);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut round = 0;
    loop {
        ticks.tick().await;
        let mut measured = JoinSet::new();
        for record in due_for_measurement(&node, round) {
            let own = node.peer.ip();
            measured.spawn(async move { (record.name, path_mtu::measure(own, record.peer).await) });
        }
        round += 1;
        for (name, mtu) in measured.join_all().await {
            match mtu {
                Ok(mtu) => node.members.set_path_mtu(&name, mtu),
                Err(error) => tracing::debug!(node = name, %error, "can't measure the path MTU"),
            }
        }
    }
}

fn due_for_measurement(node: &NetworkContext, round: usize) -> Vec<NodeRecord> {
    let live = node.members.filter_map(|member| {
        (member.record.name != node.name && member.is_alive()).then(|| (member.record.clone(), member.path_mtu))
    });
    let (is_large, topology) = (node.members.is_large(), node.topology());
    let (mut new, mut tunnelled, mut direct) = (Vec::new(), Vec::new(), Vec::new());
    for (record, mtu) in live {
        match mtu {
            Some(_) if is_large && topology.is_tunnelled(&record.name) => tunnelled.push(record),
            Some(_) if is_large => direct.push(record),
            _ => new.push(record),
        }
    }
    let in_turn = |mut records: Vec<NodeRecord>, count: usize| {
        // Each node begins after its own name, so that the nodes don't all probe the same one.
        let own = records.partition_point(|record| record.name < node.name);
        let first = (own + round * count).checked_rem(records.len()).unwrap_or(0);
        records.rotate_left(first);
        records.into_iter().take(count)
    };
    let again = in_turn(tunnelled, TUNNELS_PER_MEASUREMENT).chain(in_turn(direct, 1));
    in_turn(new, FIRST_MEASUREMENTS_MAX).chain(again).collect()
}

/// Reads the cluster's entry subnets from the store.
#[boxed]
pub async fn read_entry(store: &Store, network: &NetworkContext) {
    let Ok(cluster) = store.cluster() else { return };
    match cluster.entry().await {
        Ok(entry) => network.set_entry(entry.map(|entry| entry.networks).unwrap_or_default()),
        Err(error) => drop(store.report_error(error)),
    }
}

/// Records the cluster's entry subnets. A configured subnet always wins. Otherwise this node's subnets are recorded, if
/// there is no record yet and the node created the cluster or was already a member (`is_first_or_old`): no node on
/// another link can have joined before the record existed.
#[boxed]
pub async fn record_entry(node: &Arc<NetworkContext>, configured: Option<IpNet>, is_first_or_old: bool) {
    let networks = match configured {
        Some(network) => vec![network.trunc()],
        None if is_first_or_old => own_links(node).networks,
        None => Vec::new(),
    };
    if !networks.is_empty()
        && let Ok(cluster) = node.store.cluster()
        && let Err(error) = cluster.record_entry(EntryRecord { networks }, configured.is_some()).await
    {
        drop(node.store.report_error(error));
    }
    read_entry(&node.store, node).await;
}
