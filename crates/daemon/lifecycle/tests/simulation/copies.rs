//! The paths of the daemon's `storage` that change copies. Each asks [`lifecycle::copies`], and may be interrupted.

use lifecycle::copies::{
    LastJob, Lineage, Mark, Reclaim, Reclaimed, Refusal, Registration, Relation, Surveyed, VolumeCopy, spared_by_prune,
};
use lifecycle::{Failure, Intent};

use super::driver::Snapshot;
use super::effects::{Result, refuse_if};
use super::job::{Definition, JobId, NodeId, Shim};
use super::store::{NODES, Transaction};
use super::transfers::Transfer;
use super::volume::{Disk, VolumeRecord};
use super::world::{Defect, Place, World};

/// The `--allow-stale` of the jobs that have it.
const ALLOWED_MS: u64 = 60_000;

/// No job starts for this long after a restore. It matters only to a job that has its claim but no shim yet.
const SETTLE_MS: u64 = 8000;

/// A compare-and-swap of the volume's record.
pub type VolumeWrite = (Option<VolumeRecord>, VolumeRecord);

impl World {
    /// What jobs and operators do to the volume between two commands.
    pub fn use_volume(&mut self) {
        let node = self.rng.usize(..NODES);
        if self.volume().has_outsiders && self.chance(30) {
            return self.act_as_outsider(node);
        }
        match self.rng.u8(..22) {
            0..8 => self.write_to_volume(),
            8..15 => {
                let runs = |place: &Place| self[*place].shim.is_some_and(Shim::runs);
                Vec::from_iter(self.places().into_iter().filter(runs))
                    .into_iter()
                    .for_each(|place| self.refresh(place));
            }
            15 | 16 => {
                let with_diverged = self.chance(30);
                self.prune(node, with_diverged);
            }
            17 => self.volume().is_full ^= true,
            18 => self.volume().links[node] = None,
            turn @ (19 | 20) => drop(self.move_idle(node, turn == 20)),
            _ => self.revert(node),
        }
    }

    /// `storage::attach`: brings the volume to a job's node, and returns the write that goes with its claim.
    pub fn resolve(&mut self, (job, node): Place, step: Snapshot) -> Result<Option<VolumeWrite>> {
        if self.volume.is_none() {
            return Ok(None);
        }
        let (restore, now_ms) = (self.store.restore, self.now_ms);
        let is_settling = self.volume().claimed_ms.is_some_and(|at_ms| at_ms < restore && now_ms < restore + SETTLE_MS);
        refuse_if(is_settling, "the store has just been restored")?;
        if self.store.awaits(node) {
            self.register(node)?;
        }
        let stored = self.store.volume.clone().ok_or(Failure::Other("no such volume"))?;
        refuse_if(stored.job != Some(job) && self.is_claimed(&stored), "the volume is in use")?;
        self.volume().links[node] = None;
        self.settle_leaving(node);
        let is_failover = step.is_new && step.definition.replaces.is_some() && step.definition.fails_over;
        if stored.node != node && !is_failover {
            self.fetch(node, &stored)?;
        }
        let stored = self.store.volume.clone().expect("a record stays");
        let (record, copy) = (stored.seen_from(node), self.examine(node, Some(job)));
        let copy = copy.ok_or(Failure::Other("the node has no copy"))?;
        let lineage = if copy.is_current(&record) {
            copy.attach().map_err(|_| Failure::Other("a job runs on the copy"))?;
            refuse_if(copy.is_in_doubt(stored.job == Some(job)) && !self.store.is_complete(), "it is in doubt")?;
            self.volume().has_used_leftover |= copy.is_leaving;
            stored.lineage.clone()
        } else {
            refuse_if(!allows_stale(step.definition) || !self.store.is_complete(), "the copy is stale")?;
            self.forked(copy.fork(&record, ALLOWED_MS, self.now_ms).map_err(|_| Failure::Other("it is unusable"))?)
        };
        if let Some(since_ms) = copy.complete_until_ms(&record).filter(|_| !copy.is_current(&record)) {
            self.report_age(since_ms);
        }
        Ok(Some((Some(stored), VolumeRecord { node, job: Some(job), lineage, revision: 0 })))
    }

    /// Marks the copy as current, once the job has its claim.
    pub fn confirm(&mut self, place @ (_, node): Place, record: VolumeRecord) {
        let (now_ms, Some(disk)) = (self.now_ms, &mut self.volume().copies[node]) else { return };
        if !matches!(disk.copy.mark, Mark::Complete(_)) {
            (disk.copy.mark, disk.copy.is_modified) = (Mark::Complete(now_ms), false);
        }
        (disk.copy.lineage, disk.copy.is_leaving) = (Some(record.lineage.clone()), false);
        (self[place].lineage, self.volume().claimed_ms) = (record.lineage, Some(now_ms));
        self.volume().links = self.volume().links.map(|link| link.filter(|link| *link != place));
    }

