//! The daemon's `jobs::{sweep, failover, handover, silent_owner}`: they correct the records that no driver looks after.

use lifecycle::{Custody, Event, Failure, Intent, Machine, Orphan, Ownership};

use super::commands::Verb;
use super::job::{Definition, Error, JobId, NodeId, Policy};
use super::store::{Owner, Records, Status};
use super::world::{Defect, Place, World};

const SWEEP_RETRY_MS: u64 = 1000;

/// A stop on another node that waits for the end of this owner's claim.
pub struct Stop {
    pub place: Place,
    pub owner: Owner,
    turn: Option<u32>,
    restore: u64,
}

impl World {
    pub fn request_sweep(&mut self, node: NodeId) {
        self.nodes[node].sweep_at_ms = Some(self.now_ms);
    }

    pub fn sweep(&mut self, node: NodeId) {
        let is_done = !self.is_online(node) || self.try_sweep(node) == Ok(true);
        self.nodes[node].sweep_at_ms = (!is_done).then_some(self.now_ms + SWEEP_RETRY_MS);
    }

    fn try_sweep(&mut self, node: NodeId) -> Result<bool, Failure<Error>> {
        self.reach_store(node)?;
        let mut is_registered = true;
        for place in self.jobs().map(|job| (job, node)) {
            let Some(machine) =
                self[place].driver.as_ref().map(|driver| &driver.machine).filter(|it| !it.state().is_retired)
            else {
                self.correct(place)?;
                continue;
            };
            is_registered &= machine.registered_in() == self.store.restore;
            if !self.agrees(place, machine) {
                self.notify(place, Event::StoreChanged);
            }
        }
        self.jobs().try_for_each(|job| self.apply_receipt((job, node)))?;
        self.sweep_volume(node)?;
        if is_registered && self.store.awaits(node) {
            trace!(self, "node {node} registers");
            self.store.members[node] = Some(self.store.restore);
        }
        Ok(is_registered)
    }

    /// Whether a machine has nothing to learn from the store.
    pub fn agrees(&self, (job, node): Place, machine: &Machine<Definition>) -> bool {
        let (stored, version) = (self.store.jobs[job].seen_from(node), machine.state().version);
        stored.manifest.is_some_and(|entry| entry.is_own && entry.custody == Custody::Held && entry.version == version)
            && stored.ownership == (!machine.is_released()).then_some(Ownership::Own(version.epoch))
            && machine.state().restore == self.store.restore
            && machine.restart_at_ms().is_none()
    }

    fn correct(&mut self, place @ (job, node): Place) -> Result<(), Failure<Error>> {
        let records = self.store.jobs[job];
        let is_from_backup = self.store.awaits(node) && self.defect != Some(Defect::BackupIsTrusted);
        let Some(orphan) = Orphan::of(&records.seen_from(node), is_from_backup) else { return Ok(()) };
        trace!(self, "{place:?} is an orphan: {orphan:?}");
        let orphan = if self[place].driver.is_some() && orphan != Orphan::Outdated { Orphan::Removed } else { orphan };
        let has_claim = records.is_claimed_by(node);
        let own = Records { claim: records.claim.filter(|_| has_claim), ..records };
        let after = match orphan {
            Orphan::Lost => own.given_up(true, self.now_ms),
            Orphan::Missing => own.marked(Status::Missing, self.now_ms),
            Orphan::Removed => own.buried(self.now_ms),
            Orphan::Outdated => own.released(),
        };
        self.rewrite(
            place,
            if has_claim { after } else { Records { claim: records.claim, name: records.name, ..after } },
        )
    }

    /// `migd node forget`.
    pub fn forget(&mut self, node: NodeId) {
        trace!(self, "node {node} is forgotten");
        self.excuse_for_forget(node);
        self.volume.iter_mut().for_each(|volume| volume.has_forgotten_node = true);
        for job in self.jobs() {
            let records = self.store.jobs[job];
            if records.is_claimed_by(node) {
                self.set_records(
                    job,
                    Records { lost: records.claim, restarts: records.restarts, ..records.released() },
                );
            } else if self.store.awaits(node) && records.custody() == Some(Custody::Missing) {
                self.set_records(job, records.given_up(false, self.now_ms));
            }
        }
        self.store.members[node] = None;
    }

