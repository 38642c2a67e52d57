//! Keeps the [topology](super::topology) up to date: which nodes share a link with this one, which nodes respond, and
//! which link is the cluster's entry.

use std::sync::Arc;
use std::time::Duration;

use api::NodeAddress;
use cluster_addr::records::EntryRecord;
use ipnet::IpNet;
use tokio::task::JoinSet;

use super::state::NetworkState;
use super::topology::{NodeLinks, OtherNode, OwnNode, Reach, Topology};
use super::{path_mtu, reconcile, routes};
use crate::machine::Machine;
use crate::membership::view::{HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, Member};
use crate::node::Node;
use crate::store::handle::Store;

/// Interval between path MTU measurements.
const MEASURE: Duration = Duration::from_secs(10);

/// The links that this node is attached to. In tunnel mode, each node counts as being alone on its link.
pub fn own_links(node: &Node) -> NodeLinks {
    let networks = match node.network.reach() {
        Reach::Tunnel => vec![IpNet::from(node.peer.ip())],
        Reach::Auto | Reach::Routed => node.machine.uplink_networks(),
    };
    let (paths, topology) = (node.network.paths(), node.network.topology());
    NodeLinks {
        networks,
        carries: node.network.reach() == Reach::Auto && !node.network.uplinks().is_empty(),
        probes: true,
        is_joining: node.store.cluster().is_err(),
        unheard: paths.unheard(),
        is_isolated: topology.is_isolated,
        is_mute: topology.is_mute,
        entry: paths.entry(),
        is_routed: paths.is_routed(),
        has_hook: node.network.options().entry_hook.is_some() && node.network.reach() != Reach::Routed,
        hook_failure: paths.hook_failure(),
    }
}

/// Recomputes the topology. If it has changed, updates the kernel's network configuration and the routes to jobs.
pub async fn update(node: &Arc<Node>) {
    if node.network.update_topology(|| find(node)) {
        tracing::info!(topology = %node.network.topology(), "the network topology has changed");
        reconcile::apply(node);
        routes::refresh(node).await;
    }
}

fn find(node: &Node) -> Option<Topology> {
    let mut others = node.members.all();
    // Until the node list is read, the saved state is all there is.
    others.first()?;
    others.retain(|member| member.record.name != node.name);
    let reports: Vec<_> = others.iter().map(|member| (member.record.name.as_str(), member.links.as_ref())).collect();
    node.network.paths().absorb(&node.name, &reports);
    let others: Vec<_> = others.into_iter().map(|member| describe(&node.network, &*node.machine, member)).collect();
    let own = OwnNode { name: &node.name, address: node.peer.ip(), links: &own_links(node) };
    Some(Topology::find(node.network.reach(), own, &others, &node.network.entry()))
}

fn describe(network: &NetworkState, machine: &dyn Machine, member: Member) -> OtherNode {
    // One missed heartbeat counts as down. If the node is in fact up, the only effect is two carriers instead of one.
    let alive = member.last_seen.is_some_and(|heard| heard.elapsed() < HEARTBEAT_INTERVAL + HEARTBEAT_TIMEOUT);
    let Member { record, links, path_mtu, .. } = member;
    // If there is no route, as while an uplink is down, keep the previous result.
    let proof = network.paths().link(&record.name);
    let was_on_link = proof.is_filtered() || !network.topology().is_tunnelled(&record.name);
    let on_link = machine.is_on_link(record.peer.ip()).unwrap_or(was_on_link);
    let address = NodeAddress { name: record.name, peer: record.peer, hops: record.hops };
    OtherNode { address, links, alive, on_link, path_mtu, proof }
}

/// Measures the path MTU to each other node periodically. Never returns.
pub async fn measure(node: Arc<Node>) {
    let mut ticks = tokio::time::interval(MEASURE);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        let mut measured = JoinSet::new();
        for member in
            node.members.all().into_iter().filter(|member| member.record.name != node.name && member.is_alive())
        {
            let own = node.peer.ip();
            measured.spawn(async move { (member.record.name, path_mtu::measure(own, member.record.peer).await) });
        }
        for (name, mtu) in measured.join_all().await {
            match mtu {
                Ok(mtu) => node.members.set_path_mtu(&name, mtu),
                Err(error) => tracing::debug!(node = name, %error, "can't measure the path MTU"),
            }
        }
    }
}

/// Reads the cluster's entry subnets from the store.
pub async fn read_entry(store: &Store, network: &NetworkState) {
    let Ok(cluster) = store.cluster() else { return };
    match cluster.entry().await {
        Ok(entry) => network.set_entry(entry.map(|entry| entry.networks).unwrap_or_default()),
        Err(error) => drop(store.report_error(error)),
    }
}

/// Records the cluster's entry subnets. A configured subnet always wins. Otherwise this node's subnets are recorded, if
/// there is no record yet and the node created the cluster or was already a member (`is_first_or_old`): no node on
/// another link can have joined before the record existed.
pub async fn record_entry(node: &Arc<Node>, configured: Option<IpNet>, is_first_or_old: bool) {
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
    read_entry(&node.store, &node.network).await;
}
