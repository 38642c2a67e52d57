//! An obstacle to migration, as text.

use serde::{Deserialize, Serialize};

/// A resource of a process that can't be migrated.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveObstacle {
    /// The PID in the job.
    pub pid: u32,
    /// The resource: "fd 7", "mapping 7f00-7f01 /dev/fuse", "process".
    pub what: String,
    /// Why it can't be migrated.
    pub why: String,
}

impl MoveObstacle {
    /// Creates an obstacle.
    pub fn new(pid: u32, what: impl Into<String>, why: impl Into<String>) -> MoveObstacle {
        MoveObstacle { pid, what: what.into(), why: why.into() }
    }
}

impl std::fmt::Display for MoveObstacle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "process {}: {}: {}", self.pid, self.what, self.why)
    }
}
