//! The summary of a completed migration, and the progress events that every release understands.

use serde::{Deserialize, Serialize};

use crate::reply::ApiError;

/// One timed part of a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovePhase {
    /// Its name: `offer`, `precopy`, `freeze`, `residual`, `commit`, `thaw`...
    pub name: String,
    /// Its length in microseconds.
    pub duration_us: u64,
    /// Bytes sent in this phase.
    pub bytes: u64,
}

/// What a completed move did.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveSummary {
    /// Source node.
    pub from: String,
    /// Target node.
    pub to: String,
    /// The job's epoch now.
    pub epoch: u64,
    /// From the last instruction on the source to the first on the target, microseconds.
    pub downtime_us: u64,
    /// From the request to the end, microseconds.
    pub total_us: u64,
    /// Bytes sent while the job ran.
    pub precopy_bytes: u64,
    /// Bytes sent while the job was frozen.
    pub freeze_bytes: u64,
    /// The phases in order.
    pub phases: Vec<MovePhase>,
}

/// How a move ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveOutcome {
    /// The job runs on the target.
    Moved(MoveSummary),
    /// Refused before anything was frozen; the job was not disturbed.
    Refused {
        /// The reasons, one sentence each.
        reasons: Vec<String>,
    },
    /// The move was given up; the job is still running on the source.
    Aborted {
        /// The phase in which the move failed.
        phase: String,
        /// Why.
        reason: String,
    },
}

/// An event during a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MoveEvent {
    /// The move is in progress.
    Progress {
        /// The present phase.
        phase: String,
        /// Pre-copy round, from 1.
        round: Option<u32>,
        /// Bytes sent so far.
        bytes: u64,
        /// Bytes expected in all, when known.
        total_bytes: Option<u64>,
    },
    /// The move ended. Ends the stream.
    Done(MoveOutcome),
    /// The move could not be carried out, or its outcome is unknown. Ends the stream.
    Failed(ApiError),
}
