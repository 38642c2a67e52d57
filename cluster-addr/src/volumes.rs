//! The records of volumes: which node has the current copy, and which job uses it.
//!
//! While a job uses a volume, the record changes in the same transaction as the job's owner.

use serde::{Deserialize, Serialize};

use crate::records::{JobId, encode};
use crate::store::{Expect, Revision, Transaction};

/// Prefix of the keys of volumes.
pub const VOLUMES: &str = "volume/";

/// A volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct VolumeRecord {
    /// 128 random bits as 32 hexadecimal digits.
    pub id: String,
    /// A host directory or a managed image.
    pub kind: VolumeKind,
    /// The node that has the current copy.
    pub node: String,
    /// Other nodes that were verified to see the same copy through shared storage.
    pub shared_with: Vec<String>,
    /// The last job that used it. The volume is in use as long as that job has a record.
    pub job: Option<JobId>,
    /// When it was created, in milliseconds since 1970.
    pub created_ms: u64,
    /// Whether each copy of a managed volume takes its whole size on the disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preallocated: bool,
    /// The number of inodes in each block group of a managed volume that has been resized. It depends on the original
    /// size, and all copies need the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group_inodes: Option<u32>,
    /// Orders the complete copies of a volume: the highest has the latest run. It is 0 until a stale copy becomes the
    /// current one.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub generation: u64,
    /// The earlier generations from which the current copy descends, the oldest first. Each has the time up to which the
    /// copy has its writes, in milliseconds since 1970.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ancestors: Vec<(u64, u64)>,
}

fn is_zero(number: &u64) -> bool {
    *number == 0
}

/// The kind of a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum VolumeKind {
    /// A directory at the same path on each node. Different nodes may have unrelated volumes at one path.
    Directory {
        /// Absolute, without symbolic links.
        path: String,
    },
    /// A file system image managed by migd.
    Managed {
        /// Unique in the cluster.
        name: String,
        /// The size of the file system.
        size_bytes: u64,
        /// The preferred loop device number.
        device: u32,
    },
}

/// A record as it was read, for a later compare-and-swap.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoredVolume {
    /// The record.
    pub record: VolumeRecord,
    pub(crate) revision: Revision,
}

impl VolumeRecord {
    /// A volume on `node` that no job has used yet.
    pub fn new(id: String, kind: VolumeKind, node: String, created_ms: u64) -> VolumeRecord {
        VolumeRecord {
            id,
            kind,
            node,
            shared_with: Vec::new(),
            job: None,
            created_ms,
            preallocated: false,
            group_inodes: None,
            generation: 0,
            ancestors: Vec::new(),
        }
    }

    /// Its name or path.
    pub fn name(&self) -> &str {
        match &self.kind {
            VolumeKind::Directory { path } => path,
            VolumeKind::Managed { name, .. } => name,
        }
    }

    /// The path, if it is a directory of the node.
    pub fn directory(&self) -> Option<&str> {
        match &self.kind {
            VolumeKind::Directory { path } => Some(path),
            VolumeKind::Managed { .. } => None,
        }
    }

    /// Whether a node sees the current copy.
    pub fn is_current_on(&self, node: &str) -> bool {
        self.node == node || self.shared_with.iter().any(|shared| shared == node)
    }

    /// The record after the volume has moved to `node`. It stays shared only if `node` already saw the current copy.
    #[must_use]
    pub fn moved_to(&self, node: &str) -> VolumeRecord {
        let sharing =
            self.shared_with.iter().chain([&self.node]).filter(|other| *other != node && self.is_current_on(node));
        VolumeRecord { node: node.to_owned(), shared_with: sharing.cloned().collect(), ..self.clone() }
    }

    /// Records that a managed volume has been resized. Its size never decreases.
    pub fn grow(&mut self, bytes: u64, group_inodes: u32) {
        if let VolumeKind::Managed { size_bytes, .. } = &mut self.kind {
            (*size_bytes, self.group_inodes) = (bytes.max(*size_bytes), Some(group_inodes));
        }
    }

    /// Adopts a resize that another record of the same volume shows.
    pub fn grow_like(&mut self, other: &VolumeRecord) {
        if let (VolumeKind::Managed { size_bytes, .. }, Some(group_inodes)) = (&other.kind, other.group_inodes)
            && other.id == self.id
        {
            self.grow(*size_bytes, group_inodes);
        }
    }

    /// Records whether `node` was found to see the current copy.
    pub fn set_shared(&mut self, node: &str, is_shared: bool) {
        self.shared_with.retain(|other| other != node);
        if is_shared && node != self.node {
            self.shared_with.push(node.to_owned());
        }
    }

    /// The transaction that writes this record, provided that it is still `before` (`None`: absent).
    pub fn replace(&self, before: Option<&StoredVolume>) -> Transaction {
        let expected = before.map_or(Expect::Absent, |before| Expect::Revision(before.revision));
        Transaction::default().expect(self.key(), expected).put(self.key(), encode(self))
    }

    /// Its key in the store.
    pub fn key(&self) -> String {
        match &self.kind {
            VolumeKind::Directory { .. } => format!("{VOLUMES}id/{}", self.id),
            VolumeKind::Managed { name, .. } => format!("{VOLUMES}name/{name}"),
        }
    }
}
