//! The jobs of this node: for each its driver, and a [`LocalJob`] for its latest run.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use api::{
    ApiError, ExitFile, JobDefinition, JobFile, JobId, JobSpec, JobStorage, ShimStatus, StorageSnapshot, TransferReply,
};
use host::paths::{JobPaths, StatePaths};
use lifecycle::Operation;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore, SemaphorePermit, watch};

use super::handle::{Event, JobHandle, Reservation};
use super::phase::{Detail, PhaseCell};
use crate::task::boxed;

pub use super::phase::{JobStatus, Phase};

/// How many drivers may use the store at once for work that no client waits for, as after a restore.
const BACKGROUND_TURNS: usize = 8;

/// What has happened to a job's latest migration from this node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DepartureState {
    /// A client has asked to abort it.
    pub is_cancelled: bool,
    /// The job is paused, and waits for its files.
    pub is_paused: bool,
    /// The job runs on the target.
    pub is_committed: bool,
}

/// One run of a job on this node.
#[derive(Debug)]
pub struct LocalJob {
    /// The job file with which its shim was started. [`LocalJob::spec`] has the current command and limits.
    pub file: Arc<JobFile>,
    /// The paths in the job's directory.
    pub paths: JobPaths,
    /// The job's driver.
    pub handle: JobHandle,
    /// The version of the shim, once it was asked for.
    pub(super) shim_version: OnceLock<String>,
    /// The shim's latest report, while it sends every change.
    pub report: Mutex<Option<ShimStatus>>,
    /// The state of the job's storage when it was last examined.
    pub storage_health: Mutex<api::StorageHealth>,
    /// Whether the last check found that no node could replace the job.
    pub is_failover_blocked: AtomicBool,
    /// The state of the job's standby copy, while a task keeps one.
    standby: Mutex<Option<api::StandbyStatus>>,
    status: PhaseCell,
    /// The target of the migration in progress.
    migration_target: Mutex<Option<String>>,
    departure_state: watch::Sender<DepartureState>,
    /// The outcome of the migration that began at this epoch, if it was decided while the store was unreachable.
    decision: Mutex<Option<(u64, TransferReply)>>,
    witness: Mutex<Option<String>>,
    /// Whether the cluster has reassigned the job's addresses.
    cut_off: AtomicBool,
    /// The state of the job's files when it was last paused for a checkpoint.
    snapshot: Mutex<Option<StorageSnapshot>>,
}

/// The machine's reservation for a migration, with that migration's target.
#[derive(Debug)]
pub struct Departure {
    job: Arc<LocalJob>,
    _reservation: Option<Reservation>,
}

impl Drop for Departure {
    fn drop(&mut self) {
        *self.job.migration_target() = None;
    }
}

impl LocalJob {
    /// The run that the job's description is for.
    ///
    /// # Errors
    /// If the job has never had a claim.
    pub fn new(handle: JobHandle, paths: &StatePaths) -> Result<Arc<Self>, ApiError> {
        let file = handle.description().file.ok_or_else(|| ApiError::internal("the job has no addresses yet"))?;
        Ok(Arc::new(Self {
            status: PhaseCell::new(file.epoch),
            paths: paths.job(file.spec.id.as_str()),
            file,
            handle,
            shim_version: OnceLock::new(),
            report: Mutex::default(),
            storage_health: Mutex::default(),
            is_failover_blocked: AtomicBool::new(false),
            standby: Mutex::default(),
            migration_target: Mutex::default(),
            departure_state: watch::Sender::default(),
            decision: Mutex::default(),
            witness: Mutex::default(),
            cut_off: AtomicBool::new(false),
            snapshot: Mutex::default(),
        }))
    }

    /// The job's file with the changes since its shim was started.
    pub fn current_file(&self) -> Arc<JobFile> {
        Arc::clone(self.handle.status().description.file.as_ref().unwrap_or(&self.file))
    }

    /// The job's current specification.
    pub fn spec(&self) -> JobSpec {
        self.current_file().spec.clone()
    }

    pub fn definition(&self) -> Option<JobDefinition> {
        self.handle.status().description.definition.as_deref().cloned()
    }

    pub fn tcp_engine(&self) -> api::TcpEngine {
        self.handle.status().description.definition.as_ref().map(|it| it.tcp_engine()).unwrap_or_default()
    }

    /// Where the job may run.
    pub fn constraints(&self) -> api::Constraints {
        self.handle.status().description.definition.as_ref().map(|it| it.constraints.clone()).unwrap_or_default()
    }

    /// Whether the job is being updated or terminated, which keeps it from migrating.
    pub fn is_busy(&self) -> bool {
        let status = self.handle.status();
        status.operation == Some(Operation::Update) || status.state.stop_signal.is_some()
    }

    /// The job's volumes and private directories.
    pub fn storage(&self) -> JobStorage {
        self.handle.status().description.storage.storage.clone()
    }

