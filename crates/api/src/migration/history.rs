//! The history of migrations.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Who or what started a migration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum Initiator {
    /// `migd drain`.
    Drain,
    /// `migd undrain --return`.
    Return,
    /// The balancer.
    Balancer {
        /// The policy's name.
        policy: String,
        /// Why it moved the job.
        reason: String,
    },
    /// A lent node whose own load has returned.
    Eviction {
        /// The load that caused it.
        reason: String,
    },
    /// `migd move`.
    #[default]
    #[serde(other)]
    Operator,
}

impl Initiator {
    /// The variant's name, as in JSON.
    pub fn kind(&self) -> &'static str {
        match self {
            Initiator::Drain => "drain",
            Initiator::Return => "return",
            Initiator::Balancer { .. } => "balancer",
            Initiator::Eviction { .. } => "eviction",
            Initiator::Operator => "operator",
        }
    }

    /// Why migd moved the job, if no command asked for it.
    pub fn reason(&self) -> Option<&str> {
        match self {
            Initiator::Balancer { reason, .. } | Initiator::Eviction { reason } => Some(reason),
            _ => None,
        }
    }
}

/// How a migration ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RecordedOutcome {
    /// It has not ended yet.
    InProgress,
    /// The job runs on the target.
    Moved,
    /// It was refused before the pause.
    Refused,
    /// It was cancelled or rolled back, and the job runs on the source.
    Aborted,
    /// A node, a shim or the store did not respond.
    Failed,
    /// No daemon saw it end, and the job's state doesn't show how it did.
    #[default]
    #[serde(other)]
    Unknown,
}

impl RecordedOutcome {
    /// The variant's name, as in JSON.
    pub fn name(self) -> &'static str {
        match self {
            RecordedOutcome::InProgress => "in_progress",
            RecordedOutcome::Moved => "moved",
            RecordedOutcome::Refused => "refused",
            RecordedOutcome::Aborted => "aborted",
            RecordedOutcome::Failed => "failed",
            RecordedOutcome::Unknown => "unknown",
        }
    }
}

impl fmt::Display for RecordedOutcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.name().replace('_', " "))
    }
}

/// One migration in the history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MigrationRecord {
    /// Identifies the migration.
    pub id: String,
    /// The job's name.
    pub job: String,
    /// The job's full ID.
    pub job_id: String,
    /// The node that ran the job.
    pub source: String,
    /// The node that was to run it.
    pub target: String,
    /// The job's epoch at the start.
    pub epoch: u64,
    /// The start by the source's clock, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// The duration; `None` unless the source's daemon saw the end.
    pub duration_us: Option<u64>,
    /// The downtime; `None` unless the source's daemon saw the job move.
    pub downtime_us: Option<u64>,
    /// The bytes of memory and files that were sent; `None` as for the downtime.
    pub bytes: Option<u64>,
    /// How it ended.
    pub outcome: RecordedOutcome,
    /// The [code](crate::Obstacle::code) of its first obstacle.
    pub code: Option<String>,
    /// Why the job did not move.
    pub cause: Option<String>,
    /// Who or what started it.
    pub initiator: Initiator,
    /// The user whose command started it.
    pub user: Option<String>,
}

/// Selects records of the history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HistoryQuery {
    /// A job's name, ID or ID prefix.
    pub job: Option<String>,
    /// The earliest start, in milliseconds since the Unix epoch.
    pub since_ms: Option<u64>,
    /// How many of the latest records to return.
    pub last: Option<usize>,
}

/// Response to [`crate::request::History`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MigrationHistory {
    /// The records, the oldest first.
    pub migrations: Vec<MigrationRecord>,
    /// Why the list may be incomplete.
    pub warnings: Vec<String>,
}
