//! Deletions of copies of volumes, and transfers of binds.

use api::{CopyStatus, CopyView};
use cluster_addr::VolumeRecord;
use serde::{Deserialize, Serialize};

/// Which copies to delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Deletion {
    /// Stale and partial ones.
    Stale,
    /// Every image but the current one, and stale or partial directories.
    Diverged,
    /// The volume was removed: every image, and stale or partial directories. The current directory only loses its
    /// marks.
    Removed,
}

impl Deletion {
    /// The rule of a removal, and of nodes that don't check a deletion themselves.
    pub fn selects(self, volume: &VolumeRecord, copy: &CopyView) -> bool {
        match (self, volume.directory()) {
            (Deletion::Removed, None) => true,
            _ if volume.is_current_on(&copy.node) => false,
            (Deletion::Diverged, None) => true,
            _ => matches!(copy.state, CopyStatus::Stale | CopyStatus::Partial),
        }
    }
}

/// The options of a deletion.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    pub is_dry_run: bool,
    /// Whether it includes the directories that migd didn't create.
    pub empties_any_directory: bool,
}

/// The effect of a deletion on one node's copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Verdict {
    /// The node has no copy that the deletion selects.
    Kept,
    Deleted(CopyView),
    /// It is in a directory that migd isn't known to have created.
    Protected(CopyView),
}

/// A copy that a node has set aside.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptCopy {
    /// The ID of the volume that it was a copy of.
    pub volume: String,
    /// The same for all copies that were set aside together.
    pub run: String,
    /// Its name or path.
    pub name: String,
}

/// The response to a request for a copy of a bind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SentBind {
    /// See [`api::Bind::resolved`].
    pub resolved: String,
    pub outcome: BindOutcome,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BindOutcome {
    Copied,
    /// The requesting node's copy has the same fingerprint.
    Unchanged,
    /// That node has the origin on shared storage.
    Shared,
}

/// The response to a request for the changes of a bind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BindChanges {
    pub state: OriginState,
    /// The relative paths to remove from the copy; `None` if nothing was sent.
    pub removed: Option<Vec<api::FilePath>>,
}

/// The state of a bind's origin at one time. Only its node interprets it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OriginState {
    /// A hash of its entries' statuses; `None` if one has changed too recently to be sure of.
    pub fingerprint: Option<u64>,
    /// Its device and inode number.
    pub top: (u64, u64),
    /// All later changes have at least this `ctime`.
    pub since_ms: u64,
}