    /// Whether a job may restart on a node's copy while the store is unreachable.
    pub fn is_volume_settled(&self, (job, node): Place) -> bool {
        self.volume.is_none() || self.examine(node, Some(job)).is_some_and(|copy| copy.is_settled())
    }

    /// A fetch whose source is unavailable succeeds, and leaves the record as it is.
    fn fetch(&mut self, target: NodeId, stored: &VolumeRecord) -> Result {
        let (source, record) = (stored.node, stored.seen_from(stored.node));
        let copy = self.examine(source, None).filter(|it| self.is_online(source) && it.is_current(&record));
        let Some(copy) = copy.filter(|_| self.store.members[source].is_some()) else { return Ok(()) };
        refuse_if(self.is_claimed(stored) || copy.attach().is_err(), "a job uses the volume")?;
        refuse_if(copy.is_in_doubt(false) && !self.store.is_complete(), "it is in doubt")?;
        refuse_if(self.volume().locks[source].or(self.volume().locks[target]).is_some(), "it is locked")?;
        refuse_if(!self.accepts(target, &stored.lineage, None), "the copy has diverged")?;
        self.end_writer(source);
        self.begin_copy(target, &stored.lineage, self.defect != Some(Defect::FetchWithoutJournal));
        refuse_if(self.flakes() || self.volume().is_full, "the fetch is interrupted")?;
        self.complete_copy(source, target, Mark::Complete);
        self.set_leaving(source, true);
        let moved = VolumeRecord { node: target, ..stored.clone() };
        let written = self.write_volume(source, (Some(stored.clone()), moved));
        if written.is_ok() && !self.flakes() {
            self.mark_stale(source);
        }
        written.map_err(|_| Failure::Other("the fetch has no outcome"))
    }

    /// The plan of a migration. Returns whether the target takes the volume.
    pub fn plan_migration(
        &mut self,
        &Transfer { id, source: source @ (job, from), target: (_, to), .. }: &Transfer,
    ) -> bool {
        let (Some(volume), lineage) = (&self.volume, self[source].lineage.clone()) else { return true };
        let is_free = volume.locks[from].or(volume.locks[to]).is_none() && !self.nodes[from].is_daemon_down;
        self.settle_leaving(to);
        if !is_free || !self.accepts(to, &lineage, Some(job)) {
            return false;
        }
        let is_standby = self.promises[job].definition.fails_over && self.newest_copy(from) == Some(to);
        self.end_writer(from);
        self.begin_copy(to, &lineage, is_standby);
        self.set_leaving(from, true);
        (self.volume().locks[from], self.volume().locks[to]) = (Some(id), Some(id));
        true
    }

    /// The last round, which needs both daemons.
    pub fn finish_migration(&mut self, &Transfer { id, source: (_, from), target: (_, to), .. }: &Transfer) -> bool {
        let Some(volume) = &self.volume else { return true };
        let is_open = [from, to].iter().all(|node| volume.locks[*node] == Some(id)) && !volume.is_full;
        is_open.then(|| self.complete_copy(from, to, Mark::Complete)).is_some()
    }

    /// Each side whose daemon has lasted learns the outcome, if there is one.
    pub fn end_migration(
        &mut self,
        &Transfer { id, source: (_, from), target: (_, to), .. }: &Transfer,
        has_moved: Option<bool>,
    ) {
        let Some(volume) = &mut self.volume else { return };
        let [has_source, has_target] = [from, to].map(|node| volume.locks[node].take_if(|it| *it == id).is_some());
        match has_moved {
            Some(true) if has_source => self.mark_stale(from),
            Some(false) if has_source => self.set_leaving(from, false),
            _ => {}
        }
        if let (Some(false), true, Some(disk)) = (has_moved, has_target, &mut self.volume().copies[to])
            && let Mark::Complete(as_of_ms) = disk.copy.mark
        {
            disk.copy.mark = Mark::Stale(as_of_ms);
        }
    }

