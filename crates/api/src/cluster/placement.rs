//! Labels of nodes, jobs with constraints, and the jobs that return after a drain.

use balance::placement::Label;
use serde::{Deserialize, Serialize};

use crate::jobs::definition::JobDefinition;

/// As the name of a target node, selects the best one, unless a node has this name.
pub const BEST_NODE: &str = "best";

/// A request about the placement of jobs, or of the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlacementRequest {
    /// [`DaemonRequest::Run`](crate::DaemonRequest::Run) for a job with constraints, which an older daemon would
    /// ignore.
    Run(Box<JobDefinition>),
    /// A request about the stopped jobs and unused volumes of a node.
    Idle(crate::IdleRequest),
    /// Lists the labels of all nodes that have any. Reply: `BTreeMap<String, Labels>`.
    Labels,
    /// Changes a node's labels, as [`Labels::change`](crate::Labels::change) does. Reply: its `Labels`.
    Label {
        /// The node.
        node: String,
        /// The labels to set.
        add: Vec<Label>,
        /// The labels to remove.
        remove: Vec<Label>,
    },
    /// Lists the jobs that a node's last drain moved away, and that have neither exited, nor returned, nor been moved by
    /// an operator since. Reply: `Vec<DisplacedJob>`.
    Displaced {
        /// The node.
        node: String,
    },
    /// Lists the cluster's single points of failure. Reply: `Vec<SinglePoint>`.
    SinglePoints,
    /// Serves the embedded store from the node's backup of it. Reply: [`StoreTakeover`](crate::StoreTakeover).
    TakeOverStore {
        /// The request is refused if another node than this one has served the store.
        from: Option<String>,
    },
    /// Asks why a node can't run jobs with `--tcp kernel`. Reply: `Option<Obstacle>`.
    CheckKernelTcp {
        /// The node, instead of the local one.
        node: Option<String>,
    },
}

/// A job that a drain has moved away from a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisplacedJob {
    /// Its ID.
    pub id: String,
    /// Its name.
    pub name: String,
}
