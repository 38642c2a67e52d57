//! Keeps the ways to the other nodes ([`super::ways`]) as the cluster is now: which nodes are on this node's links, which
//! answer, and where the cluster's entry is.

use std::sync::Arc;
use std::time::Duration;

use api::{Finding, NodeAddress};
use cluster_addr::records::EntryRecord;
use ipnet::IpNet;
use tokio::task::JoinSet;

use super::state::NetworkState;
use super::topology::{NodeLinks, OtherNode, Reach, Ways};
use super::{path_mtu, reconcile, routes, tunnel_check};
use crate::machine::Machine;
use crate::membership::view::{HEARTBEAT_INTERVAL, HEARTBEAT_TIMEOUT, Member};
use crate::node::Node;
use crate::store::handle::Store;

/// Pause between measurements of the paths to the other nodes.
const MEASURE: Duration = Duration::from_secs(10);

/// The links that this node is on. Without a common link every node is on one of its own.
pub fn own_links(node: &Node) -> NodeLinks {
    let networks = match node.network.reach() {
        Reach::Tunnel => vec![IpNet::from(node.peer.ip())],
        Reach::Auto | Reach::Routed => node.machine.uplink_networks(),
    };
    NodeLinks { networks, carries: node.network.reach() == Reach::Auto && !node.network.uplinks().is_empty() }
}

/// Finds the ways anew. If they have changed, the machine's network and the routes to jobs follow.
pub async fn update(node: &Arc<Node>) {
    let others = node.members.all().into_iter().filter(|member| member.record.name != node.name);
    let others: Vec<_> = others.map(|member| look_at(&node.network, &*node.machine, member)).collect();
    let ways = Ways::find(node.network.reach(), &node.name, &own_links(node), &others, &node.network.entry());
    if node.network.set_topology(ways) {
        tracing::info!(ways = %node.network.topology(), "the ways to other nodes have changed");
        reconcile::settle(node);
        routes::renew(node).await;
    }
}

fn look_at(network: &NetworkState, machine: &dyn Machine, member: Member) -> OtherNode {
    // One heartbeat without an answer is enough: should the node be there after all, two carry packets instead of one.
    let alive = member.last_seen.is_some_and(|heard| heard.elapsed() < HEARTBEAT_INTERVAL + HEARTBEAT_TIMEOUT);
    let Member { record, links, path_mtu, .. } = member;
    // Without any route, as while an uplink is down, the last way is as good as another.
    let on_link = machine.is_on_link(record.peer.ip()).unwrap_or(!network.topology().is_tunnelled(&record.name));
    let address = NodeAddress { name: record.name, peer: record.peer, hops: record.hops };
    OtherNode { address, links, alive, on_link, path_mtu }
}

/// What keeps packets of jobs from getting through the tunnel to a node, if that is the way there.
pub fn obstacle(network: &NetworkState, machine: &dyn Machine, to: &str) -> Option<Finding> {
    let ways = network.topology();
    let there = ways.tunnelled.iter().find(|other| other.name == to)?;
    tunnel_check::finding(there, machine.passage(there))
}

/// Measures the paths to the other nodes, for ever.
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
                Err(error) => tracing::debug!(node = name, %error, "can't measure the path"),
            }
        }
    }
}

/// Reads where the cluster's entry is.
pub async fn read_entry(store: &Store, network: &NetworkState) {
    let Ok(cluster) = store.cluster() else { return };
    match cluster.entry().await {
        Ok(entry) => network.set_entry(entry.map(|entry| entry.networks).unwrap_or_default()),
        Err(error) => drop(store.report_error(error)),
    }
}

/// Records where the cluster's entry is: where the node's configuration says, or else on this node's links, if there is no
/// record yet and the node `is_first_or_old`, as no node on another link can be before the record is made.
pub async fn settle_entry(node: &Arc<Node>, configured: Option<IpNet>, is_first_or_old: bool) {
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
