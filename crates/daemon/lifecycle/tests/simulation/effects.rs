//! Carries out effects as the daemon's `jobs::driver` does.

use lifecycle::copies::Reclaimed;
use lifecycle::{Cause, Effect, Event, Failure, Intent, Outcome, Signal, StoreView, Version, Write};

use super::driver::Snapshot;
use super::job::{Definition, Directory, Error, JobId, Phase, Policy, Shim};
use super::store::{Manifest, Owner, Records, Status, Transaction};
use super::world::{Defect, Place, World};

pub type Result<T = ()> = std::result::Result<T, Failure<Error>>;

impl World {
    pub fn perform(&mut self, place: Place, effect: Effect, step: Snapshot) -> Result<Outcome<Definition>> {
        match effect {
            Effect::Read => return self.read(place, step).map(Outcome::Stored),
            Effect::Write(write, version) => return self.write(place, step, write, version).map(Outcome::Stored),
            Effect::Claim(version) => {
                return self.claim(place, step, version).map(|stored| Outcome::Ready(step.definition, Some(stored)));
            }
            Effect::Prepare => {
                let records = self.driver(place).records;
                let has_claim = records.is_claimed_by(place.1) && records.name.is_some();
                refuse_if(!has_claim || step.definition.fails_over, "needs the store")?;
                refuse_if(!self.is_volume_settled(place), "the volume may have left")?;
                self.volume.iter_mut().for_each(|volume| volume.claimed_ms = Some(0));
                return Ok(Outcome::Ready(step.definition, None));
            }
            Effect::Save => self.save(place, step)?,
            Effect::Launch(cause) => self.launch(place, step, cause)?,
            Effect::Signal(signal) => {
                refuse_if(self.flakes(), "the shim doesn't respond")?;
                let is_fatal = signal == Signal::Kill || self.chance(70);
                self[place].shim.iter_mut().for_each(|shim| shim.is_dying |= is_fatal);
            }
            Effect::CutOff => self.cut_off(place),
            Effect::DeleteVolumes => self.delete_volume(place, step.definition.volume)?,
            Effect::DeleteDirectory => {
                refuse_if(self.flakes(), "I/O error")?;
                self[place].directory = None;
                if self.defect != Some(Defect::UnsyncedDeletion) {
                    self[place].synced = None;
                }
            }
        }
        Ok(Outcome::Done)
    }

    fn save(&mut self, place: Place, Snapshot { state, mut definition, .. }: Snapshot) -> Result {
        trace!(self, "{place:?} has {state:?}");
        if self.driver(place).saved.take() != Some((state, definition)) {
            refuse_if(self.nodes[place.1].is_disk_full, "the disk is full")?;
            let former = self[place].directory;
            if self.defect == Some(Defect::StoreBeforeDisk) && !self.is_online(place.1) {
                definition = former.map_or(definition, |former| former.definition);
            }
            let whole = Some(Directory { state, definition, exit: former.and_then(|former| former.exit) });
            if self.flakes() {
                // The files are replaced in this order, and the last step may lack its sync.
                let stages = [former, former.map(|former| Directory { state, ..former }), whole];
                let reached = self.rng.usize(1..stages.len());
                self[place].directory = stages[reached];
                self[place].synced = stages[reached - self.rng.usize(..2)];
                if self.chance(30) {
                    self.cut_power(place.1);
                }
                return Err(Failure::Other("the save is incomplete"));
            }
            (self[place].directory, self[place].synced) = (whole, whole);
        }
        self.driver(place).saved = Some((state, definition));
        Ok(())
    }

    fn launch(&mut self, place: Place, step: Snapshot, cause: Cause) -> Result {
        refuse_if(self.nodes[place.1].is_disk_full || self.flakes(), "no shim")?;
        self.check_launch(place, step.definition);
        self.volume.iter_mut().for_each(|volume| volume.claimed_ms = None);
        let slot = &mut self[place];
        slot.directory.iter_mut().chain(&mut slot.synced).for_each(|directory| directory.exit = None);
        slot.shim = Some(Shim::new(Phase::Starting(cause, step.exit), step.state.version.epoch));
        self[place].started_ms = self.now_ms;
        Ok(())
    }

    fn cut_off(&mut self, place: Place) {
        self[place].shim.iter_mut().for_each(|shim| shim.is_cut_off = true);
    }

    fn delete_volume(&mut self, (job, node): Place, volume: JobId) -> Result {
        refuse_if(self.reach_store(node).is_err() || !self.store.is_complete(), "the volume's users are unknown")?;
        let uses = |records: &Records| {
            let owner =
                if self.defect == Some(Defect::OnlyClaimsProtectVolumes) { records.claim } else { records.owner() };
            owner.and(records.manifest).is_some_and(|manifest| manifest.definition.mounts(volume))
        };
        if !self.jobs().any(|other| other != job && uses(&self.store.jobs[other])) {
            self.check_deletion(volume);
            self.deleted_volumes.push(volume);
        }
        Ok(())
    }

    fn read(&mut self, place: Place, Snapshot { state, .. }: Snapshot) -> Result<StoreView> {
        self.reach_store(place.1)?;
        let (records, restore) = (self.store.jobs[place.0], self.store.restore);
        let is_complete =
            self.driver(place).machine.may_have_left() && restore != state.restore && self.store.is_complete();
        let driver = self.driver(place);
        (driver.records, driver.stored) = (records, StoreView { restore, is_complete, ..records.seen_from(place.1) });
        Ok(driver.stored)
    }

