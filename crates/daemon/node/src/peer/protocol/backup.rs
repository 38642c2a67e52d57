//! The automatic backup of the embedded store.

use api::Backup;
use serde::{Deserialize, Serialize};

/// Orders the states of a cluster's store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct StoreVersion {
    /// The time of the latest restore; 0 if there was none.
    pub restored_ms: u64,
    pub revision: u64,
}

/// A node's periodic request to the node that serves the store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupQuery {
    /// The requesting node.
    pub from: String,
    /// Whether its configuration lets it keep the backup.
    pub is_willing: bool,
    /// The version of the backup that it has, and how long ago that was current, in milliseconds.
    pub held: Option<(StoreVersion, u64)>,
    /// Why it has failed to save the last one.
    pub problem: Option<String>,
}

/// The response to a [`BackupQuery`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct BackupResponse {
    /// The name of the node that serves the store.
    pub server: String,
    /// Whether its configuration forbids backups.
    pub is_disabled: bool,
    /// The node that is to keep the backup.
    pub keeper: Option<String>,
    /// How long ago the keeper's backup was current, if it has one.
    pub age_ms: Option<u64>,
    /// The keeper's [`BackupQuery::problem`].
    pub problem: Option<String>,
    /// For the keeper, unless it has this version.
    pub update: Option<(StoreVersion, Backup)>,
}

/// A node's view of the store, for a node that is about to take it over.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreProbe {
    /// The name of the node.
    pub node: String,
    /// Whether it has just read from the store.
    pub responds: bool,
    /// Whether it keeps a backup.
    pub has_backup: bool,
}
