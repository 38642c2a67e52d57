//! The load of nodes and jobs, as `migd stats` and `migd top` show it.

use balance::load::{JobLoad, NodeLoad};
use serde::{Deserialize, Serialize};

/// Response to [`crate::request::Stats`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterStats {
    /// All nodes, by name.
    pub nodes: Vec<NodeStats>,
    /// The running jobs of the nodes that have responded, by name.
    pub jobs: Vec<JobStats>,
    /// Why the load of some nodes is missing.
    pub warnings: Vec<String>,
}

/// The load of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStats {
    /// The node's name.
    pub name: String,
    /// Whether the node is up.
    pub alive: bool,
    /// Whether the node is marked as drained.
    pub drained: bool,
    /// `None` if the node is down.
    pub load: Option<NodeLoad>,
}

impl NodeStats {
    /// A node of which only the name is known.
    pub fn new(name: String) -> NodeStats {
        NodeStats { name, ..NodeStats::default() }
    }
}

/// The load of a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JobStats {
    /// The job's full ID.
    pub id: String,
    /// The job's name.
    pub name: String,
    /// The node on which it runs.
    pub node: String,
    /// The beginning of its command.
    pub command: Vec<String>,
    /// The target of the migration in progress.
    pub moving_to: Option<String>,
    /// `None` for up to two seconds after the job has started or migrated.
    pub load: Option<JobLoad>,
    /// Its TCP connections, except those on its loopback and in TIME-WAIT; `None` if they can't be counted now.
    pub connections: Option<u64>,
    /// The memory of its TCP connections' buffers, in bytes; `None` if it can't be measured now.
    pub socket_memory_bytes: Option<u64>,
}

impl JobStats {
    /// A job that has not been measured.
    pub fn new(id: String, name: String, node: String) -> JobStats {
        JobStats { id, name, node, ..JobStats::default() }
    }
}
