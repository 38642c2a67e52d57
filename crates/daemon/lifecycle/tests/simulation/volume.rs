//! The volume that all jobs of a history mount: its copies with their content, and the promises about them.

use lifecycle::copies::{Lineage, Mark, Origin, Record, Relation, VolumeCopy};

use super::job::{JobId, NodeId, Phase, Shim};
use super::promises::Violation;
use super::store::NODES;
use super::world::{Defect, World};

/// A set of writes, one bit for each.
pub type Writes = u128;

#[derive(Debug, Clone, Default)]
pub struct Volume {
    pub copies: [Option<Disk>; NODES],
    /// The content of the copies that each node has set aside.
    pub kept: [Vec<(Writes, Origin)>; NODES],
    /// The ID of the transfer that has locked each node's copy.
    pub locks: [Option<u64>; NODES],
    /// The job and the node of the open standby link to each node.
    pub links: [Option<(JobId, NodeId)>; NODES],
    pub has_outsiders: bool,
    /// The job and the volume's record that the `migd cp` on each node has begun with. A job that runs needs no record.
    pub writers: [Option<(JobId, Option<VolumeRecord>)>; NODES],
    /// When each node last sent its copy.
    pub last_round_ms: [u64; NODES],
    /// When the last job got its claim, until it is launched.
    pub claimed_ms: Option<u64>,
    /// Whether a refresh needs more room than the volume has.
    pub is_full: bool,
    /// The time of each acknowledged write.
    times_ms: Vec<u64>,
    /// The writes that the next job must find: all but those within a reported age.
    promised: Writes,
    pub has_forgotten_node: bool,
    /// Whether a job has started on a copy whose last transfer had no known outcome.
    pub has_used_leftover: bool,
}

/// One node's copy.
#[derive(Debug, Clone, Default)]
pub struct Disk {
    pub copy: VolumeCopy,
    pub writes: Writes,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VolumeRecord {
    pub node: NodeId,
    pub job: Option<JobId>,
    pub lineage: Lineage,
    /// A compare-and-swap fails even after a write that has changed nothing else.
    pub revision: usize,
}

impl VolumeRecord {
    pub fn seen_from(&self, node: NodeId) -> Record {
        Record { is_here: self.node == node, lineage: self.lineage.clone() }
    }
}

impl Disk {
    fn content(&self) -> Writes {
        if self.copy.mark == Mark::Partial { 0 } else { self.writes }
    }
}

impl World {
    /// Creates the volume on the first node. The first backup may be older.
    pub fn create_volume(&mut self) {
        let copy = VolumeCopy { mark: Mark::Complete(0), lineage: Some(Lineage::default()), ..VolumeCopy::default() };
        self.volume = Some(Volume { copies: [Some(Disk { copy, writes: 0 }), None, None], ..Volume::default() });
        self.store.volume = Some(VolumeRecord { node: 0, job: None, lineage: Lineage::default(), revision: 0 });
        self.backup.volume = self.chance(50).then(|| self.store.volume.clone()).flatten();
    }

    pub fn volume(&mut self) -> &mut Volume {
        self.volume.as_mut().expect("the history has a volume")
    }

    /// A node's copy as its daemon reads it. The job `own` doesn't count as a user.
    pub fn examine(&self, node: NodeId, own: Option<JobId>) -> Option<VolumeCopy> {
        let mut copy = self.volume.as_ref()?.copies[node].as_ref()?.copy.clone();
        copy.is_in_use = self.jobs().any(|job| Some(job) != own && self[(job, node)].shim.is_some());
        Some(copy)
    }

    /// The node with the newest copy to which a job on node `owner` could fail over.
    pub fn newest_copy(&self, owner: NodeId) -> Option<NodeId> {
        let record = self.store.volume.as_ref()?;
        let usable = |node| {
            let (copy, record) = (self.examine(node, None)?, record.seen_from(node));
            Some((copy.complete_until_ms(&record).filter(|_| copy.relation(&record) == Relation::Stale)?, node))
        };
        (0..NODES).filter(|node| *node != owner).filter_map(usable).max().map(|(_, node)| node)
    }

    /// Lets each job that runs acknowledge a write.
    pub fn write_to_volume(&mut self) {
        for place @ (_, node) in self.places() {
            if self[place].shim.is_some_and(|it| it.runs() && !it.is_cut_off) {
                self.acknowledge_write(node);
            }
        }
    }

