//! Backups of the cluster store.

use serde::{Deserialize, Serialize};

use crate::wire::base64_bytes;

/// The format version of [`Backup`] that this release writes. It also reads all earlier versions.
pub const BACKUP_FORMAT: u32 = 1;

/// A backup of the cluster store and the CA key. Response to [`crate::request::BackUp`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backup {
    /// [`BACKUP_FORMAT`].
    pub format: u32,
    /// The migd release that created the backup.
    pub release: String,
    /// The cluster's ID.
    pub cluster: String,
    /// The creation time in milliseconds since the Unix epoch.
    pub made_ms: u64,
    /// Whether the latest changes may be missing, because the store had no quorum.
    pub is_outdated: bool,
    /// The cluster's CA key, if the node has it.
    pub authority: Option<String>,
    /// The store's records.
    pub records: Vec<BackupRecord>,
    /// The CRC-32 of the other fields. Releases before 0.6 wrote none.
    #[serde(default)]
    pub checksum: Option<u32>,
}

impl Backup {
    /// Sets the checksum to that of the current content.
    #[must_use]
    pub fn sealed(self) -> Backup {
        Backup { checksum: Some(self.crc()), ..self }
    }

    /// Whether its content has changed since it was sealed.
    pub fn is_damaged(&self) -> bool {
        self.checksum.is_some_and(|checksum| checksum != self.crc())
    }

    /// Covers the values instead of the file's bytes, so that a reformatted file stays valid.
    fn crc(&self) -> u32 {
        let Backup { format, release, cluster, made_ms, is_outdated, authority, records, checksum: _ } = self;
        let mut crc = crc32fast::Hasher::new();
        let mut add = |field: &[u8]| {
            crc.update(&(field.len() as u64).to_le_bytes());
            crc.update(field);
        };
        add(&format.to_le_bytes());
        add(release.as_bytes());
        add(cluster.as_bytes());
        add(&made_ms.to_le_bytes());
        add(&[u8::from(*is_outdated)]);
        add(authority.as_deref().unwrap_or_default().as_bytes());
        for BackupRecord { key, value } in records {
            add(key.as_bytes());
            add(value);
        }
        crc.finalize()
    }
}

/// A record of the cluster store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupRecord {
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
