//! The summary of a completed migration.

use serde::{Deserialize, Serialize};

/// One timed phase of a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePhase {
    /// Its name: `offer`, `precopy`, `freeze`, `residual`, `commit`, `thaw`...
    pub name: String,
    /// Its duration in microseconds.
    pub duration_us: u64,
    /// Bytes sent in this phase.
    pub bytes: u64,
}

/// Statistics of a completed migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveSummary {
    /// Source node.
    pub from: String,
    /// Target node.
    pub to: String,
    /// The job's epoch now.
    pub epoch: u64,
    /// The time from the job's last instruction on the source to its first on the target, in microseconds.
    pub downtime_us: u64,
    /// The total duration in microseconds.
    pub total_us: u64,
    /// Bytes sent while the job ran.
    pub precopy_bytes: u64,
    /// Bytes sent while the job was paused.
    pub freeze_bytes: u64,
    /// The phases in order.
    pub phases: Vec<MovePhase>,
}
