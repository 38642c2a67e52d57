//! The nodes, the clock, and the random order of all steps.

use std::ops::{Index, IndexMut};

use fastrand::Rng;
use lifecycle::copies::Lineage;
use lifecycle::{Event, Failure};

use super::copies::VolumeWrite;
use super::driver::Driver;
use super::job::{Directory, Error, JobId, NodeId, Phase, Shim};
use super::promises::{Promises, Violation};
use super::recovery::Stop;
use super::store::{Manifest, NODES, Records, Store, Transaction};
use super::transfers::Transfer;
use super::volume::Volume;

/// How many steps the nodes may take to come to rest.
const SETTLING_STEPS_MAX: usize = 2000;
/// How many they take with the volume after the failures have ended. A job may wait for it forever.
const LAST_VOLUME_STEPS: usize = 100;

/// A mistake that the simulated daemon makes on purpose, to show that the checks find it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Defect {
    UnsyncedDeletion,
    /// A new definition is saved only if the store is reachable.
    StoreBeforeDisk,
    /// A job that a restored store lists on the wrong node counts as lost.
    BackupIsTrusted,
    OnlyClaimsProtectVolumes,
    /// Nothing orders two complete copies, or their jobs. This and the following need [`Scope::Copies`].
    NoGenerations,
    /// A job that is claimed again always gets its volume back.
    ReclaimOverwrites,
    /// A journal is committed although it doesn't fit.
    UncheckedJournal,
    FetchWithoutJournal,
    OnlyLinksProtectStandby,
    /// A node registers in a restored store without its receipts.
    IgnoredReceipts,
    /// `migd cp` goes on while its copy leaves. This and the following need [`Scope::Outsiders`].
    UninterruptedWriter,
    /// A job may start on a copy from which another program has deleted files.
    UnsealedCopies,
}

/// What a history includes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    Jobs,
    /// All jobs mount one [`Volume`], and their nodes may hand them over.
    Copies,
    /// As [`Scope::Copies`], while commands write to the volume and other programs change its stale copies.
    Outsiders,
}

/// A job on a node.
pub type Place = (JobId, NodeId);

/// Everything that a node has of a job.
#[derive(Default)]
pub struct Slot {
    pub directory: Option<Directory>,
    /// The directory as it is after a power cut.
    pub synced: Option<Directory>,
    pub shim: Option<Shim>,
    pub driver: Option<Box<Driver>>,
    pub started_ms: u64,
    /// That of the volume in the job's last run.
    pub lineage: Lineage,
    /// The manifest of the last stop or removal that only the store has.
    pub receipt: Option<Manifest>,
}

#[derive(Default, Clone, Copy)]
pub struct Node {
    pub is_daemon_down: bool,
    pub is_disconnected: bool,
    pub is_disk_full: bool,
    pub sweep_at_ms: Option<u64>,
}

#[derive(Clone, Copy)]
enum Step {
    Driver(Place),
    Watcher(Place),
    Shim(Place),
    Sweep(NodeId),
    Transfer(usize),
    Handover(usize),
    Stop(usize),
    Transaction(usize),
}

#[derive(Default)]
pub struct World {
    pub rng: Rng,
    pub defect: Option<Defect>,
    pub is_traced: bool,
    pub now_ms: u64,
    pub steps: usize,
    /// The chance in percent that a single effect fails.
    pub flakiness: u8,
    pub nodes: [Node; NODES],
    pub slots: Vec<[Slot; NODES]>,
    pub store: Store,
    pub backup: Store,
    /// Transactions whose requests have timed out, with the times at which they arrive.
    pub delayed: Vec<(u64, Transaction)>,
    /// Whether one of them may have outlived its daemon, or buries another node's job. The job's driver notices it only
    /// with its next read.
    pub has_stray_write: bool,
    pub transfers: Vec<Transfer>,
    pub transfer_count: u64,
    /// The jobs that their nodes hand over, each with its replacement.
    pub handovers: Vec<(Place, JobId)>,
    pub stops: Vec<Stop>,
    pub volume: Option<Volume>,
    pub volume_writes: Vec<VolumeWrite>,
    pub deleted_volumes: Vec<JobId>,
    pub promises: Vec<Promises>,
    pub violation: Option<Violation>,
}

