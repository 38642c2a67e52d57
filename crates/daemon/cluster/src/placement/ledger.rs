//! The jobs that are on their way to this node, or so new that its measured load doesn't include them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use daemon_node::peer::protocol::placement::Applicant;
use parking_lot::{Mutex, MutexGuard};

/// How long a reservation lasts if the node that made it fails to release it.
const RESERVATION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a job runs until its smoothed load has reached 90% of its demand.
const SETTLING_TIME: Duration = Duration::from_secs(6);

/// How far a job has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// A node has chosen this one for the job.
    Reserved(Instant),
    /// This node has accepted the job, and is starting or receiving it.
    Claimed,
    /// That has ended. If it succeeded, the job is in the registry.
    Settling(Instant),
}

#[derive(Debug)]
pub(crate) struct Booking {
    pub job: Applicant,
    pub stage: Stage,
    token: u64,
}

/// The entries, and the number of those that were ever made.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    entries: Vec<Booking>,
    version: u64,
}

impl Ledger {
    pub(crate) fn entries(&self) -> &[Booking] {
        &self.entries
    }

    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// Enters a reservation, and returns its token.
    pub(crate) fn reserve(&mut self, job: Applicant) -> u64 {
        self.push(job, Stage::Reserved(Instant::now()))
    }

    /// Removes a reservation whose job has not come.
    pub(crate) fn release(&mut self, token: u64) {
        self.entries.retain(|entry| entry.token != token || !matches!(entry.stage, Stage::Reserved(_)));
    }

    fn push(&mut self, job: Applicant, stage: Stage) -> u64 {
        self.version += 1;
        self.entries.push(Booking { job, stage, token: self.version });
        self.version
    }

    /// Enters an accepted job in place of its reservation, whose demand it keeps.
    fn claim(&mut self, mut job: Applicant, is_new: bool) -> u64 {
        let reserved_for = |name: &str| {
            self.entries.iter().position(|entry| matches!(entry.stage, Stage::Reserved(_)) && entry.job.name == name)
        };
        if let Some(index) = reserved_for(&job.name).or_else(|| reserved_for("").filter(|_| is_new)) {
            job.demand = self.entries.remove(index).job.demand;
        }
        self.entries.retain(|entry| entry.stage == Stage::Claimed || entry.job.name != job.name);
        self.push(job, Stage::Claimed)
    }
}

/// The node's ledger.
#[derive(Debug, Clone, Default)]
pub(crate) struct SharedLedger(Arc<Mutex<Ledger>>);

impl SharedLedger {
    /// Locks the ledger, and removes the entries that have expired.
    pub(crate) fn lock(&self) -> MutexGuard<'_, Ledger> {
        // The entries are valid between any two changes.
        let mut ledger = self.0.lock();
        ledger.entries.retain(|entry| match entry.stage {
            Stage::Reserved(since) => since.elapsed() < RESERVATION_TIMEOUT,
            Stage::Claimed => true,
            Stage::Settling(since) => since.elapsed() < SETTLING_TIME,
        });
        ledger
    }

    /// Enters a job that `is_new` or migrating, if `check` accepts it. No other job is entered in between.
    ///
    /// # Errors
    /// The error of `check`.
    pub(crate) fn claim<E>(
        &self,
        job: Applicant,
        is_new: bool,
        check: impl FnOnce(&Ledger, &Applicant) -> Result<(), E>,
    ) -> Result<AdmittedJob, E> {
        let mut ledger = self.lock();
        check(&ledger, &job)?;
        Ok(AdmittedJob { ledger: self.clone(), token: ledger.claim(job, is_new) })
    }
}

/// Counts a job as one of this node. Keep it until the job and its definition are in the registry.
#[derive(Debug)]
pub struct AdmittedJob {
    ledger: SharedLedger,
    token: u64,
}

impl Drop for AdmittedJob {
    fn drop(&mut self) {
        if let Some(entry) = self.ledger.lock().entries.iter_mut().find(|entry| entry.token == self.token) {
            entry.stage = Stage::Settling(Instant::now());
        }
    }
}