    /// `storage::standby`: opens a job's link unless it has one, and takes a point.
    pub fn refresh(&mut self, place @ (job, source): Place) {
        if self.volume.is_none() || !self.promises[job].definition.fails_over || self.nodes[source].is_daemon_down {
            return;
        }
        let Some(target) =
            (0..NODES).find(|node| self.volume().links[*node] == Some(place)).or_else(|| self.open_link(place))
        else {
            return;
        };
        let is_connected = self.nodes[source].is_disconnected == self.nodes[target].is_disconnected;
        if !is_connected || self.volume().locks[target].is_some() || self.flakes() {
            return;
        }
        match (self.volume().is_full, self.defect) {
            (false, _) => self.complete_copy(source, target, Mark::Stale),
            (true, Some(Defect::UncheckedJournal)) => self.replace_copy(target, Some(Disk::default())),
            (true, _) => {}
        }
    }

    fn open_link(&mut self, place @ (job, source): Place) -> Option<NodeId> {
        let record = self.store.volume.clone().filter(|record| record.node == source)?;
        let live = Vec::from_iter((0..NODES).filter(|node| *node != source && self.is_online(*node)));
        let target = self.newest_copy(source).filter(|node| live.contains(node)).or_else(|| self.rng.choice(live))?;
        let lineage = self[place].lineage.clone();
        (self.is_online(source) && self.volume().locks[target].is_none()).then_some(())?;
        self.settle_leaving(target);
        if self.examine(target, None).is_some_and(|copy| copy.receive(&lineage) == Err(Refusal::Diverged)) {
            self.set_aside(target);
        }
        (record.job == Some(job) && self.accepts(target, &lineage, None)).then_some(())?;
        self.begin_copy(target, &lineage, true);
        self.volume().links[target] = Some(place);
        Some(target)
    }

    /// `migd volume prune`. The operator who adds `--diverged` gives up those copies.
    fn prune(&mut self, via: NodeId, with_diverged: bool) {
        let Some(stored) = self.store.volume.clone().filter(|_| self.is_online(via) && self.store.is_complete()) else {
            return;
        };
        let live = Vec::from_iter((0..NODES).filter(|node| self.is_online(*node)));
        live.iter().for_each(|node| self.settle_leaving(*node));
        let copies = Vec::from_iter(live.iter().filter_map(|node| Some((*node, self.examine(*node, None)?))));
        let surveyed = Vec::from_iter(copies.iter().map(|(node, copy)| {
            let record = stored.seen_from(*node);
            Surveyed {
                node: *node,
                relation: copy.relation(&record),
                complete_until_ms: copy.complete_until_ms(&record),
            }
        }));
        if surveyed.iter().all(|copy| copy.relation != Relation::Current) {
            return;
        }
        let has_standby = |job: JobId| self.store.jobs[job].owner().and(self.store.jobs[job].manifest);
        let has_standby = self.jobs().filter_map(has_standby).any(|manifest| manifest.definition.fails_over);
        let is_sparing = has_standby && self.defect != Some(Defect::OnlyLinksProtectStandby);
        let spared = if is_sparing { spared_by_prune(&surveyed, None) } else { Vec::new() };
        trace!(self, "pruning {surveyed:?}, with diverged ones: {with_diverged}");
        for ((node, copy), Surveyed { relation, .. }) in copies.into_iter().zip(surveyed) {
            let is_busy = self.volume().links[node].is_some() || self.volume().locks[node].is_some();
            match copy.prune(&stored.seen_from(node), with_diverged) {
                Ok(()) if is_busy || spared.contains(&node) => {}
                Ok(()) if relation == Relation::Diverged => self.volume().copies[node] = None,
                Ok(()) => self.replace_copy(node, None),
                Err(_) => {}
            }
        }
    }

    /// `storage::attach::fetch` for a volume without a job. With `recovers`, a stale copy replaces one that is lost.
    fn move_idle(&mut self, node: NodeId, recovers: bool) -> Option<()> {
        let stored = self.store.volume.clone().filter(|it| it.node != node && !self.is_claimed(it))?;
        (self.is_online(node) && self.store.is_complete()).then_some(())?;
        trace!(self, "node {node} fetches the idle volume");
        self.volume().links[node] = None;
        self.settle_leaving(node);
        self.fetch(node, &stored).ok()?;
        (recovers && self.store.members[stored.node].is_none()).then_some(())?;
        let (record, copy) = (stored.seen_from(node), self.examine(node, None)?);
        let lineage = self.forked(copy.fork(&record, u64::MAX, self.now_ms).ok()?);
        self.report_age(copy.complete_until_ms(&record)?);
        let recovered = VolumeRecord { node, lineage: lineage.clone(), ..stored.clone() };
        self.write_volume(node, (Some(stored), recovered)).ok()?;
        let (now_ms, copy) = (self.now_ms, &mut self.volume().copies[node].as_mut()?.copy);
        (copy.mark, copy.is_modified, copy.lineage) = (Mark::Complete(now_ms), false, Some(lineage));
        Some(())
    }