impl World {
    pub fn new(scope: Scope, seed: u64, defect: Option<Defect>, is_traced: bool) -> World {
        let store = Store { members: [Some(0); NODES], ..Store::default() };
        let mut world =
            World { rng: Rng::with_seed(seed), defect, is_traced, backup: store.clone(), store, ..World::default() };
        if scope != Scope::Jobs {
            world.create_volume();
            world.volume().has_outsiders = scope == Scope::Outsiders;
        }
        world
    }

    pub fn run(&mut self) -> Option<Violation> {
        // Each history has its own mix, so that rare combinations are frequent in some.
        let (commands, failures) = (self.choose_commands(), self.choose_failures());
        let (jobs, pace) = (self.rng.usize(1..=3), self.pick(&[6, 15, 40]));
        self.flakiness = self.pick(&[0, 0, 3, 15]);
        for _ in 0..self.rng.usize(5..64) {
            match self.rng.u8(..10) {
                0..5 => self.issue_one_of(&commands, jobs),
                5..8 => self.inject_one_of(&failures),
                _ => self.repair_one(),
            }
            for _ in 0..self.rng.usize(..pace) {
                if self.volume.is_some() && self.chance(25) {
                    self.use_volume();
                }
                let patience_ms = if self.chance(15) { 5000 } else { 0 };
                if !self.step(patience_ms) {
                    break;
                }
            }
            if self.violation.is_some() {
                return self.violation;
            }
        }
        self.end_failures();
        if self.volume.is_some() {
            (0..LAST_VOLUME_STEPS).all(|_| self.step(u64::MAX));
            self.check_protection();
            self.volume = None;
        }
        for _ in 0..2 {
            self.settle();
            if std::mem::take(&mut self.has_stray_write) {
                (0..NODES).for_each(|node| self.request_sweep(node));
            }
            (0..NODES).for_each(|node| self.fail_over(node));
        }
        self.settle();
        self.check_rest();
        self.violation
    }

    pub fn settle(&mut self) {
        if (0..SETTLING_STEPS_MAX).all(|_| self.step(u64::MAX)) {
            self.violate(Violation::NoRest, None);
        }
    }

    /// Takes one of the steps that are due, or else the next within `patience_ms`. Returns whether there was one.
    fn step(&mut self, patience_ms: u64) -> bool {
        let (mut rng, mut next) = (self.rng.fork(), None);
        let mut offer = |at_ms: Option<u64>, step| {
            let Some(at_ms) = at_ms else { return };
            let rank = (at_ms.saturating_sub(self.now_ms), rng.u32(..));
            if rank.0 <= patience_ms && next.is_none_or(|(best, _)| rank < best) {
                next = Some((rank, step));
            }
        };
        for (job, slots) in self.slots.iter().enumerate() {
            for (node, slot) in slots.iter().enumerate() {
                if let Some(driver) = &slot.driver {
                    offer(driver.due_ms, Step::Driver((job, node)));
                    offer(driver.has_event().then_some(0), Step::Watcher((job, node)));
                }
                if let Some(Shim { is_dying: true, .. } | Shim { phase: Phase::Starting(..), .. }) = slot.shim {
                    offer(Some(0), Step::Shim((job, node)));
                }
            }
        }
        (0..NODES).for_each(|node| offer(self.nodes[node].sweep_at_ms, Step::Sweep(node)));
        self.transfers.iter().enumerate().for_each(|(index, it)| offer(Some(it.due_ms), Step::Transfer(index)));
        for (index, (_, new)) in self.handovers.iter().enumerate() {
            let mut drivers = self.slots.get(*new).into_iter().flatten().flat_map(|slot| &slot.driver);
            offer(
                drivers.all(|driver| !driver.machine.is_new() || driver.waiting.is_empty()).then_some(0),
                Step::Handover(index),
            );
        }
        for (index, stop) in self.stops.iter().enumerate() {
            offer((self.store.jobs[stop.place.0].claim != Some(stop.owner)).then_some(0), Step::Stop(index));
        }
        self.delayed.iter().enumerate().for_each(|(index, it)| offer(Some(it.0), Step::Transaction(index)));
        let Some(((wait_ms, _), step)) = next.filter(|_| self.violation.is_none()) else { return false };
        self.now_ms += wait_ms + self.rng.u64(1..20);
        self.steps += 1;
        match step {
            Step::Driver(place) => self.step_driver(place),
            Step::Watcher(place) => self.step_watcher(place),
            Step::Shim(place) => self.step_shim(place),
            Step::Sweep(node) => self.sweep(node),
            Step::Transfer(index) => self.step_transfer(index),
            Step::Handover(index) => {
                let (place, _) = self.handovers.swap_remove(index);
                self.notify(place, Event::Finished);
            }
            Step::Stop(index) => {
                let stop = self.stops.swap_remove(index);
                self.end_stop(stop);
            }
            Step::Transaction(index) => {
                let (_, transaction) = self.delayed.swap_remove(index);
                self.apply(&transaction);
            }
        }
        true
    }

