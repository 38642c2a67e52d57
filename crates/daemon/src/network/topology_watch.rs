//! Keeps the [topology](super::topology) up to date: which nodes share a link with this one, which nodes respond, and
//! which link is the cluster's entry.

use std::sync::Arc;
use std::time::Duration;

use api::{Finding, NodeAddress};
use cluster_addr::records::EntryRecord;
use ipnet::IpNet;
use tokio::task::JoinSet;

use super::state::NetworkState;
use super::topology::{NodeLinks, OtherNode, Reach, Topology};
use super::{path_mtu, reconcile, routes, tunnel_check};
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
    NodeLinks { networks, carries: node.network.reach() == Reach::Auto && !node.network.uplinks().is_empty() }
}

/// Recomputes the topology. If it has changed, updates the kernel's network configuration and the routes to jobs.
pub async fn update(node: &Arc<Node>) {
    let others = node.members.all().into_iter().filter(|member| member.record.name != node.name);
    let others: Vec<_> = others.map(|member| describe(&node.network, &*node.machine, member)).collect();
    let topology = Topology::find(node.network.reach(), &node.name, &own_links(node), &others, &node.network.entry());
    if node.network.set_topology(topology) {
        tracing::info!(topology = %node.network.topology(), "the network topology has changed");
        reconcile::apply(node);
        routes::refresh(node).await;
    }
}

fn describe(network: &NetworkState, machine: &dyn Machine, member: Member) -> OtherNode {
    // One missed heartbeat counts as down. If the node is in fact up, the only effect is two carriers instead of one.
    let alive = member.last_seen.is_some_and(|heard| heard.elapsed() < HEARTBEAT_INTERVAL + HEARTBEAT_TIMEOUT);
    let Member { record, links, path_mtu, .. } = member;
    // If there is no route, as while an uplink is down, keep the previous result.
    let on_link = machine.is_on_link(record.peer.ip()).unwrap_or(!network.topology().is_tunnelled(&record.name));
    let address = NodeAddress { name: record.name, peer: record.peer, hops: record.hops };
    OtherNode { address, links, alive, on_link, path_mtu }
}

/// The problem with the tunnel to node `to`, if that node is reached through the tunnel and the tunnel drops packets.
pub fn obstacle(network: &NetworkState, machine: &dyn Machine, to: &str) -> Option<Finding> {
    let topology = network.topology();
    let there = topology.tunnelled.iter().find(|other| other.name == to)?;
    tunnel_check::finding(there, machine.tunnel_state(there))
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
