//! Changes to the volume's copies that come from no job and no transfer.

use lifecycle::copies::{Mark, Writing};

use super::job::{JobId, NodeId, Phase};
use super::volume::VolumeRecord;
use super::world::{Defect, World};

impl World {
    pub fn act_as_outsider(&mut self, node: NodeId) {
        match self.volume().writers[node].take() {
            Some(writer) => self.finish_writing(node, writer),
            None if self.chance(15) => self.delete_from_copy(node),
            None => self.volume().writers[node] = self.begin_writing(node),
        }
    }

    /// `Storage::end_writers`. The command fails, and has changed nothing.
    pub fn end_writer(&mut self, node: NodeId) {
        if self.defect != Some(Defect::UninterruptedWriter) {
            self.volume().writers[node] = None;
        }
    }

    /// `storage::archives::job_files`, for the job that runs on a node, or else for the one that has had the volume last.
    fn begin_writing(&mut self, node: NodeId) -> Option<(JobId, Option<VolumeRecord>)> {
        (self.is_online(node) && self.volume().locks[node].is_none()).then_some(())?;
        let copy = self.examine(node, None)?;
        if let Some(job) = self.jobs().find(|job| self.is_served(*job, node)) {
            return copy.write(&self.record_for((job, node)).seen_from(node)).ok().map(|_| (job, None));
        }
        let stored = self.store.volume.clone().filter(|it| self.store.is_complete() && !self.is_claimed(it))?;
        let job = stored.job.filter(|job| self[(*job, node)].directory.is_some() && !copy.is_in_use)?;
        if copy.write(&stored.seen_from(node)).ok()? == Writing::AfterFence {
            self.write_volume(node, (Some(stored.clone()), stored)).ok()?;
            self.set_leaving(node, false);
        }
        trace!(self, "node {node} begins a copy into the idle job {job}");
        Some((job, self.store.volume.clone()))
    }

    /// The files take their places a moment after the last check, which a transfer may use.
    fn finish_writing(&mut self, node: NodeId, (job, record): (JobId, Option<VolumeRecord>)) {
        let is_unchanged = match record {
            None => self[(job, node)].shim.is_some_and(|it| !it.is_cut_off && !matches!(it.phase, Phase::Receiving)),
            record => self.is_online(node) && self.store.is_complete() && self.store.volume == record,
        };
        if is_unchanged {
            self.acknowledge_write(node);
        }
    }

    fn is_served(&self, job: JobId, node: NodeId) -> bool {
        self[(job, node)].shim.is_some_and(|it| it.phase == Phase::Running && !it.is_cut_off)
    }

    /// Another program deletes all files of a stale copy.
    fn delete_from_copy(&mut self, node: NodeId) {
        let is_sealed = self.defect != Some(Defect::UnsealedCopies);
        // Between its claim and its mark, a start has made the copy the current one.
        let is_taken = self.store.volume.as_ref().is_none_or(|it| it.node == node)
            || self.jobs().any(|job| self[(job, node)].driver.is_some());
        let disk = self.volume().copies[node].as_mut().filter(|it| matches!(it.copy.mark, Mark::Stale(_)) && !is_taken);
        let Some(disk) = disk else { return };
        (disk.writes, disk.copy.is_altered) = (0, is_sealed);
        trace!(self, "the copy on node {node} loses its files");
    }
}
