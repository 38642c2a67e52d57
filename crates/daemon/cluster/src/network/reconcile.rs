//! Derives the kernel's required network configuration from the cluster's jobs and topology.

use std::net::IpAddr;

use daemon_node::machine::kernel_setup::{Exit, Requirements};
use daemon_node::node::registry::{Phase, Registry};
use daemon_node::store::handle::Store;
use daemon_node::task;
use node_net::tunnel::Tunnel;

use super::context::NetworkContext;
use super::gateway::needs;

/// Configures the kernel's network if the cluster has any jobs, which may migrate to this node or route through it, and
/// undoes the configuration otherwise. Calling it again repairs changes by other programs.
pub fn apply(node: &NetworkContext) {
    // For the first job, the kernel may have to load modules.
    task::block(|| configure(node));
}

fn configure(node: &NetworkContext) {
    // A starting job is registered before it calls this, so it is either seen below or configures the network
    // afterwards.
    let _one_at_a_time = node.lock_setup();
    let is_over = |phase: &Phase| phase.is_over();
    let own = node.jobs.all().into_iter().filter(|job| !is_over(&job.status().phase));
    let mut addresses: Vec<IpAddr> = own.flat_map(|job| job.file.addresses()).collect();
    addresses.extend(node.job_cache.filter_map(|record| Some(Vec::from_iter(record.addresses()))).concat());
    let done = if addresses.is_empty() {
        node.machine.restore_network()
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
        let view = || node.machine.gateway_status().map(|status| status.view);
        let before = view();
        let configured = node.machine.configure_network(&Requirements { networks, ..between_nodes(node) });
        if view() != before {
            repair_jobs(&node.jobs, false);
        }
        configured
    };
    if let Err(error) = done {
        tracing::warn!(%error, "can't configure the network for jobs");
    }
}

/// Tells the shims to restore their jobs' routes and announcements, and to read the description of the gateways again.
pub(crate) fn repair_jobs(jobs: &Registry, announce: bool) {
    let has_links = |phase: &Phase| matches!(phase, Phase::Running | Phase::Home { .. });
    for job in jobs.all().into_iter().filter(|job| has_links(&job.status().phase)) {
        task::spawn(async move {
            if let Err(error) = job.shim().repair_links(announce).await {
                tracing::debug!(job = job.label(), %error, "can't check the job's routes");
            }
        });
    }
}

/// The tunnel and exit node that the topology requires.
fn between_nodes(node: &NetworkContext) -> Requirements {
    let topology = node.topology();
    let is_needed = !topology.tunnelled.is_empty();
    let tunnel = || Tunnel { id: tunnel_id(&node.store), local: node.peer, nodes: topology.tunnelled.clone() };
    let exit = topology
        .exit
        .clone()
        .map(|node_there| Exit { node: node_there, even_to_neighbours: topology.exit_to_neighbours });
    Requirements {
        networks: Vec::new(),
        tunnel: is_needed.then(tunnel),
        packet_max: topology.packet_max,
        exit,
        peers: needs::peers(node),
        gateway: needs::of_gateway(node),
        nat: node.options().nat(),
    }
}

/// The VXLAN network identifier: 24 bits of the cluster's random ID.
fn tunnel_id(store: &Store) -> u32 {
    let id = store.cluster_id().unwrap_or_default();
    u32::from_str_radix(id.get(..6).unwrap_or_default(), 16).unwrap_or(1)
}