    fn write(&mut self, place: Place, step: Snapshot, write: Write, version: Version) -> Result<StoreView> {
        let (node, mut records) = (place.1, self.driver(place).records);
        self.reach_store(node)?;
        if let Some(former) = step.definition.replaces.filter(|_| !step.is_new && version.intent != Intent::Remove) {
            self.supersede((former, node))?;
        }
        let own = Some(Owner { node, epoch: version.epoch });
        match write {
            Write::Erase | Write::Bury => {
                let rest = if write == Write::Bury { records.buried(self.now_ms) } else { Records::default() };
                let stored =
                    self.commit(place, Records { claim: records.claim, name: records.name, ..rest }, None, None)?;
                self.keep_receipt(place);
                return Ok(stored);
            }
            Write::Reclaim => {
                if step.exit.is_some() && self.judge_reclaim(place, step) == Some(Reclaimed::Taken) {
                    self.promises[place.0].excuse_for_namesake();
                    return Err(Failure::Other("another job has got the volume"));
                }
                records.name = self.regain_name(place, step)?;
                if records.claim.is_some_and(|claim| claim.epoch >= version.epoch) {
                    return Err(Failure::Conflict);
                }
                records.claim = own;
            }
            Write::Release => records = records.claim.map(|_| records.released()).ok_or(Failure::Conflict)?,
            Write::Fence if records.is_claimed_by(node) => records.claim = own,
            Write::Fence | Write::Publish => {}
        }
        let twin = records.manifest.filter(|_| records.seen_from(node).has_twin(version.epoch));
        let stored = self.commit(place, self.published(place, records, step.definition, version), None, None);
        twin.iter().for_each(|manifest| self.request_sweep(manifest.node));
        let stored = stored?;
        if write == Write::Reclaim && self.judge_reclaim(place, step) == Some(Reclaimed::Rewritten) {
            self.store.volume = Some(self.record_for(place));
        }
        Ok(stored)
    }

    /// Evicts a rival whose claim is from a backup. Otherwise a running job loses its name, or its address.
    fn regain_name(&mut self, place @ (job, node): Place, step: Snapshot) -> Result<Option<u8>> {
        if let Some(rival) = self.store.rival(job, step.definition.name) {
            let records = self.store.jobs[rival];
            let (claim, manifest) = records.claim.zip(records.manifest).expect("the rival has a claim");
            let is_outdated = manifest.updated_ms < self.store.restore && self.store.awaits(claim.node);
            if !is_outdated || manifest.started_ms > self[place].started_ms {
                self.promises[job].excuse_for_namesake();
                refuse_if(step.exit.is_some(), "the name is taken")?;
                if manifest.definition.volume == step.definition.volume {
                    self.cut_off(place);
                    return Err(Failure::Other("the address is taken"));
                }
                return Ok(None);
            }
            self.promises[rival].excuse_for_namesake();
            self.rewrite((rival, node), records.marked_missing(self.now_ms))?;
        }
        Ok(Some(step.definition.name))
    }

    fn claim(&mut self, place @ (job, node): Place, step: Snapshot, version: Version) -> Result<StoreView> {
        let (definition, mut records) = (step.definition, self.driver(place).records);
        self.reach_store(node)?;
        if records.is_claimed_by(node) && records.name.is_none() {
            self.promises[job].excuse_for_namesake();
            self.notify(place, Event::Disowned);
        }
        refuse_if(self.store.rival(job, definition.name).is_some(), "the name is taken")?;
        refuse_if(self.flakes(), "a volume is unavailable")?;
        let is_deleted = self.deleted_volumes.iter().any(|volume| definition.mounts(*volume));
        refuse_if(step.is_new && is_deleted, "no such volume")?;
        let guard = definition.replaces.filter(|_| step.is_new).map(|lost| (lost, self.store.jobs[lost]));
        refuse_if(guard.is_some_and(|(_, records)| !records.is_lost()), "the job isn't lost")?;
        match records.claim {
            Some(claim) if claim.node != node => return Err(Failure::Conflict),
            Some(_) => {}
            None => (records.name, self[place].started_ms) = (Some(definition.name), self.now_ms),
        }
        records.claim = Some(Owner { node, epoch: version.epoch });
        let write = self.resolve(place, step)?;
        let volume = write.clone().map(|write| self.add_volume_write(write));
        let stored = self.commit(place, self.published(place, records, definition, version), guard, volume)?;
        let is_drained = self.flakes();
        match write {
            Some((before, _)) if is_drained => self.store.volume = before,
            Some((_, after)) => self.confirm(place, after),
            None => {}
        }
        refuse_if(is_drained, "the node is drained").map(|()| stored)
    }

    fn published(
        &self,
        place @ (_, node): Place,
        records: Records,
        definition: Definition,
        version: Version,
    ) -> Records {
        let status = if records.is_claimed_by(node) { Status::Claimed } else { Status::Idle };
        let (started_ms, updated_ms) = (self[place].started_ms, self.now_ms);
        Records {
            manifest: Some(Manifest { node, version, status, definition, started_ms, updated_ms }),
            lost: None,
            restarts: status == Status::Claimed && version.intent == Intent::Run && definition.policy != Policy::No,
            ..records
        }
    }

    fn commit(
        &mut self,
        place @ (job, node): Place,
        after: Records,
        guard: Option<(JobId, Records)>,
        volume: Option<usize>,
    ) -> Result<StoreView> {
        let (before, StoreView { restore, is_complete, .. }) = (self.driver(place).records, self.driver(place).stored);
        self.transact(node, Transaction { job, restore, before, after, guard, volume })?;
        self.driver(place).records = after;
        Ok(StoreView { restore, is_complete, ..after.seen_from(node) })
    }
}

pub fn refuse_if(condition: bool, error: Error) -> Result {
    if condition { Err(Failure::Other(error)) } else { Ok(()) }
}
