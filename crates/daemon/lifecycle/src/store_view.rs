//! A job's records in the cluster store, as one node sees them.

use crate::state::Version;

/// The store's knowledge of one job.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StoreView {
    /// The job's manifest, which lasts until the job is removed. It lags behind the ownership record after a migration.
    pub manifest: Option<ManifestView>,
    /// The job's ownership record, which holds its name, addresses and volumes while it runs or waits to be restarted.
    pub ownership: Option<Ownership>,
    /// Identifies the store's latest restore from a backup; 0 if there was none.
    pub restore: u64,
    /// Whether every node has registered its jobs since that restore.
    pub is_complete: bool,
}

impl StoreView {
    /// Whether another node holds the job under this epoch too, as is possible if the store was restored while one of the
    /// two was forgotten. Nodes watch only the claims, so the node that replaces its manifest must tell it.
    pub fn has_twin(&self, epoch: u64) -> bool {
        self.manifest.is_some_and(|manifest| {
            !manifest.is_own && manifest.custody == Custody::Held && manifest.version.epoch == epoch
        })
    }
}

/// The part of a manifest that decisions depend on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ManifestView {
    /// Whether it names this node.
    pub is_own: bool,
    /// The version that the node has published.
    pub version: Version,
    /// Whether the node still has the job.
    pub custody: Custody,
}

/// Whether the node that a manifest names still has the job.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Custody {
    /// It has.
    Held,
    /// The node or its disk is gone. A new job may replace this one.
    Lost,
    /// The manifest is from a backup, and the job has left the node since. Another node may still register it.
    Missing,
    /// The job was removed or replaced. The manifest is a tombstone, for nodes that don't know that yet.
    Removed,
}

/// The owner that a job's ownership record names, with its epoch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ownership {
    /// This node.
    Own(u64),
    /// Another node.
    Foreign(u64),
    /// A checkpoint file.
    InFile(u64),
}

impl Ownership {
    pub(crate) fn epoch(self) -> u64 {
        let (Ownership::Own(epoch) | Ownership::Foreign(epoch) | Ownership::InFile(epoch)) = self;
        epoch
    }
}