    /// `migd volume revert`, once the job has stopped.
    fn revert(&mut self, node: NodeId) {
        let stored = self.store.volume.clone().filter(|it| self.store.is_complete() && !self.is_claimed(it));
        let is_free = self.examine(node, None).is_none_or(|copy| copy.attach().is_ok()) && self.is_online(node);
        let Some(stored) = stored.filter(|_| is_free && self.volume().locks[node].is_none()) else { return };
        let Some((writes, origin)) = self.volume().kept[node].pop() else { return };
        trace!(self, "node {node} reverts to {writes:#x}");
        self.volume().links[node] = None;
        self.set_aside(node);
        let lineage = self.forked(origin.revert(&stored.lineage, self.now_ms));
        let mark = Mark::Complete(self.now_ms);
        let copy = VolumeCopy { mark, lineage: Some(lineage.clone()), ..VolumeCopy::default() };
        self.volume().copies[node] = Some(Disk { copy, writes });
        self.store.volume = Some(VolumeRecord { node, lineage, ..stored });
        self.promise_only(writes);
    }

    /// The part of a sweep that concerns the volume.
    pub fn sweep_volume(&mut self, node: NodeId) -> Result {
        if self.volume.is_none() {
            return Ok(());
        }
        if self.store.awaits(node) || self.store.volume.is_none() {
            self.register(node)?;
        }
        self.settle_leaving(node);
        let Some(stored) = self.store.volume.as_ref().filter(|_| self.store.is_complete()) else { return Ok(()) };
        let has_failed_over = |job: JobId| {
            stored.job != Some(job) && self[(job, node)].directory.is_some_and(|it| it.definition.fails_over)
        };
        let is_superseded = self.examine(node, None).is_some_and(|copy| copy.is_superseded(&stored.seen_from(node)));
        if is_superseded && self.jobs().any(has_failed_over) && self.volume().locks[node].is_none() {
            self.set_aside(node);
        }
        Ok(())
    }

    /// `storage::registration`.
    fn register(&mut self, node: NodeId) -> Result {
        let (Some(copy), stored) = (self.examine(node, None), self.store.volume.clone()) else { return Ok(()) };
        let lineage = copy.lineage.clone().unwrap_or_default();
        if stored.as_ref().is_some_and(|it| it.node == node && it.lineage.generation >= lineage.generation) {
            return Ok(());
        }
        let registration = copy.register(stored.as_ref().map(|it| &it.lineage));
        refuse_if(
            matches!(registration, Registration::UnlessOutranked(_)) && self.volume().locks[node].is_some(),
            "it is locked",
        )?;
        let is_due = match (registration, &stored) {
            (Registration::UnlessOutranked(rank), Some(stored)) => match self.store.members[stored.node] {
                None => true,
                Some(_) if !self.is_online(stored.node) => {
                    refuse_if(!self.store.awaits(stored.node) && copy.awaits_rival(), "its rival is silent")?;
                    self.store.awaits(stored.node)
                }
                Some(_) => {
                    let theirs =
                        self.examine(stored.node, None).filter(|it| it.is_current(&stored.seen_from(stored.node)));
                    theirs.map(|copy| copy.rank()) < Some(rank)
                }
            },
            (registration, _) => registration == Registration::Yes,
        };
        let job = self.jobs().rfind(|job| self[(*job, node)].directory.is_some());
        if is_due {
            self.write_volume(node, (stored, VolumeRecord { node, job, lineage, revision: 0 }))
        } else {
            Ok(())
        }
    }

    /// What becomes of the record when a job's node claims the job again.
    pub fn judge_reclaim(&self, place @ (job, _): Place, step: Snapshot) -> Option<Reclaimed> {
        self.volume.as_ref()?;
        let Some(stored) = self.store.volume.as_ref().filter(|_| self.defect != Some(Defect::ReclaimOverwrites)) else {
            return Some(Reclaimed::Rewritten);
        };
        let claim = stored.job.and_then(|job| self.store.jobs[job].claim.zip(self.store.jobs[job].manifest));
        let user = match claim {
            _ if stored.job == Some(job) => LastJob::Same,
            Some((claim, it)) if it.started_ms >= self.store.restore || !self.store.awaits(claim.node) => {
                LastJob::Claimed
            }
            _ => LastJob::Idle,
        };
        let is_after_restore = self.store.restore != step.state.restore;
        Some(Reclaim { is_running: step.exit.is_none(), is_after_restore }.judge(
            &self[place].lineage,
            &stored.lineage,
            user,
        ))
    }

