//! The daemon's responses that belong to no other module.

use crate::JobId;
use serde::{Deserialize, Serialize};

/// Response to [`crate::request::MigrateStore`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreMigrationReport {
    /// The store's new location.
    pub to: String,
    /// Number of records copied.
    pub records: usize,
    /// How long writes were suspended, in milliseconds.
    pub held_ms: u64,
}

/// Response to [`crate::request::Ask`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobResponse {
    /// The job's name, for use in messages.
    pub job: String,
    /// The node where it is.
    pub node: String,
    /// The shim's response.
    pub answer: serde_json::Value,
}

/// Response to [`crate::request::Owner`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobOwner {
    /// The node that owns the job.
    pub node: String,
    /// The epoch of that ownership.
    pub epoch: u64,
}

/// Response to [`crate::request::ResolveMove`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedMove {
    pub id: JobId,
    pub name: String,
    /// The node where it runs.
    pub node: String,
}

/// Response to [`crate::request::Transfer`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferReply {
    /// The transfer was applied, now or by an earlier attempt.
    Won {
        /// The epoch now.
        epoch: u64,
    },
    /// The transfer was not applied and never will be.
    Lost {
        /// The current owner; `None` if the job no longer exists in the store.
        owner: Option<String>,
        /// The current epoch; 0 if the job no longer exists.
        epoch: u64,
    },
    /// This attempt certainly changed nothing, because the store is unreachable or full. Another attempt may still be
    /// applied.
    NotMade { reason: String },
    /// The transfer may or may not have been applied. Keep the job paused, and retry.
    Unknown { reason: String },
}