    /// Corrects the records of forgotten nodes, and replaces lost jobs on this node.
    pub fn fail_over(&mut self, node: NodeId) {
        for job in self.jobs() {
            let records = self.store.jobs[job];
            let after = match (records.custody(), records.owner()) {
                _ if records.claim.is_some() || records.manifest.is_none() => continue,
                (Some(Custody::Lost), _) if records.restarts => {
                    self.replace((job, node));
                    continue;
                }
                (Some(Custody::Held), Some(owner)) if self.store.members[owner.node].is_none() => {
                    records.given_up(false, self.now_ms)
                }
                (Some(Custody::Missing), _) if self.store.is_complete() => Records::default(),
                (None, _) => Records::default(),
                _ => continue,
            };
            if self.rewrite((job, node), after).is_err() {
                return;
            }
        }
    }

    pub fn replace(&mut self, (job, node): Place) {
        let definition = self.store.jobs[job].manifest.expect("a lost job has a manifest").definition;
        let is_known = self.store.is_complete() || self.defect == Some(Defect::BackupIsTrusted);
        if self.is_online(node) && is_known && definition.policy != Policy::No && !self.has_successor(job, definition) {
            self.create(node, Definition { replaces: Some(job), ..definition });
        }
    }

    /// A node that has reserved its job declares it lost, and has another node replace it.
    pub fn hand_over(&mut self, place @ (job, node): Place) {
        let (records, new) = (self.store.jobs[job], self.slots.len());
        let is_own = records.owner().is_some_and(|owner| owner.node == node);
        if self.is_waiting(place) && is_own && !self.is_down_in_store(job) {
            self.refresh(place);
            self.excuse_for_loss(place);
            if self.rewrite(place, records.given_up(true, self.now_ms)).is_ok() {
                let target = (node + self.rng.usize(1..self.nodes.len())) % self.nodes.len();
                self.replace((job, target));
            }
        }
        self.handovers.push((place, new));
    }

    /// `migd stop` on this node, for a job with automatic failover whose own node doesn't respond.
    pub fn stop_elsewhere(&mut self, place @ (job, _): Place) {
        let mut records = self.store.jobs[job];
        let Some((claim, manifest)) = records.claim.zip(records.manifest.as_mut()) else { return };
        let has_lease = self[(job, claim.node)].shim.is_some_and(|shim| shim.runs() && shim.epoch == claim.epoch);
        if self.is_online(claim.node) || !manifest.definition.fails_over || !has_lease {
            return;
        }
        trace!(self, "{place:?} stops the job on node {}", claim.node);
        (manifest.node, manifest.version.epoch, manifest.updated_ms) = (claim.node, claim.epoch, self.now_ms);
        manifest.version.raise(Intent::Stop);
        let turn = self.note_command(job, Verb::StopElsewhere);
        match self.rewrite(place, Records { restarts: false, ..records }) {
            Ok(()) => self.stops.push(Stop { place, owner: claim, turn, restore: self.store.restore }),
            Err(_) => self.has_stray_write = true,
        }
    }

    /// Such a stop succeeds once the job's node or its witness has released the claim.
    pub fn end_stop(&mut self, Stop { place, owner, turn, restore }: Stop) {
        let records = self.store.jobs[place.0];
        if records.claim.is_none() && records.owner() == Some(owner) && restore == self.store.restore {
            self.keep_receipt(place);
            self.note_success(place, Verb::StopElsewhere, turn);
        }
    }

    /// Whether a later job has the name of a lost one, or a replacement is in progress.
    fn has_successor(&self, job: JobId, definition: Definition) -> bool {
        let has_name =
            |it: &Records| it.owner().and(it.manifest).is_some_and(|it| it.definition.name == definition.name);
        let mut machines = self.slots.iter().flatten().flat_map(|slot| &slot.driver).map(|driver| &driver.machine);
        self.store.jobs[job + 1..].iter().any(has_name) || machines.any(|it| it.definition().replaces == Some(job))
    }

    /// Buries a job that was replaced, unless its node has returned first.
    pub fn supersede(&mut self, place: Place) -> Result<(), Failure<Error>> {
        let records = self.store.jobs[place.0];
        let is_dead = records.claim.is_none() && records.manifest.is_some_and(|it| it.definition.fails_over);
        if !is_dead
            && records.custody() == Some(Custody::Held)
            && records.owner().is_some_and(|it| !self.store.awaits(it.node))
        {
            return Ok(());
        }
        self.note_command(place.0, Verb::Remove);
        let buried = self.bury(place);
        self.has_stray_write |= buried.is_err() && self.delayed.iter().any(|(_, it)| it.job == place.0);
        records.owner().iter().for_each(|owner| self.request_sweep(owner.node));
        buried
    }

    pub fn bury(&mut self, place: Place) -> Result<(), Failure<Error>> {
        let records = self.store.jobs[place.0];
        if records.owner().is_some() {
            self.rewrite(place, records.buried(self.now_ms)).map(|()| self.keep_receipt(place))
        } else {
            Ok(())
        }
    }
}