    /// The state of the job's files when it was last paused for a checkpoint.
    pub fn snapshot(&self) -> MutexGuard<'_, Option<StorageSnapshot>> {
        self.snapshot.lock()
    }

    /// The state of the job's standby copy, while a task keeps one.
    pub fn standby(&self) -> MutexGuard<'_, Option<api::StandbyStatus>> {
        self.standby.lock()
    }

    fn migration_target(&self) -> MutexGuard<'_, Option<String>> {
        self.migration_target.lock()
    }

    /// Records the target of the migration that has this reservation. Without one, it only checks a run that has ended.
    pub fn depart(self: &Arc<Self>, reservation: Option<Reservation>, to: &str) -> Departure {
        self.departure_state.send_replace(DepartureState::default());
        *self.migration_target() = Some(to.to_owned());
        Departure { job: Arc::clone(self), _reservation: reservation }
    }

    /// The state of the latest migration that this daemon process began.
    pub fn departure_state(&self) -> &watch::Sender<DepartureState> {
        &self.departure_state
    }

    /// The node that still has pages of the job, during post-copy.
    #[boxed]
    pub async fn pages_at(&self) -> Option<String> {
        self.shim().status().await.ok()?.pages_at
    }

    /// Whether the job's shim responds.
    #[boxed]
    pub async fn responds(&self) -> bool {
        self.shim().status().await.is_ok()
    }

    /// Records the outcome of the migration that began at this epoch, when the store is unreachable.
    pub fn decide(&self, epoch: u64, decision: TransferReply) {
        *self.decision.lock() = Some((epoch, decision));
    }

    /// The outcome that [`LocalJob::decide`] recorded for the migration that began at this epoch.
    pub fn decision(&self, epoch: u64) -> Option<TransferReply> {
        let decision = self.decision.lock();
        decision.as_ref().filter(|(decided, _)| *decided == epoch).map(|(_, decision)| decision.clone())
    }

    /// The node that may declare this run lost.
    pub fn witness(&self) -> Option<String> {
        self.witness.lock().clone().filter(|_| self.ended().is_none())
    }

    /// Returns the former witness.
    pub fn set_witness(&self, witness: Option<String>) -> Option<String> {
        std::mem::replace(&mut self.witness.lock(), witness)
    }

    /// Records that the job's addresses were reassigned. Returns `false` if that was already known.
    pub fn cut_off(&self) -> bool {
        self.handle.notify(Event::Disowned);
        !self.cut_off.swap(true, Ordering::Relaxed)
    }

    /// Whether the cluster has reassigned the job's addresses.
    pub fn is_cut_off(&self) -> bool {
        self.cut_off.load(Ordering::Relaxed)
    }

    /// Whether this daemon is migrating the job to another node.
    pub fn is_departing(&self) -> bool {
        self.migration_target().is_some()
    }

    /// The target of the migration in progress, even if a previous daemon process began it.
    pub fn destination(&self) -> Option<String> {
        self.migration_target().clone().or(match self.status().phase {
            Phase::Moving { to } => Some(to),
            _ => None,
        })
    }

    pub fn id(&self) -> JobId {
        self.file.spec.id
    }

    /// The job's name and short ID, for messages.
    pub fn label(&self) -> String {
        format!("{} ({})", self.file.spec.name, self.id().short())
    }

    /// An event of this job, now.
    pub fn event(&self, action: &str) -> api::Event {
        api::Event::of_job(action, &self.file.node.name, &self.file.spec.name, self.id().as_str())
    }

    /// The job's phase and epoch now.
    pub fn status(&self) -> JobStatus {
        self.status.borrow().clone()
    }

    /// Reports an event of this run to the job's machine, and waits until the phase reflects it.
    #[boxed]
    pub async fn report(&self, event: Event, detail: Detail) {
        self.handle.report_for_run(event, &self.status, detail).await;
    }

    /// Adds a detail to what the machine knows of this run.
    pub fn explain(&self, detail: Detail) {
        let progress = self.handle.status().progress;
        self.status.derive(progress, detail);
    }

    /// When the job is to be restarted, if this run has exited and the job keeps its name for that.
    pub fn restart_at_ms(&self) -> Option<u64> {
        self.ended().and_then(|_| self.handle.status().restart_at_ms)
    }

    /// How the job exited, if it has.
    pub fn ended(&self) -> Option<ExitFile> {
        match &self.status.borrow().phase {
            Phase::Ended(ended) => Some(ended.clone()),
            _ => None,
        }
    }

    /// Waits up to `limit` for the job's name and addresses to be released, unless it keeps them for a restart or
    /// for the delivery of its last data.
    #[boxed]
    pub async fn wait_released(&self, limit: Duration) {
        let released = async {
            self.wait(limit, |phase| matches!(phase, Phase::Ended(_))).await;
            self.handle
                .wait(limit, |it| it.is_released || it.is_delivering || it.restart_at_ms.is_some() || !it.has_exited)
                .await;
        };
        // The job's exit must be reported even if the store is unreachable.
        let _ = tokio::time::timeout(limit, released).await;
    }

    /// Waits until the phase satisfies a condition; `None` when that takes longer than `limit`.
    pub async fn wait(&self, limit: Duration, mut until: impl FnMut(&Phase) -> bool) -> Option<JobStatus> {
        let mut receiver = self.status.subscribe();
        let found = tokio::time::timeout(limit, receiver.wait_for(|status| until(&status.phase))).await;
        // The sender lives as long as `self`, so only the timeout can fail.
        found.ok()?.ok().map(|status| status.clone())
    }
}

