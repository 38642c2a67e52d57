//! The node with the subsystems that start and run jobs.

use std::sync::{Arc, Mutex};

use lifecycle::lease::Witness;

use crate::load::context::LoadContext;
use crate::network::context::NetworkContext;
use crate::node::{Node, extends_node};
use crate::placement::context::PlacementContext;
use crate::storage::context::StorageContext;

pub struct JobContext {
    pub node: Arc<Node>,
    pub network: Arc<NetworkContext>,
    pub load: Arc<LoadContext>,
    pub placement: Arc<PlacementContext>,
    pub storage: Arc<StorageContext>,
    /// This node's promises about the jobs of other nodes.
    pub witness: Mutex<Witness<String>>,
}

extends_node!(JobContext);
