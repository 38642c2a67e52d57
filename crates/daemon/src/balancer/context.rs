//! The node with its balancer, and the subsystems that it observes and drives.

use std::sync::Arc;

use super::state::BalancerState;
use crate::load::context::LoadContext;
use crate::migration::context::MigrationContext;
use crate::node::{Node, extends_node};
use crate::placement::context::PlacementContext;

pub struct BalancerContext {
    pub node: Arc<Node>,
    pub load: Arc<LoadContext>,
    pub placement: Arc<PlacementContext>,
    pub migrations: Arc<MigrationContext>,
    pub balancer: BalancerState,
}

extends_node!(BalancerContext);
