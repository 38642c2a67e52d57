//! The job's health checks, which the control thread runs, so that they need no daemon.
//!
//! [`monitor`] schedules the probes, [`probe`] runs one, and [`record`] derives the verdict. [`activity`] serves
//! `migd run --wait` for jobs without a check.
//!
//! No probe runs during a migration, including its post-copy phase, and one that a migration overlaps has no result.
//! The record is transferred in the migration's offer.

pub mod activity;
pub mod monitor;
pub mod probe;
mod record;

use api::{HealthCheck, HealthReport, HealthState, JobDefinition, JobSpec, Lifecycle};
use host::paths::JobPaths;
use nix::libc::{SIGINT, SIGTERM};
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::suspension::Suspension;
use record::Record;

/// The job's check and its results.
#[derive(Debug)]
pub struct Health {
    state: Mutex<State>,
    /// The number of [`Suspension`]s. Every notification cancels the probe in flight.
    suspensions: watch::Sender<usize>,
    changes: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct State {
    check: Option<HealthCheck>,
    lifecycle: Lifecycle,
    /// Whether the job's node restarts it after a failure.
    is_restarted: bool,
    record: Record,
}

impl State {
    /// Whether the job is to be terminated, so that it is restarted.
    fn needs_restart(&self) -> bool {
        let is_wanted = self.is_restarted && self.check.as_ref().is_some_and(|check| check.restart);
        is_wanted && self.record.report.state == HealthState::Unhealthy && !self.record.is_stopping
    }
}

/// The description of the job in a migration's offer. It also decodes as a [`JobSpec`].
#[derive(Serialize, Deserialize)]
struct Offered<S> {
    #[serde(flatten)]
    spec: S,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    health: Option<Record>,
}

impl Health {
    /// The health of a job that hasn't been probed yet.
    pub fn new(paths: &JobPaths) -> Health {
        let health =
            Health { state: Mutex::default(), suspensions: watch::Sender::new(0), changes: watch::Sender::default() };
        health.reload(paths);
        health
    }

    /// The job's health; `None` if it has no check.
    pub fn report(&self) -> Option<HealthReport> {
        let state = self.state.lock();
        state.check.as_ref().map(|_| state.record.report.clone())
    }

    /// Notifies whenever [`Health::report`] may have changed.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Cancels the probe in flight and suspends the checks. They resume with the current definition of the job.
    pub fn suspend(&self) -> Suspension {
        Suspension::new(&self.suspensions)
    }

    /// Forgets all results, for a new version of the job.
    pub fn reset(&self) {
        let _restarts_the_monitor = self.suspend();
        self.lock().record = Record::default();
    }

    /// Drops the check and its results, because its container has been removed.
    pub fn forget(&self) {
        let mut state = self.lock();
        (state.check, state.record) = Default::default();
    }

    /// Records a signal that an operator sends to the job.
    pub fn note_signal(&self, signal: i32) {
        let mut state = self.lock();
        state.record.is_stopping |= [SIGTERM, SIGINT, state.lifecycle.stop_signal].contains(&signal);
    }

    /// The signal with which the job was asked to exit because it is unhealthy, if it was.
    pub fn terminated_with(&self) -> Option<i32> {
        self.lock().record.terminated_with
    }

    /// Encodes the job's specification, which may have further fields, and its health for a migration's offer.
    pub fn offer(&self, spec: impl Serialize) -> serde_json::Result<Vec<u8>> {
        let state = self.lock();
        host::json::to_vec(&Offered { spec, health: state.check.as_ref().map(|_| state.record.clone()) })
    }

    /// Continues with the results in the source's [`Health::offer`].
    pub fn take_offer(&self, offer: &[u8]) {
        let offered = serde_json::from_slice::<Offered<JobSpec>>(offer).ok();
        self.lock().record = offered.and_then(|offered| offered.health).unwrap_or_default();
    }

    /// Reads the check from the job's definition, and returns it. Keeps the previous one if the file is unreadable.
    fn reload(&self, paths: &JobPaths) -> Option<HealthCheck> {
        let definition = JobDefinition::read(paths);
        let mut state = self.lock();
        match definition {
            Ok(Some(definition)) => {
                state.is_restarted = definition.restart_policy().is_local();
                (state.check, state.lifecycle) = (definition.health, definition.lifecycle);
            }
            Ok(None) => state.check = None,
            Err(error) => tracing::warn!(%error, "can't read the job's health check"),
        }
        state.check.clone()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        let state = self.state.lock();
        // A watcher reads the state only once the caller has released it.
        self.changes.send_replace(());
        state
    }
}
