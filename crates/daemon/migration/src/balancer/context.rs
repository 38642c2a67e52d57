//! The node with its balancer, and the subsystems that it observes and drives.

use std::sync::Arc;

use daemon_cluster::load::context::LoadContext;
use daemon_cluster::placement::context::PlacementContext;
use daemon_node::node::{Node, extends_node};

use super::state::BalancerState;
use crate::migration::context::MigrationContext;

pub struct BalancerContext {
    pub node: Arc<Node>,
    pub load: Arc<LoadContext>,
    pub placement: Arc<PlacementContext>,
    pub migrations: Arc<MigrationContext>,
    pub balancer: BalancerState,
}

extends_node!(BalancerContext);
