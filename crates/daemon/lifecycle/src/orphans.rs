//! The rules for a job that the store lists on a node that doesn't have it.
//!
//! The same records can mean two things. If the store is up to date, the node's disk has lost the job, and another node
//! may replace it. If the store is from a backup, the job may have migrated since and still run elsewhere, so that a
//! replacement would run it twice. The job is then only *missing*, until all nodes have registered.

use crate::state::Intent;
use crate::store_view::{Custody, Ownership, StoreView};

/// The reason why a node lacks a job. In each case the node releases the claim, if it has it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Orphan {
    /// The node's disk has lost the job, or never got it: see [`Custody::Lost`].
    Lost,
    /// See [`Custody::Missing`].
    Missing,
    /// A removal was interrupted, and only the manifest is left to delete.
    Removed,
    /// Only the claim is out of date. The manifest stays as it is.
    Outdated,
}

impl Orphan {
    /// Judges a job that this node doesn't have. `is_from_backup` is whether the records may be older than this node's
    /// disk. Returns `None` if they need no change.
    pub fn of(stored: &StoreView, is_from_backup: bool) -> Option<Orphan> {
        match (stored.ownership, stored.manifest) {
            (Some(Ownership::Own(epoch)), Some(manifest)) if manifest.version.epoch > epoch && !manifest.is_own => {
                return Some(Orphan::Outdated);
            }
            (Some(Ownership::Own(_)), _) => {}
            (Some(claim), Some(manifest)) if claim.epoch() >= manifest.version.epoch => return None,
            (_, Some(manifest)) if manifest.is_own && manifest.custody == Custody::Held => {}
            _ => return None,
        }
        Some(match stored.manifest {
            Some(manifest) if manifest.version.intent == Intent::Remove => Orphan::Removed,
            _ if is_from_backup => Orphan::Missing,
            _ => Orphan::Lost,
        })
    }
}
