//! The state of the migrations in which this node takes part.

use std::sync::Arc;

use api::{MigrationLimits, MigrationOptions, RequestedLimits};
use daemon_cluster::network::context::NetworkContext;
use daemon_cluster::placement::context::PlacementContext;
use daemon_jobs::context::JobContext;
use daemon_node::node::{Node, extends_node};
use daemon_storage::context::StorageContext;

use super::checkpoints::waiting_clients::WaitingClients;
use super::preflight::link_probe::LinkProbes;
use crate::monitor::context::MonitorContext;

/// The node with the subsystems that a migration involves.
pub struct MigrationContext {
    pub node: Arc<Node>,
    pub network: Arc<NetworkContext>,
    pub placement: Arc<PlacementContext>,
    pub storage: Arc<StorageContext>,
    pub monitor: Arc<MonitorContext>,
    pub lifecycle: Arc<JobContext>,
    waiting_clients: WaitingClients,
    default_limits: RequestedLimits,
    link_probes: LinkProbes,
}

extends_node!(MigrationContext);

impl MigrationContext {
    /// `default_limits` apply to the migrations from this node.
    pub fn new(lifecycle: Arc<JobContext>, monitor: Arc<MonitorContext>, default_limits: RequestedLimits) -> Self {
        Self {
            node: lifecycle.node.clone(),
            network: lifecycle.network.clone(),
            placement: lifecycle.placement.clone(),
            storage: lifecycle.storage.clone(),
            monitor,
            lifecycle,
            waiting_clients: WaitingClients::default(),
            default_limits,
            link_probes: LinkProbes::default(),
        }
    }

    /// The limits of a migration from this node with these options.
    pub(crate) fn limits(&self, options: &MigrationOptions) -> MigrationLimits {
        options.limits.resolve(&self.default_limits)
    }

    /// The measurements of the links to other nodes.
    pub(crate) fn link_probes(&self) -> &LinkProbes {
        &self.link_probes
    }

    /// The `migd checkpoint` commands that wait for a connection from their job's shim.
    pub(crate) fn waiting_clients(&self) -> &WaitingClients {
        &self.waiting_clients
    }
}
