//! The promises that acknowledged commands make, and their checks.
//!
//! A promise ends only with a later command, or in one of the `excuse_` functions.

use lifecycle::{Durability, Intent};

use super::commands::Verb;
use super::job::{Definition, Edit, JobId, NodeId, Policy, Shim};
use super::store::{JOBS_MAX, NODES};
use super::world::{Place, Slot, World};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Violation {
    /// A job runs twice, or beside its replacement.
    SecondInstance,
    OldDefinition,
    StoppedJobRuns,
    RemovedJobReturns,
    StartedJobIsDown,
    /// No node has a job that was never removed.
    JobVanished,
    VolumeDeleted,
    /// Two jobs write to the volume.
    SecondWriter,
    /// A job starts without an acknowledged write that is older than any reported age.
    WriteMissing,
    /// The last copy with an acknowledged write is overwritten or deleted.
    WriteDestroyed,
    /// A job that has a standby loses its last usable copy, or doesn't get one.
    StandbySpoiled,
    Unprotected,
    NoReply,
    BusyLoop,
    /// The nodes keep working although nothing fails any more.
    NoRest,
    /// At rest, the store, the disks and the processes differ.
    Disagreement,
    /// At rest, a job can't be stopped and removed.
    Stuck,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Wanted {
    Up,
    Down,
    Gone,
}

/// The promises about one job.
#[derive(Debug, Clone, Copy)]
pub struct Promises {
    /// The first definition, with the edits that were acknowledged.
    pub definition: Definition,
    /// The edits that were acknowledged as being in the store.
    recorded_edits: u64,
    edit_count: u32,
    wanted: Option<Wanted>,
    /// Counts the commands that change `wanted`.
    turn: u32,
    has_started: bool,
    may_be_removed: bool,
    /// The nodes that were forgotten, or lost its lease, while they had the job.
    lost_on: [bool; NODES],
    /// The node that keeps a receipt for the last stop or removal.
    receipt_on: Option<NodeId>,
    /// Whether both the job's node and the store were lost.
    is_void: bool,
}

impl Promises {
    pub fn next_edit(&mut self) -> u64 {
        self.edit_count += 1;
        1 << (self.edit_count - 1)
    }

    /// A job is not restarted if another one has taken its name while the store lacked its claim.
    pub fn excuse_for_namesake(&mut self) {
        self.definition.policy = Policy::No;
    }

    /// A job whose run has ended in transit stays down after a restore, because the other node may have stopped it.
    pub fn excuse_for_transit(&mut self) {
        self.wanted.take_if(|wanted| *wanted == Wanted::Up);
    }

    fn must_exist(&self) -> bool {
        self.has_started && !self.may_be_removed
    }
}

fn wanted_by(verb: Verb) -> Option<Wanted> {
    match verb {
        Verb::Start | Verb::Restart | Verb::Resume => Some(Wanted::Up),
        Verb::Stop | Verb::Kill | Verb::StopElsewhere => Some(Wanted::Down),
        _ => None,
    }
}

impl World {
    pub fn note_creation(&mut self, mut definition: Definition) {
        let former = definition.replaces.map(|job| self.promises[job]);
        // An edit that was only on the lost node's disk is lost with it.
        definition.edits = former.map_or(0, |former| former.recorded_edits);
        self.promises.push(Promises {
            definition,
            recorded_edits: definition.edits,
            edit_count: former.map_or(0, |former| former.edit_count),
            wanted: None,
            turn: 0,
            has_started: false,
            may_be_removed: definition.is_temporary,
            lost_on: [false; NODES],
            receipt_on: None,
            is_void: former.is_some_and(|former| former.is_void),
        });
        if let Some(job) = definition.replaces {
            self.check_start(job);
        }
    }

    /// A command may take effect even if it fails. Returns [`Command::turn`](crate::simulation::commands::Command::turn).
    pub fn note_command(&mut self, job: JobId, verb: Verb) -> Option<u32> {
        let promises = &mut self.promises[job];
        match verb {
            Verb::Remove => promises.may_be_removed = true,
            Verb::Redefine(Edit { policy: Some(Policy::No | Policy::OnFailure), .. }, _) => {
                promises.definition.policy = Policy::No;
            }
            _ => {}
        }
        let wanted = wanted_by(verb)?;
        promises.wanted.take_if(|former| ![wanted, Wanted::Gone].contains(former));
        promises.receipt_on.take_if(|_| promises.wanted.is_none());
        promises.turn += 1;
        let mut open = self.slots[job].iter().flat_map(|slot| &slot.driver).flat_map(|driver| &driver.waiting);
        open.all(|(_, other)| wanted_by(other.verb).is_none_or(|other| other == wanted)).then_some(promises.turn)
    }

    pub fn note_success(&mut self, place @ (job, _): Place, verb: Verb, turn: Option<u32>) {
        let is_declared = self.delayed.iter().any(|(_, it)| it.job == job && it.after.is_lost());
        let is_lost = is_declared || self.store.jobs[job].is_lost();
        let starts = self[place].directory.map(|it| it.state.version.starts);
        let is_from_backup = self.store.jobs[job].manifest.map(|it| it.version.starts) < starts;
        let has_receipt =
            self[place].receipt.is_some() && !self.nodes[place.1].is_disk_full && self[place].driver.is_none();
        let is_noted = self.is_down_in_store(job) && !is_from_backup || is_down_on_disk(&self[place]) && !is_lost;
        let is_migrating = self[place].driver.as_ref().is_some_and(|it| it.machine.state().transit.is_some());
        let promises = &mut self.promises[job];
        promises.has_started |= verb == Verb::Start;
        match verb {
            Verb::Redefine(edit, durability) => {
                promises.definition.edits |= edit.bit;
                promises.recorded_edits |= if durability == Durability::Store { edit.bit } else { 0 };
            }
            Verb::Remove if promises.has_started => promises.wanted = Some(Wanted::Gone),
            // A job can be killed without the store, even if its disk is full or its node counts as lost.
            Verb::Kill if !is_noted => {}
            // The start of a migrating job changes nothing, and the other node may just have stopped it.
            Verb::Start if is_migrating => {}
            Verb::Resume => {}
            _ if turn == Some(promises.turn) && promises.wanted.is_none() => promises.wanted = wanted_by(verb),
            _ => {}
        }
        if has_receipt && matches!(verb, Verb::Stop | Verb::StopElsewhere | Verb::Remove) && !promises.is_void {
            promises.receipt_on = Some(place.1);
        }
    }

    pub fn excuse_for_forget(&mut self, node: NodeId) {
        for job in self.jobs() {
            if self.promises[job].receipt_on.take_if(|keeper| *keeper == node).is_some() && !self.store.is_complete() {
                self.excuse_for_double_loss(job);
            }
            let is_listed = self.store.jobs[job].owner().is_some_and(|owner| owner.node == node);
            if is_listed || self[(job, node)].directory.is_some() {
                self.excuse_for_loss((job, node));
            }
        }
    }

    pub fn excuse_for_loss(&mut self, (job, node): Place) {
        // A kill needs no store, so only the node may know of it.
        if !self.is_down_in_store(job) {
            self.promises[job].wanted.take_if(|wanted| *wanted == Wanted::Down);
        }
        self.promises[job].lost_on[node] = true;
        let records = self.store.jobs[job];
        let is_from_backup =
            records.claim.zip(records.manifest).is_some_and(|(claim, it)| claim.epoch < it.version.epoch);
        if !self.store.is_complete() || is_from_backup {
            self.excuse_for_double_loss(job);
        }
    }

    pub fn excuse_for_restore(&mut self) {
        for job in self.jobs() {
            if self.promises[job].lost_on.contains(&true) {
                self.excuse_for_double_loss(job);
            }
            let (slots, promises) = (&self.slots[job], &mut self.promises[job]);
            let is_in_transit = self.transfers.iter().any(|transfer| transfer.source.0 == job)
                || slots.iter().flat_map(|slot| slot.synced).any(|it| it.state.transit.is_some());
            let has_receipt = promises.receipt_on.is_some();
            promises.wanted.take_if(|wanted| match wanted {
                // The disk was full, so only the store knew.
                Wanted::Down => !has_receipt && !slots.iter().any(is_down_on_disk),
                Wanted::Up | Wanted::Gone => false,
            });
            // Only the tombstone knew that the directory on a former node is a leftover.
            promises.is_void |= promises.may_be_removed && is_in_transit && !has_receipt;
        }
    }

    /// A job's state is on its node and in the store. If both are lost, the backup's state returns, and the node doesn't
    /// learn that the job was replaced.
    fn excuse_for_double_loss(&mut self, job: JobId) {
        let volume = self.promises[job].definition.volume;
        self.promises.iter_mut().for_each(|other| other.is_void |= other.definition.volume == volume);
    }

    pub fn is_down_in_store(&self, job: JobId) -> bool {
        self.store.jobs[job].manifest.is_some_and(|manifest| manifest.version.intent != Intent::Run)
    }

    pub fn violate(&mut self, violation: Violation, job: impl Into<Option<JobId>>) {
        if self.violation.is_none() {
            trace!(self, "VIOLATION: {violation:?}, job {:?}", job.into());
            self.violation = Some(violation);
        }
    }

    pub fn require(&mut self, holds: bool, violation: Violation, job: JobId) {
        // The nodes must come to an agreement whatever was lost.
        let is_kept = violation >= Violation::NoReply || !self.promises[job].is_void;
        // A receipt outlasts the loss of both the job's node and the store.
        let has_receipt = violation == Violation::StoppedJobRuns && self.promises[job].receipt_on.is_some();
        if !holds && (is_kept || has_receipt) {
            self.violate(violation, job);
        }
    }

    pub fn check_launch(&mut self, place @ (job, _): Place, definition: Definition) {
        self.require(self[place].shim.is_none(), Violation::SecondInstance, job);
        self.check_start(job);
        self.check_definition(job, definition);
    }

    fn check_start(&mut self, job: JobId) {
        self.require(self.promises[job].wanted != Some(Wanted::Down), Violation::StoppedJobRuns, job);
        self.require(self.promises[job].wanted != Some(Wanted::Gone), Violation::RemovedJobReturns, job);
    }

    fn check_definition(&mut self, job: JobId, definition: Definition) {
        self.require(self.promises[job].definition.edits & !definition.edits == 0, Violation::OldDefinition, job);
    }

    pub fn check_instances(&mut self, (job, _): Place) {
        let volume = self.promises[job].definition.volume;
        let family = self.jobs().filter(|other| self.promises[*other].definition.volume == volume);
        let shims = family.flat_map(|job| &self.slots[job]).flat_map(|slot| slot.shim);
        self.require(shims.filter(|it| it.runs() && !it.is_cut_off).count() <= 1, Violation::SecondInstance, job);
    }

    pub fn check_deletion(&mut self, volume: JobId) {
        for job in self.jobs() {
            let is_needed = self.promises[job].must_exist() || self.runs(job);
            self.require(!is_needed || !self.promises[job].definition.mounts(volume), Violation::VolumeDeleted, job);
        }
    }

    fn runs(&self, job: JobId) -> bool {
        self.slots[job].iter().any(|slot| slot.shim.is_some_and(Shim::runs))
    }

    /// Checks the state after all failures have ended, and then that every job can be removed.
    pub fn check_rest(&mut self) {
        self.jobs().for_each(|job| self.check_job_at_rest(job));
        let places = self.places();
        for verb in [Verb::Stop, Verb::Remove] {
            places.iter().for_each(|place| self.issue(*place, verb));
            self.settle();
        }
        for place @ (job, node) in places {
            let is_gone = self[place].driver.is_none() && self[place].shim.is_none();
            self.require(is_gone && !self.store.jobs[job].is_claimed_by(node), Violation::Stuck, job);
        }
    }

    fn check_job_at_rest(&mut self, job: JobId) {
        let (promises, records, mut is_held) = (self.promises[job], self.store.jobs[job], false);
        for place in (0..NODES).map(|node| (job, node)) {
            let Slot { driver: Some(driver), synced, shim, .. } = &self[place] else { continue };
            let (state, definition) = (*driver.machine.state(), *driver.machine.definition());
            let is_saved = synced.is_some_and(|it| (it.state, it.definition) == (state, definition));
            // An edit that was refused after half a save may be only on the disk.
            let is_published = records
                .manifest
                .is_some_and(|it| (it.definition.edits ^ definition.edits) & promises.definition.edits == 0);
            let is_cut_off = shim.is_some_and(|shim| shim.is_cut_off);
            let agrees = is_cut_off || self.agrees(place, &driver.machine) && records.claim.is_some() == shim.is_some();
            self.require(driver.waiting.is_empty(), Violation::NoReply, job);
            if !state.is_retired {
                self.require(
                    is_saved && is_published && agrees && state.transit.is_none(),
                    Violation::Disagreement,
                    job,
                );
                self.check_definition(job, definition);
                is_held = true;
            }
        }
        self.require(is_held || records.is_lost() || records.owner().is_none(), Violation::Disagreement, job);
        let is_lost = records.is_lost() && promises.lost_on.contains(&true);
        self.require(is_held || is_lost || !promises.must_exist(), Violation::JobVanished, job);
        match promises.wanted {
            Some(Wanted::Up) if promises.must_exist() && promises.definition.policy == Policy::UnlessStopped => {
                let namesakes = self.promises.iter().filter(|it| it.definition.name == promises.definition.name);
                let waits = is_lost && (namesakes.count() > 1 || self.slots.len() == JOBS_MAX);
                self.require(self.runs(job) || waits, Violation::StartedJobIsDown, job);
            }
            Some(Wanted::Down) => self.require(!self.runs(job), Violation::StoppedJobRuns, job),
            Some(Wanted::Gone) => self.require(!is_held, Violation::RemovedJobReturns, job),
            _ => {}
        }
    }
}

fn is_down_on_disk(slot: &Slot) -> bool {
    slot.synced.is_some_and(|directory| directory.state.version.intent != Intent::Run)
}
