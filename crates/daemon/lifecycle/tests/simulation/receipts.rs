//! The daemon's `jobs::receipts`.

use lifecycle::{Correction, Intent, Receipt};

use super::effects::Result;
use super::store::{Manifest, Records, Status};
use super::world::{Defect, Place, World};

impl World {
    /// Saves the manifest that a node has just written.
    pub fn keep_receipt(&mut self, place @ (job, node): Place) {
        if !self.nodes[node].is_disk_full {
            self[place].receipt = self.store.jobs[job].manifest.map(|it| Manifest { updated_ms: self.now_ms, ..it });
        }
    }

    pub fn apply_receipt(&mut self, place @ (job, node): Place) -> Result {
        let is_due =
            self.store.awaits(node) && !matches!(self.defect, Some(Defect::IgnoredReceipts | Defect::NoGenerations));
        let (records, Some(kept)) = (self.store.jobs[job], self[place].receipt.filter(|_| is_due)) else {
            return Ok(());
        };
        let (version, is_removed) = (kept.version, kept.status == Status::Removed);
        let has_run_since =
            records.manifest.is_some_and(|it| self[(job, it.node)].shim.is_some() && it.updated_ms > kept.updated_ms);
        let receipt = Receipt { version, is_removed, fails_over: kept.definition.fails_over };
        let Some(correction) = receipt.correct(&records.seen_from(kept.node), has_run_since) else { return Ok(()) };
        trace!(self, "{place:?} has a receipt: {correction:?}");
        let only = |manifest| Records { manifest: Some(manifest), ..Records::default() };
        let later = records.later_manifest();
        let after = match correction {
            Correction::Stop(starts) => {
                let status = records.manifest.map_or(Status::Claimed, |it| it.status);
                let later = later.map(|it| Manifest { updated_ms: self.now_ms, ..it });
                let mut manifest = later.or(records.marked(status, self.now_ms).manifest);
                manifest.iter_mut().for_each(|it| (it.version.starts, it.version.intent) = (starts, Intent::Stop));
                Records { manifest, restarts: false, ..records }
            }
            Correction::Replace => only(Manifest { status: Status::Missing, ..kept }),
            Correction::Bury => only(kept),
        };
        let written = self.rewrite(place, after);
        self.has_stray_write |= written.is_err() && self.delayed.iter().any(|(_, it)| it.job == job);
        let owners = records.owner().map(|it| it.node).into_iter().chain(later.map(|it| it.node));
        owners.filter(|owner| *owner != node).for_each(|owner| self.request_sweep(owner));
        written
    }
}
