//! The rules for a stop or a removal that no job directory records.
//!
//! A restored store is corrected from the nodes' disks. That fails for a command that never reached the job's node.
//! Suppose that node A is down, and an operator on node B stops its lost job `db`. The store is then restored from a
//! backup that is older than the stop, and A returns. Its disk and the store both say that `db` should run, so A would
//! start it.
//!
//! So B keeps a *receipt* on its own disk: the manifest that it has written. Before B registers in a restored store, it
//! writes the stop again, and A doesn't start a job that may have missed such a command until all nodes have registered.
//!
//! A receipt must not undo what happened after it. An operator who starts the job again begins a new epoch, so a receipt
//! yields to any later epoch, and to a run that is recorded after it.

use crate::state::{Intent, Version};
use crate::store_view::{Custody, ManifestView, StoreView};

/// The manifest that a stop or a removal has written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    /// The job's last version.
    pub version: Version,
    /// Whether the job was removed or replaced, and not just stopped.
    pub is_removed: bool,
    /// Whether the job had automatic failover. Any other may have outlived the loss of its node.
    pub fails_over: bool,
}

/// How a receipt corrects a restored store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Correction {
    /// The manifest gets [`Intent::Stop`] and this [count of starts](Version::starts). The job's node releases the claim.
    Stop(u64),
    /// The receipt replaces the records of an earlier epoch, as [`Custody::Missing`]: the job may be gone by now.
    Replace,
    /// The receipt replaces all records, as a tombstone.
    Bury,
}

impl Receipt {
    /// Compares the receipt with the records as the job's node sees them. `has_run_since` is whether that node has
    /// recorded a later run, which is possible if the receipt's node was forgotten meanwhile.
    pub fn correct(&self, stored: &StoreView, has_run_since: bool) -> Option<Correction> {
        let Version { epoch, starts, intent, .. } = self.version;
        let claimed = stored.ownership.map(|claim| claim.epoch());
        let manifest = stored.manifest.filter(|manifest| manifest.version.epoch >= epoch);
        let is_later = claimed.max(manifest.map(|manifest| manifest.version.epoch)) > Some(epoch);
        if has_run_since || is_later || manifest.is_some_and(|manifest| manifest.custody == Custody::Removed) {
            return None;
        }
        // A removed job that may still run needs its addresses, so it is only stopped.
        let may_run = claimed == Some(epoch) && !self.fails_over && intent != Intent::Remove;
        if self.is_removed && !may_run {
            return Some(Correction::Bury);
        }
        // The starts of an earlier epoch prove nothing, because a restore from a checkpoint resets their count.
        match manifest {
            // A start after the stop would have begun a new epoch.
            Some(ManifestView { version, .. }) if (version.epoch, version.intent) == (epoch, Intent::Run) => {
                Some(Correction::Stop(starts.max(version.starts)))
            }
            Some(manifest) if (manifest.version.starts, manifest.version.intent) >= (starts, intent) => None,
            _ if manifest.is_some() || claimed == Some(epoch) => Some(Correction::Stop(starts)),
            _ => Some(Correction::Replace),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store_view::Ownership;

    #[test]
    fn a_removed_job_that_may_still_run_is_stopped_once() {
        let version = |intent| Version { epoch: 2, starts: 1, intent, ..Version::default() };
        let receipt = Receipt { version: version(Intent::Run), is_removed: true, fails_over: false };
        for (intent, expected) in [(Intent::Run, Some(Correction::Stop(1))), (Intent::Stop, None)] {
            let manifest = Some(ManifestView { is_own: true, version: version(intent), custody: Custody::Held });
            let stored = StoreView { manifest, ownership: Some(Ownership::Own(2)), ..StoreView::default() };
            assert_eq!(receipt.correct(&stored, false), expected, "{intent:?}");
        }
    }

    #[test]
    fn a_stop_overrides_an_earlier_epoch_with_more_starts() {
        let version = |epoch, starts, intent| Version { epoch, starts, intent, ..Version::default() };
        let receipt = Receipt { version: version(9, 1, Intent::Stop), is_removed: false, fails_over: true };
        let manifest =
            Some(ManifestView { is_own: false, version: version(6, 5, Intent::Run), custody: Custody::Held });
        for (claim, expected) in
            [(Ownership::Foreign(6), Correction::Replace), (Ownership::Own(9), Correction::Stop(1))]
        {
            let stored = StoreView { manifest, ownership: Some(claim), ..StoreView::default() };
            assert_eq!(receipt.correct(&stored, false), Some(expected), "{claim:?}");
        }
    }
}
