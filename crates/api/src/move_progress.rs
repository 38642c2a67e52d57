//! The summary of a completed migration, and the progress events that every release understands.

use serde::{Deserialize, Serialize};

use crate::reply::ApiError;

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

/// The outcome of a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveOutcome {
    /// The job runs on the target.
    Moved(MoveSummary),
    /// Refused before the pause; the job was not disturbed.
    Refused {
        /// The reasons, one sentence each.
        reasons: Vec<String>,
    },
    /// Aborted; the job is still running on the source.
    Aborted {
        /// The phase that failed.
        phase: String,
        /// The reason.
        reason: String,
    },
}

/// An event during a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveEvent {
    /// The migration is in progress.
    Progress {
        /// The current phase.
        phase: String,
        /// Pre-copy round, from 1.
        round: Option<u32>,
        /// Bytes sent so far.
        bytes: u64,
        /// Total bytes expected, if known.
        total_bytes: Option<u64>,
    },
    /// The migration has finished. Last event of the stream.
    Done(MoveOutcome),
    /// The migration could not be attempted, or its outcome is unknown. Last event of the stream.
    Failed(ApiError),
}
