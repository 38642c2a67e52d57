//! A copy of a cluster's directory.

use serde::{Deserialize, Serialize};

use crate::base64_bytes;

/// The format of [`Backup`] that this release writes; it reads all up to this one.
pub const BACKUP_FORMAT: u32 = 1;

/// A copy of a cluster's directory, and of what lets machines in. Answer to [`super::DaemonRequest::Backup`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// [`BACKUP_FORMAT`].
    pub format: u32,
    /// The release that made it.
    pub release: String,
    /// The cluster's id.
    pub cluster: String,
    /// When it was made, milliseconds since the Unix epoch.
    pub made_ms: u64,
    /// Whether the newest changes may be missing, because most nodes with the directory didn't answer.
    pub is_outdated: bool,
    /// The key of the cluster's authority, if the node has it.
    pub authority: Option<String>,
    /// The directory's records.
    pub records: Vec<BackupRecord>,
}

/// A record of the directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRecord {
    /// Its key.
    pub key: String,
    /// Its value.
    #[serde(with = "base64_bytes")]
    pub value: Vec<u8>,
}

impl std::fmt::Debug for Backup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Backup { cluster, made_ms, records, .. } = self;
        let mut text = f.debug_struct("Backup");
        text.field("cluster", cluster)
            .field("made_ms", made_ms)
            .field("records", &records.len())
            .finish_non_exhaustive()
    }
}
