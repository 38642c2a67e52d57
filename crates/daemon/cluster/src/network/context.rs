//! The node's network options, and its current view of the cluster's topology.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use daemon_node::node::{Node, extends_node};
use daemon_node::topology::{Reach, Topology};
use ipnet::IpNet;
use parking_lot::{Mutex, MutexGuard};

use super::gateway::state::Gateways;
use super::options::NodeOptions;
use super::path_state::PathState;
use super::route_progress::RouteProgress;

/// The node with its network state.
pub struct NetworkContext {
    pub node: Arc<Node>,
    /// The cluster's NAT setting and published ports.
    pub gateways: Gateways,
    pub(super) routes: RouteProgress,
    uplinks: Vec<String>,
    reach: Reach,
    options: NodeOptions,
    paths: PathState,
    topology_lock: Mutex<()>,
    setup_lock: Mutex<()>,
    view: Mutex<View>,
}

extends_node!(NetworkContext);

#[derive(Debug, Default)]
struct View {
    topology: Arc<Topology>,
    entry: Vec<IpNet>,
    /// Addresses in this cluster's prefixes that jobs of another cluster use.
    foreign_addresses: BTreeSet<IpAddr>,
}

impl NetworkContext {
    pub fn new(node: Arc<Node>, uplinks: Vec<String>, reach: Reach, options: NodeOptions) -> Self {
        Self {
            node,
            gateways: Gateways::default(),
            routes: RouteProgress::default(),
            uplinks,
            reach,
            options,
            paths: PathState::default(),
            topology_lock: Mutex::default(),
            setup_lock: Mutex::default(),
            view: Mutex::default(),
        }
    }

    pub fn options(&self) -> &NodeOptions {
        &self.options
    }

    /// The network interfaces on which job addresses are announced (`--uplink`).
    pub fn uplinks(&self) -> &[String] {
        &self.uplinks
    }

    /// How packets reach jobs on other nodes (`--reach`).
    pub fn reach(&self) -> Reach {
        self.reach
    }

    /// Serializes setting up and tearing down the kernel's network configuration for jobs.
    pub(crate) fn lock_setup(&self) -> MutexGuard<'_, ()> {
        self.setup_lock.lock()
    }

    pub fn topology(&self) -> Arc<Topology> {
        Arc::clone(&self.view().topology)
    }

    /// The results of path probes.
    pub fn path_state(&self) -> &PathState {
        &self.paths
    }

    /// Replaces the topology by the result of `find`, and returns whether it has changed.
    pub(crate) fn update_topology(&self, find: impl FnOnce() -> Option<Topology>) -> bool {
        // A result from older facts must not replace a newer one.
        let _one_at_a_time = self.topology_lock.lock();
        let Some(topology) = find() else { return false };
        let mut view = self.view();
        let changed = *view.topology != topology;
        if changed {
            view.topology = Arc::new(topology);
        }
        changed
    }

    /// The subnets of the entry link, on which clients and routers resolve job addresses, as last read from the store.
    pub(crate) fn entry(&self) -> Vec<IpNet> {
        self.view().entry.clone()
    }

    pub(crate) fn set_entry(&self, networks: Vec<IpNet>) {
        self.view().entry = networks;
    }

    /// Whether a job of another cluster is known to use this address.
    pub fn is_foreign(&self, address: IpAddr) -> bool {
        self.view().foreign_addresses.contains(&address)
    }

    /// Records that a job of another cluster uses these addresses.
    pub fn add_foreign(&self, addresses: &[IpAddr]) {
        self.view().foreign_addresses.extend(addresses);
    }

    fn view(&self) -> MutexGuard<'_, View> {
        // Every change is a single call, so a panic can't leave the view inconsistent.
        self.view.lock()
    }
}