/// A job's driver, and its latest run unless it is new.
type HandleAndRun = (JobHandle, Option<Arc<LocalJob>>);

/// The jobs of this node by ID.
#[derive(Debug)]
pub struct Registry {
    jobs: Mutex<HashMap<JobId, HandleAndRun>>,
    /// IDs of jobs that run on this node but whose files are missing or unreadable.
    strays: Mutex<HashSet<JobId>>,
    arrivals: AtomicUsize,
    sweep: Notify,
    background: Semaphore,
}

/// Counts one job as arriving until it is dropped; see [`Registry::begin_arrival`].
pub struct Arrival<'a>(&'a AtomicUsize);

impl Drop for Arrival<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl Default for Registry {
    fn default() -> Registry {
        let (jobs, strays, arrivals, sweep) = Default::default();
        Registry { jobs, strays, arrivals, sweep, background: Semaphore::new(BACKGROUND_TURNS) }
    }
}

impl Registry {
    fn lock(&self) -> MutexGuard<'_, HashMap<JobId, HandleAndRun>> {
        self.jobs.lock()
    }

    /// The latest run of the job with this ID.
    pub fn get(&self, id: JobId) -> Option<Arc<LocalJob>> {
        self.lock().get(&id)?.1.clone()
    }

    /// The driver of the job with this ID.
    pub fn handle(&self, id: JobId) -> Option<JobHandle> {
        Some(self.lock().get(&id)?.0.clone())
    }

    /// All drivers, with their jobs' IDs.
    pub fn handles(&self) -> Vec<(JobId, JobHandle)> {
        self.lock().iter().map(|(id, (handle, _))| (*id, handle.clone())).collect()
    }

    /// Reports an event to a job's driver, if this node has the job.
    pub fn notify(&self, id: JobId, event: Event) {
        if let Some(handle) = self.handle(id) {
            handle.notify(event);
        }
    }

    fn strays(&self) -> MutexGuard<'_, HashSet<JobId>> {
        self.strays.lock()
    }

    /// Records a running job whose files are missing or unreadable.
    pub fn add_stray(&self, id: JobId) {
        self.strays().insert(id);
    }

    /// Records that a job passed to [`Registry::add_stray`] has exited.
    pub fn remove_stray(&self, id: JobId) {
        self.strays().remove(&id);
    }

    /// Whether the job with this ID is registered, or runs on this node without its files.
    pub fn is_here(&self, id: JobId) -> bool {
        self.lock().contains_key(&id) || self.strays().contains(&id)
    }

    /// Whether any job has not exited.
    pub fn any_runs(&self) -> bool {
        !self.strays().is_empty() || self.all().iter().any(|job| !matches!(job.status().phase, Phase::Ended(_)))
    }

    /// Adds a job. Returns `false` if its ID is already registered.
    pub fn insert(&self, id: JobId, handle: JobHandle) -> bool {
        let mut jobs = self.lock();
        !jobs.contains_key(&id) && jobs.insert(id, (handle, None)).is_none()
    }

    /// Sets a job's latest run.
    pub fn set_run(&self, id: JobId, run: Option<Arc<LocalJob>>) {
        if let Some((_, latest)) = self.lock().get_mut(&id) {
            *latest = run;
        }
    }

    /// Counts a job that another node is offering to this one. Call this before
    /// [`refuse_if_drained`](crate::node::members::Members::refuse_if_drained), so that a concurrent drain either
    /// sees the arrival or causes its refusal.
    pub fn begin_arrival(&self) -> Arrival<'_> {
        self.arrivals.fetch_add(1, Ordering::SeqCst);
        Arrival(&self.arrivals)
    }

    /// The number of jobs that other nodes are offering to this one.
    pub fn arrivals(&self) -> usize {
        self.arrivals.load(Ordering::SeqCst)
    }

    /// Asks for a sweep.
    pub fn request_sweep(&self) {
        self.sweep.notify_one();
    }

    #[boxed]
    pub async fn sweep_requested(&self) {
        self.sweep.notified().await;
    }

    /// Waits for a turn at the store.
    pub async fn background_turn(&self) -> SemaphorePermit<'_> {
        self.background.acquire().await.expect("it is never closed")
    }

    pub fn remove(&self, id: JobId) {
        self.lock().remove(&id);
    }

    /// All jobs, the oldest first.
    pub fn all(&self) -> Vec<Arc<LocalJob>> {
        let mut jobs: Vec<_> = self.lock().values().filter_map(|(_, run)| run.clone()).collect();
        jobs.sort_by_key(|job| (job.file.spec.created_ms, job.id()));
        jobs
    }
}