    pub fn chance(&mut self, percent: u8) -> bool {
        self.rng.u8(..100) < percent
    }

    pub fn flakes(&mut self) -> bool {
        self.chance(self.flakiness)
    }

    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.rng.usize(..choices.len())]
    }

    pub fn jobs(&self) -> std::ops::Range<JobId> {
        0..self.slots.len()
    }

    pub fn places(&self) -> Vec<Place> {
        self.jobs().flat_map(|job| (0..NODES).map(move |node| (job, node))).collect()
    }

    /// Whether a node's daemon runs, and reaches the store.
    pub fn is_online(&self, node: NodeId) -> bool {
        !self.nodes[node].is_daemon_down && !self.nodes[node].is_disconnected
    }

    pub fn reach_store(&mut self, node: NodeId) -> Result<(), Failure<Error>> {
        if self.is_online(node) && !self.flakes() { Ok(()) } else { Err(Failure::Store("unreachable")) }
    }

    pub fn transact(&mut self, node: NodeId, transaction: Transaction) -> Result<(), Failure<Error>> {
        self.reach_store(node)?;
        if self.flakes() {
            let at_ms = self.now_ms + self.pick(&[0, 200, 5000]);
            self.delayed.push((at_ms, transaction));
            return Err(Failure::Store("delayed"));
        }
        match (self.apply(&transaction), self.flakes()) {
            (_, true) => Err(Failure::Store("the reply is lost")),
            (true, _) => Ok(()),
            (false, _) => Err(Failure::Conflict),
        }
    }

    /// Replaces the records of a job that a node has just read.
    pub fn rewrite(&mut self, (job, node): Place, after: Records) -> Result<(), Failure<Error>> {
        let (restore, before) = (self.store.restore, self.store.jobs[job]);
        self.transact(node, Transaction { job, restore, before, after, guard: None, volume: None })
    }

    fn apply(&mut self, transaction: &Transaction) -> bool {
        let write = transaction.volume.map(|index| self.volume_writes[index].clone());
        if !self.store.accepts(transaction) || write.as_ref().is_some_and(|(before, _)| *before != self.store.volume) {
            return false;
        }
        if let Some((_, after)) = write {
            trace!(self, "store: the volume has {after:?}");
            self.store.volume = Some(after);
        }
        self.set_records(transaction.job, transaction.after);
        true
    }

    /// Changes a job's records, and tells the daemons, which watch the claims.
    pub fn set_records(&mut self, job: JobId, records: Records) {
        trace!(self, "store: job {job} has {records:?}");
        let former = std::mem::replace(&mut self.store.jobs[job], records);
        let Some(claim) = records.claim.filter(|_| records.claim != former.claim) else { return };
        for node in 0..NODES {
            if node != claim.node && self.is_online(node) {
                self.notify((job, node), Event::StoreChanged);
            } else if node == claim.node && self[(job, node)].driver.is_none() {
                self.request_sweep(node);
            }
        }
    }
}

impl Index<Place> for World {
    type Output = Slot;

    fn index(&self, (job, node): Place) -> &Slot {
        &self.slots[job][node]
    }
}

impl IndexMut<Place> for World {
    fn index_mut(&mut self, (job, node): Place) -> &mut Slot {
        &mut self.slots[job][node]
    }
}
