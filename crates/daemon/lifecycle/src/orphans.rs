//! The rules for a job that the store lists on a node that doesn't have it.

use crate::state::Intent;
use crate::stored::{Claim, Custody, Stored};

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
    pub fn of(stored: &Stored, is_from_backup: bool) -> Option<Orphan> {
        match (stored.claim, stored.entry) {
            (Some(Claim::Own(epoch)), Some(entry)) if entry.version.epoch > epoch && !entry.is_own => {
                return Some(Orphan::Outdated);
            }
            (Some(Claim::Own(_)), _) => {}
            (Some(claim), Some(entry)) if claim.epoch() >= entry.version.epoch => return None,
            (_, Some(entry)) if entry.is_own && entry.custody == Custody::Held => {}
            _ => return None,
        }
        Some(match stored.entry {
            Some(entry) if entry.version.intent == Intent::Remove => Orphan::Removed,
            _ if is_from_backup => Orphan::Missing,
            _ => Orphan::Lost,
        })
    }
}
