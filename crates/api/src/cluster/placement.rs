//! The choice of a target, and the jobs that return after a drain.

use crate::JobId;
use serde::{Deserialize, Serialize};

/// As the name of a target node, selects the best one, unless a node has this name.
pub const BEST_NODE: &str = "best";

/// A job that a drain has moved away from a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisplacedJob {
    pub id: JobId,
    pub name: String,
}
