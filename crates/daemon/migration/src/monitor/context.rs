//! The node with its history and metrics.

use std::sync::Arc;

use daemon_cluster::load::context::LoadContext;
use daemon_node::node::{Node, extends_node};

use super::counters::Counters;
use super::history::History;

pub struct MonitorContext {
    pub node: Arc<Node>,
    pub load: Arc<LoadContext>,
    /// The records of migrations from and to this node.
    pub history: History,
    /// The metrics of migrations from this node.
    pub counters: Counters,
}

extends_node!(MonitorContext);
