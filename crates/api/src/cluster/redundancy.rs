//! The single points of failure of a cluster, and the takeover of its store.

use serde::{Deserialize, Serialize};

/// Something that the cluster loses, or can't work without, when one node fails.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SinglePoint {
    /// `store`, `ca_key` or `volume`.
    pub kind: String,
    /// The condition, as a sentence without a full stop.
    pub what: String,
    /// How to remove it, or to recover from the failure.
    pub remedy: String,
    /// For the embedded store: the node that keeps its backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_node: Option<String>,
    /// How long ago that backup was known to be current, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_age_ms: Option<u64>,
}

impl SinglePoint {
    /// One without a backup.
    pub fn new(kind: &str, what: String, remedy: String) -> Self {
        Self { kind: kind.to_owned(), what, remedy, backup_node: None, backup_age_ms: None }
    }
}

/// Response to [`crate::request::TakeOverStore`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreTakeover {
    /// The node that serves the store now.
    pub node: String,
    /// The node that served it before.
    pub former: String,
    /// How long ago the restored backup was known to be current, in milliseconds.
    pub backup_age_ms: u64,
}
