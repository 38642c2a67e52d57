//! The node with the subsystems that start and run jobs.

use std::sync::Arc;

use daemon_cluster::load::context::LoadContext;
use daemon_cluster::network::context::NetworkContext;
use daemon_cluster::placement::context::PlacementContext;
use daemon_node::node::{Node, extends_node};
use daemon_storage::context::StorageContext;
use lifecycle::lease::Witness;
use parking_lot::Mutex;

use crate::renewals::Renewals;

pub struct JobContext {
    pub node: Arc<Node>,
    pub network: Arc<NetworkContext>,
    pub load: Arc<LoadContext>,
    pub placement: Arc<PlacementContext>,
    pub storage: Arc<StorageContext>,
    /// This node's promises about the jobs of other nodes.
    pub witness: Mutex<Witness<String>>,
    /// The requests for other nodes' promises about the jobs of this one.
    pub renewals: Renewals,
}

extends_node!(JobContext);