    /// Adds a write to a node's copy, which every later job must find.
    pub fn acknowledge_write(&mut self, node: NodeId) {
        let now_ms = self.now_ms;
        let Some(volume) = self.volume.as_mut().filter(|it| it.times_ms.len() < Writes::BITS as usize) else { return };
        let (bit, Some(disk)) = (1 << volume.times_ms.len(), &mut volume.copies[node]) else { return };
        (disk.writes, disk.copy.is_modified) = (disk.writes | bit, true);
        volume.promised |= bit;
        volume.times_ms.push(now_ms);
        trace!(self, "node {node} writes {bit:#x}");
        self.now_ms += 1;
    }

    /// An operator has been told that the writes from this time on are lost.
    pub fn report_age(&mut self, since_ms: u64) {
        let volume = self.volume();
        let count = volume.times_ms.iter().take_while(|at_ms| **at_ms < since_ms).count();
        volume.promised &=
            Writes::MAX.checked_shl(count.try_into().expect("it is small")).map_or(Writes::MAX, |it| !it);
    }

    /// An operator has asked for other data.
    pub fn promise_only(&mut self, writes: Writes) {
        self.volume().promised &= writes;
    }

    /// Overwrites or deletes a copy, as migd does without a request that names diverged copies.
    pub fn replace_copy(&mut self, node: NodeId, new: Option<Disk>) {
        trace!(self, "the copy on node {node} becomes {new:?}");
        let owner = self.protected_node();
        let was_protected = owner.and_then(|owner| self.newest_copy(owner)).is_some();
        let before = self.surviving_writes();
        // Only the store and the transfer's target knew that it had committed.
        let is_unknowable = self.is_volume_void() && self.volume().has_used_leftover;
        self.volume().copies[node] = new;
        self.require_of_volume(before & !self.surviving_writes() == 0 || is_unknowable, Violation::WriteDestroyed);
        let is_protected = owner.is_some_and(|owner| self.newest_copy(owner).is_some());
        self.require_of_volume(is_protected || !was_protected, Violation::StandbySpoiled);
    }

    /// Checks a job that begins to run on a node.
    pub fn check_volume(&mut self, node: NodeId) {
        let Some(volume) = self.volume.as_ref().filter(|_| !self.is_volume_void()) else { return };
        let is_whole = volume.copies[node].as_ref().is_some_and(|disk| volume.promised & !disk.content() == 0);
        let is_writer = |shim: &Shim| !shim.is_cut_off && (shim.runs() || matches!(shim.phase, Phase::Starting(..)));
        let writers = self.slots.iter().flatten().flat_map(|slot| slot.shim).filter(is_writer).count();
        self.require_of_volume(writers <= 1, Violation::SecondWriter);
        self.require_of_volume(is_whole, Violation::WriteMissing);
    }

    /// After the failures have ended, the next refresh must protect a job that has a standby.
    pub fn check_protection(&mut self) {
        let Some(owner) = self.protected_node() else { return };
        let job = self.store.volume.as_ref().and_then(|record| record.job).expect("a job is protected");
        let has_target = (0..NODES).any(|node| node != owner && self.is_online(node));
        if self[(job, owner)].shim.is_some_and(|it| it.phase == Phase::Running) && self.is_online(owner) && has_target {
            (self.volume().is_full, self.volume().links) = Default::default();
            self.refresh((job, owner));
            self.require_of_volume(self.is_volume_void() || self.newest_copy(owner).is_some(), Violation::Unprotected);
        }
    }

    /// The node of the volume's job, if that has a standby and the store is right about both.
    fn protected_node(&self) -> Option<NodeId> {
        let record = self.store.volume.as_ref().filter(|_| self.store.is_complete())?;
        let records = self.store.jobs[record.job?];
        let is_current =
            self.examine(record.node, None).is_some_and(|it| it.is_current(&record.seen_from(record.node)));
        (records.owner().is_some() && records.manifest?.definition.fails_over && is_current).then_some(record.node)
    }

    /// If both a node and the store were lost, a job may start on the backup's state. Later copies are still kept.
    fn is_volume_void(&self) -> bool {
        self.volume.as_ref().is_some_and(|volume| volume.has_forgotten_node) && self.store.restore > 0
    }

    fn surviving_writes(&self) -> Writes {
        let volume = self.volume.as_ref().expect("the history has a volume");
        let copies = volume.copies.iter().flatten().map(Disk::content);
        copies.chain(volume.kept.iter().flatten().map(|(writes, _)| *writes)).fold(0, |all, writes| all | writes)
    }

    fn require_of_volume(&mut self, holds: bool, violation: Violation) {
        if !holds {
            self.violate(violation, None);
        }
    }

    /// The lineage after a start on a stale copy.
    pub fn forked(&self, lineage: Lineage) -> Lineage {
        if self.defect == Some(Defect::NoGenerations) { Lineage::default() } else { lineage }
    }
}