    /// Names a job and its node in the record.
    pub fn record_for(&self, place @ (job, node): Place) -> VolumeRecord {
        VolumeRecord { node, job: Some(job), lineage: self[place].lineage.clone(), revision: 0 }
    }

    /// Releases what a daemon holds in its memory.
    pub fn close_transfers(&mut self, node: NodeId) {
        let Some(volume) = &mut self.volume else { return };
        (volume.locks[node], volume.links[node], volume.writers[node]) = (None, None, None);
        volume.links = volume.links.map(|link| link.filter(|(_, source)| *source != node));
    }

    /// Whether a job waits to be restarted although it should run.
    pub fn is_waiting(&self, place: Place) -> bool {
        let machine = self[place].driver.as_ref().map(|driver| &driver.machine);
        self[place].shim.is_none()
            && machine.is_some_and(|it| it.restart_at_ms().is_some() && it.state().version.intent == Intent::Run)
    }

    pub fn write_volume(&mut self, node: NodeId, write: VolumeWrite) -> Result {
        let volume = Some(self.add_volume_write(write));
        let (before, restore) = (self.store.jobs[0], self.store.restore);
        self.transact(node, Transaction { job: 0, restore, before, after: before, guard: None, volume })
    }

    /// Returns its index, by which a [`Transaction`] refers to it.
    pub fn add_volume_write(&mut self, mut write: VolumeWrite) -> usize {
        write.1.revision = self.volume_writes.len() + 1;
        self.volume_writes.push(write);
        self.volume_writes.len() - 1
    }

    pub fn is_claimed(&self, record: &VolumeRecord) -> bool {
        record.job.is_some_and(|job| self.store.jobs[job].claim.is_some())
    }

    /// The target's check, and that of the transfer.
    fn accepts(&self, target: NodeId, lineage: &Lineage, job: Option<JobId>) -> bool {
        self.examine(target, job).is_none_or(|copy| copy.receive(lineage).is_ok() && !copy.is_modified)
    }

    fn begin_copy(&mut self, target: NodeId, lineage: &Lineage, is_journaled: bool) {
        self.end_writer(target);
        let mut disk = self.volume().copies[target].clone().filter(|_| is_journaled).unwrap_or_default();
        if let (Mark::Complete(as_of_ms), true) = (disk.copy.mark, disk.copy.must_yield(lineage)) {
            disk.copy.mark = Mark::Stale(as_of_ms);
        }
        (disk.copy.lineage, disk.copy.is_leaving) = (Some(lineage.clone()), false);
        self.replace_copy(target, Some(disk));
    }

    fn complete_copy(&mut self, source: NodeId, target: NodeId, mark: fn(u64) -> Mark) {
        let (now_ms, copies) = (self.now_ms, &self.volume().copies);
        let (Some(from), Some(to)) = (&copies[source], &copies[target]) else { return };
        let copy = VolumeCopy { mark: mark(now_ms), lineage: to.copy.lineage.clone(), ..VolumeCopy::default() };
        let disk = Disk { copy, writes: from.writes };
        self.volume().last_round_ms[source] = now_ms;
        self.replace_copy(target, Some(disk));
    }

    pub fn set_leaving(&mut self, node: NodeId, is_leaving: bool) {
        self.volume().copies[node].iter_mut().for_each(|disk| disk.copy.is_leaving = is_leaving);
    }

    fn mark_stale(&mut self, node: NodeId) {
        let as_of_ms = self.volume().last_round_ms[node];
        if let Some(Disk { copy, .. }) = &mut self.volume().copies[node] {
            (copy.mark, copy.is_modified, copy.is_leaving) = (Mark::Stale(as_of_ms), false, false);
        }
    }

    /// `storage::leaving`.
    fn settle_leaving(&mut self, node: NodeId) {
        let stored = self.store.volume.clone().filter(|it| it.node != node && self.is_online(node));
        let Some(stored) = stored.filter(|_| self.volume().locks[node].is_none()) else { return };
        if self.examine(node, None).is_some_and(|copy| copy.has_left(&stored.seen_from(node))) {
            self.mark_stale(node);
        }
        self.set_leaving(node, false);
    }

    fn set_aside(&mut self, node: NodeId) {
        trace!(self, "node {node} sets its copy aside");
        self.end_writer(node);
        let (now_ms, volume) = (self.now_ms, self.volume());
        let disk = volume.copies[node].take().filter(|disk| disk.copy.mark != Mark::Partial);
        volume.kept[node].extend(disk.map(|disk| (disk.writes, disk.copy.origin(now_ms))));
    }
}

/// Jobs with the second name are started to rescue the volume.
fn allows_stale(definition: Definition) -> bool {
    definition.fails_over || definition.name == 1
}
