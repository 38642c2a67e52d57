//! The summary of a completed migration.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::wire::micros;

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
pub struct MigrationSummary {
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
    /// How long the job was throttled, if it was.
    #[serde(rename = "throttled_us", with = "micros::optional", default, skip_serializing_if = "Option::is_none")]
    pub throttled: Option<Duration>,
    /// The downtime that was predicted when the job was paused.
    #[serde(rename = "predicted_downtime_us", with = "micros::optional")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predicted_downtime: Option<Duration>,
    /// The post-copy phase, if there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub post_copy: Option<PostCopySummary>,
}

/// Statistics of the phase in which a job ran on the target while pages were still on the source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PostCopySummary {
    /// Bytes sent in this phase.
    pub bytes: u64,
    /// The page faults for which a thread had to wait for the source.
    pub faults: u64,
    /// The time from the job's resumption to the arrival of the last page.
    #[serde(rename = "duration_us", with = "micros")]
    pub duration: Duration,
}
