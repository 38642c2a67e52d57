//! Runs the migrations of jobs in the background, a few per node at a time.
//!
//! A daemon completes or aborts a migration without its client, so nothing here needs to outlast the controller.

use std::collections::HashMap;
use std::sync::Arc;

use api::{Client, ClientError, HistoryQuery, MigrationEvent, MigrationOptions, MigrationOutcome, request};
use kube::runtime::reflector::ObjectRef;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};

use super::objects::describe;
use super::plan::Transfer;
use super::resource::{Failure, Obstacle, PodMigration, Reason};

type Key = ObjectRef<PodMigration>;

pub struct Transfers {
    daemon: Client,
    per_node: usize,
    slots: Mutex<HashMap<String, Arc<Semaphore>>>,
    entries: Mutex<HashMap<Key, Tracked>>,
}

#[derive(Default)]
struct Tracked {
    state: Transfer,
    downtime_us: Option<u64>,
    dequeue: Arc<Notify>,
    ended: Arc<Notify>,
}

impl Transfers {
    pub fn new(daemon: Client, per_node: usize) -> Transfers {
        Transfers { daemon, per_node, slots: Mutex::default(), entries: Mutex::default() }
    }

    /// Waits for the end of a transfer that was busy.
    pub async fn ended(&self, key: &Key) {
        let ended = lock(&self.entries).get(key).map(|entry| Arc::clone(&entry.ended));
        if let Some(ended) = ended {
            ended.notified().await;
        }
    }

    pub fn state(&self, key: &Key) -> Transfer {
        lock(&self.entries).get(key).map(|entry| entry.state.clone()).unwrap_or_default()
    }

    /// Migrates a job as soon as node `from` has a free slot.
    pub fn start(self: &Arc<Self>, key: Key, job: String, from: &str, to: String) {
        let entry = Tracked { state: Transfer::Busy { to: to.clone() }, ..Tracked::default() };
        let (this, dequeue) = (Arc::clone(self), Arc::clone(&entry.dequeue));
        lock(&self.entries).insert(key.clone(), entry);
        let new_slots = || Arc::new(Semaphore::new(self.per_node));
        let slots = Arc::clone(lock(&self.slots).entry(from.to_owned()).or_insert_with(new_slots));
        tokio::spawn(async move {
            let outcome = tokio::select! {
                _slot = slots.acquire() => this.migrate(job, &to).await,
                () = dequeue.notified() => Err(Failure::new(Reason::Cancelled, "it was cancelled")),
            };
            if let Some(entry) = lock(&this.entries).get_mut(&key) {
                entry.downtime_us = outcome.as_ref().ok().copied();
                entry.state = outcome.map_or_else(|failure| Transfer::Failed { to, failure }, |_| Transfer::Idle);
                entry.ended.notify_one();
            }
        });
    }

    /// Asks for the abort of a transfer, which an earlier controller may have started. It can be too late for that.
    pub async fn cancel(&self, key: &Key, job: &str) {
        if let Some(entry) = lock(&self.entries).get(key) {
            entry.dequeue.notify_one();
        }
        if let Err(error) = self.daemon.call(&request::CancelMigration::new(job.to_owned())).await {
            tracing::debug!(job, %error, "no migration was cancelled");
        }
    }

    /// The downtime of a job's last migration, if that was measured.
    pub async fn downtime_us(&self, key: &Key, job: &str) -> Option<u64> {
        if let Some(known) = lock(&self.entries).get(key).and_then(|entry| entry.downtime_us) {
            return Some(known);
        }
        let query = HistoryQuery { job: Some(job.to_owned()), last: Some(1), ..HistoryQuery::default() };
        self.daemon.call(&request::History::new(query)).await.ok()?.migrations.pop()?.downtime_us
    }

    pub fn forget(&self, key: &Key) {
        lock(&self.entries).remove(key);
    }

    /// Returns the downtime in microseconds. There is no dry run, since a migration begins with the same checks.
    async fn migrate(&self, job: String, to: &str) -> Result<u64, Failure> {
        let failed = |cause: String| format!("the migration of job {job} to node {to} failed: {cause}");
        let outcome = self.outcome(&job, to).await;
        let outcome = outcome.map_err(|error| Failure::new(Reason::Interrupted, failed(describe(&error))))?;
        if let MigrationOutcome::Moved(summary) = &outcome {
            return Ok(summary.downtime_us);
        }
        let obstacles = outcome.obstacles();
        let reason = if api::are_transient(obstacles) { Reason::Interrupted } else { Reason::Obstacle };
        let causes = Vec::from_iter(obstacles.iter().take(3).map(ToString::to_string)).join("; ");
        let convert = |api::Obstacle { code, message, remedy, .. }| Obstacle { code, message, remedy };
        Err(Failure { reason, message: failed(causes), obstacles: obstacles.iter().cloned().map(convert).collect() })
    }

    async fn outcome(&self, job: &str, to: &str) -> Result<MigrationOutcome, ClientError> {
        let request = request::Migrate::new(job.to_owned(), to.to_owned(), MigrationOptions::default());
        let (_, mut events) = self.daemon.stream(&request).await?;
        loop {
            match events.receive::<MigrationEvent>().await.map_err(|error| self.daemon.broken(error))? {
                Some(MigrationEvent::Done(outcome)) => return Ok(outcome),
                Some(MigrationEvent::Failed(error)) => return Err(error.into()),
                Some(_) => {}
                None => return Err(self.daemon.broken(std::io::ErrorKind::UnexpectedEof.into())),
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}
