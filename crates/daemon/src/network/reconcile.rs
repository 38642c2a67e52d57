//! Decides whether this machine's network has to be ready for jobs, and for which addresses.

use std::net::IpAddr;

use node_net::tunnel::Tunnel;

use super::kernel_setup::{Exit, Needs};
use super::topology::Reach;
use crate::jobs::registry::Phase;
use crate::node::Node;
use crate::store::handle::Store;

/// Makes the machine's network ready if the cluster has jobs, which may come here or send their packets this way, and
/// undoes that if it has none. Repeating it repairs what others have changed.
pub fn settle(node: &Node) {
    // A job that starts is registered first: it is seen here, or makes the network ready after this.
    let _one_at_a_time = node.network.lock_setup();
    let is_over = |phase: &Phase| matches!(phase, Phase::Ended(_) | Phase::Failed(_) | Phase::MovedAway { .. });
    let own = node.jobs.all().into_iter().filter(|job| !is_over(&job.standing().phase));
    let mut addresses: Vec<IpAddr> = own.flat_map(|job| job.file.addresses()).collect();
    addresses.extend(node.job_cache.all().iter().flat_map(|record| record.addresses()));
    let done = if addresses.is_empty() {
        node.machine.leave_network()
    } else {
        let prefixes = node.store.cluster().map(|cluster| cluster.record().prefixes).unwrap_or_default();
        let mut networks: Vec<_> =
            prefixes.iter().map(|prefix| (prefix.net.network(), prefix.net.prefix_len())).collect();
        // A prefix may have been added by another node.
        let own = |address: IpAddr| (address, if address.is_ipv4() { 32 } else { 128 });
        let is_known = |address: &IpAddr| prefixes.iter().any(|prefix| prefix.net.contains(address));
        networks.extend(addresses.into_iter().filter(|address| !is_known(address)).map(own));
        networks.sort();
        networks.dedup();
        node.machine.keep_network(&Needs { networks, ..between_nodes(node) })
    };
    if let Err(error) = done {
        tracing::warn!(%error, "can't prepare the machine's network for jobs");
    }
}

/// What the ways to the other nodes need.
fn between_nodes(node: &Node) -> Needs {
    let ways = node.network.topology();
    let is_needed = !ways.tunnelled.is_empty();
    let tunnel = || Tunnel { id: tunnel_id(&node.store), local: node.peer, nodes: ways.tunnelled.clone() };
    let exit = ways
        .exit
        .clone()
        .map(|node_there| Exit { node: node_there, even_to_neighbours: node.network.reach() == Reach::Tunnel });
    Needs { networks: Vec::new(), tunnel: is_needed.then(tunnel), packet_max: ways.packet_max, exit }
}

/// A number of 24 bits out of the cluster's id, which is random.
fn tunnel_id(store: &Store) -> u32 {
    let id = store.cluster_id().unwrap_or_default();
    u32::from_str_radix(id.get(..6).unwrap_or_default(), 16).unwrap_or(1)
}
