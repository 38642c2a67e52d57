//! The registry of this node's jobs: one [`LocalJob`] for each directory under `STATE/jobs`.
//!
//! A job's shim reports the job's phase over a watch connection, and `exit.json` holds its exit status. The daemon can
//! therefore rebuild the registry after a restart.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, Once, OnceLock, PoisonError};
use std::time::Duration;

use api::{
    ApiError, ErrorKind, Exit, ExitFile, JobDefinition, JobFile, JobSpec, JobStorage, Reply, ShimReport, ShimRequest,
    StorageFile, StorageSnapshot, TransferReply, frame,
};
use host::paths::JobPaths;
use tokio::sync::{Notify, watch};

use super::state::{History, StoredState};
use crate::state_dir::write_json;

/// Timeout of an ordinary request to a shim.
pub const SHIM_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a request for which the shim scans all processes and file descriptors of its job.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(60);

/// A job's lifecycle phase, as seen from this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Phase {
    /// The shim was started and has not reported anything yet.
    Starting,
    /// The job is migrating to this node.
    Receiving,
    /// The job runs.
    Running,
    /// The job is migrating to another node.
    Moving {
        /// The target node.
        to: String,
    },
    /// The job's processes run on another node, and this node is the home node that keeps its sockets.
    Home {
        /// The node that runs the processes.
        to: String,
    },
    /// The shim died; the daemon is finding out what happened to the job.
    Unclear,
    /// This node won ownership of a migrating job but could not start it. The source may take it back.
    Unstarted,
    /// The job exited. Its log is kept until the job is removed. If it starts again, another [`LocalJob`] replaces this.
    Ended(ExitFile),
    /// The job could not be started or received. This phase is final, and the job's directory is deleted.
    Failed(ApiError),
    /// The job belongs to another node. This phase is final, and the job's directory is deleted.
    MovedAway {
        /// The new owner.
        to: String,
    },
}

/// Phase and epoch, which change together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobStatus {
    /// The job's phase.
    pub phase: Phase,
    /// The epoch under which this node owns or owned the job.
    pub epoch: u64,
}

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

/// The progress of the cleanup after a job's exit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Aftermath {
    /// The job's name and addresses have been released in the store.
    pub is_released: bool,
    /// The job keeps them, and is to be restarted at this Unix time in milliseconds.
    pub restart_at_ms: Option<u64>,
    /// The job's shim and processes are gone.
    pub is_settled: bool,
}

/// The state of a job that is started again, if its program can't be executed.
#[derive(Debug, Clone)]
pub enum Fallback {
    /// It has failed once more, and its restart policy applies.
    Failure,
    /// It has exited as before.
    Former(ExitFile, Box<History>),
}

/// One run of a job on this node.
#[derive(Debug)]
pub struct LocalJob {
    /// The job file with which its shim was started. [`LocalJob::spec`] has the current command and limits.
    pub file: JobFile,
    /// The paths in the job's directory.
    pub paths: JobPaths,
    /// The job's definition and history.
    pub state: StoredState,
    /// Set if the job has run in this directory before.
    pub fallback: Option<Fallback>,
    /// Why such a job could not be started.
    pub launch_error: OnceLock<ApiError>,
    /// Held while the job is started again or removed, or its intent changes. All runs of the job share it.
    pub transition: Arc<tokio::sync::Mutex<()>>,
    /// Held while the job's definition changes.
    pub redefinition: tokio::sync::Mutex<()>,
    /// Notified when a job that waits to be restarted has a new intent or policy.
    pub reconsider: Notify,
    /// Completed once the event of the job's exit has been emitted.
    pub exit_event: Once,
    /// The shim's latest report, while it sends every change.
    pub report: Mutex<Option<ShimReport>>,
    status: watch::Sender<JobStatus>,
    aftermath: watch::Sender<Aftermath>,
    /// The operations in progress that exclude a migration.
    operations: Mutex<Vec<&'static str>>,
    /// The target of the migration in progress. A shim performs only one migration at a time.
    migration_target: Mutex<Option<String>>,
    departure_state: watch::Sender<DepartureState>,
    /// The outcome of the migration that began at this epoch, if it was decided while the store was unreachable.
    decision: Mutex<Option<(u64, TransferReply)>>,
    /// Whether the cluster has reassigned the job's addresses.
    cut_off: AtomicBool,
    /// The content of the job's `storage.json`.
    storage: Mutex<StorageFile>,
    /// The state of the job's files when it was last paused for a checkpoint.
    snapshot: Mutex<Option<StorageSnapshot>>,
}

/// Reserves a job for one migration. Other migrations are refused until this is dropped.
#[derive(Debug)]
pub struct Departure(Arc<LocalJob>);

impl Drop for Departure {
    fn drop(&mut self) {
        *self.0.migration_target() = None;
    }
}

/// Keeps a job from migrating until this is dropped.
#[derive(Debug)]
pub struct Occupation<'a>(&'a LocalJob, &'static str);

impl Drop for Occupation<'_> {
    fn drop(&mut self) {
        let mut operations = self.0.operations();
        if let Some(index) = operations.iter().position(|operation| *operation == self.1) {
            operations.remove(index);
        }
    }
}

impl LocalJob {
    /// Creates the entry for a job whose shim is being started or is already running.
    pub fn new(file: JobFile, paths: JobPaths) -> Arc<Self> {
        Arc::new(Self::read(file, paths))
    }

    /// Creates the entry for the next run of this job.
    pub fn successor(&self, file: JobFile, fallback: Fallback) -> Arc<Self> {
        let (fallback, transition) = (Some(fallback), Arc::clone(&self.transition));
        Arc::new(Self { fallback, transition, ..Self::read(file, self.paths.clone()) })
    }

    fn read(file: JobFile, paths: JobPaths) -> Self {
        let status = watch::Sender::new(JobStatus { phase: Phase::Starting, epoch: file.epoch });
        let (migration_target, decision, cut_off) = (Mutex::default(), Mutex::default(), AtomicBool::new(false));
        let storage = Mutex::new(StorageFile::read(&paths).unwrap_or_else(|error| {
            tracing::error!(path = %paths.storage().display(), %error, "can't read the list of a job's volumes");
            StorageFile::default()
        }));
        Self {
            state: StoredState::read(&paths, &file.spec),
            file,
            paths,
            fallback: None,
            launch_error: OnceLock::new(),
            transition: Arc::default(),
            redefinition: tokio::sync::Mutex::default(),
            reconsider: Notify::new(),
            exit_event: Once::new(),
            report: Mutex::default(),
            status,
            aftermath: watch::Sender::default(),
            operations: Mutex::default(),
            migration_target,
            departure_state: watch::Sender::default(),
            decision,
            cut_off,
            storage,
            snapshot: Mutex::default(),
        }
    }

    /// The job's current specification.
    pub fn spec(&self) -> JobSpec {
        self.state.spec().clone()
    }

    /// The job's definition, with the volumes that migrations have added.
    pub fn definition(&self) -> Option<JobDefinition> {
        let mut definition = JobDefinition::clone(&*self.state.definition()?);
        // A power failure may have emptied `storage.json`.
        if let storage = self.storage()
            && storage != JobStorage::default()
        {
            definition.set_storage(&storage);
        }
        Some(definition)
    }

    /// Where the job may run.
    pub fn constraints(&self) -> api::Constraints {
        self.state.definition().map(|definition| definition.constraints.clone()).unwrap_or_default()
    }

    fn operations(&self) -> MutexGuard<'_, Vec<&'static str>> {
        self.operations.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Keeps the job from migrating while it is being `done`, such as "stopped". Several operations may do so at once.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if the job is migrating.
    pub fn occupy(&self, done: &'static str) -> Result<Occupation<'_>, ApiError> {
        // A migration reserves the job before it reads the operations, so one of the two sees the other.
        self.operations().push(done);
        let occupation = Occupation(self, done);
        let is_elsewhere = matches!(
            self.status().phase,
            Phase::Receiving | Phase::Unstarted | Phase::Home { .. } | Phase::MovedAway { .. }
        );
        if is_elsewhere || self.destination().is_some() {
            let message = format!("job {} can't be {done} while it is migrating", self.label());
            let hint = format!("wait for the migration, or abort it: migd move --cancel {}", self.file.spec.name);
            return Err(ApiError::new(ErrorKind::Conflict, message).hint(hint));
        }
        Ok(occupation)
    }

    /// An operation that keeps the job from migrating; see [`LocalJob::occupy`].
    pub fn operation(&self) -> Option<&'static str> {
        self.operations().first().copied()
    }

    /// The job's volumes and private directories.
    pub fn storage(&self) -> JobStorage {
        self.storage.lock().unwrap_or_else(PoisonError::into_inner).storage.clone()
    }

    /// Replaces the job's storage description. The new one must need no additional mounts.
    ///
    /// # Errors
    /// If `storage.json` can't be written.
    pub fn set_storage(&self, storage: JobStorage) -> io::Result<()> {
        let mut file = self.storage.lock().unwrap_or_else(PoisonError::into_inner).clone();
        file.storage = storage;
        self.set_storage_file(file)
    }

    /// Replaces the job's storage description and mounts. Call this before the shim creates the job's namespaces.
    ///
    /// # Errors
    /// If `storage.json` can't be written.
    pub fn set_storage_file(&self, file: StorageFile) -> io::Result<()> {
        let mut known = self.storage.lock().unwrap_or_else(PoisonError::into_inner);
        if *known != file {
            write_json(&self.paths.storage(), &file)?;
            *known = file;
        }
        Ok(())
    }

    /// The state of the job's files when it was last paused for a checkpoint.
    pub fn snapshot(&self) -> MutexGuard<'_, Option<StorageSnapshot>> {
        self.snapshot.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn migration_target(&self) -> MutexGuard<'_, Option<String>> {
        self.migration_target.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reserves the job for a migration to node `to`.
    ///
    /// # Errors
    /// The target of the migration that is already in progress.
    pub fn depart(self: &Arc<Self>, to: &str) -> Result<Departure, String> {
        let mut migration_target = self.migration_target();
        match &*migration_target {
            Some(node) => Err(node.clone()),
            None => {
                *migration_target = Some(to.to_owned());
                self.departure_state.send_replace(DepartureState::default());
                Ok(Departure(Arc::clone(self)))
            }
        }
    }

    /// The state of the latest migration that this daemon process began.
    pub fn departure_state(&self) -> &watch::Sender<DepartureState> {
        &self.departure_state
    }

    /// The node that still has pages of the job, during post-copy.
    pub async fn pages_at(&self) -> Option<String> {
        self.request::<ShimReport>(&ShimRequest::Status).await.ok()?.pages_at
    }

    /// Whether the job's shim responds.
    pub async fn responds(&self) -> bool {
        self.request::<ShimReport>(&ShimRequest::Status).await.is_ok()
    }

    /// Records the outcome of the migration that began at this epoch, when the store is unreachable.
    pub fn decide(&self, epoch: u64, decision: TransferReply) {
        *self.decision.lock().unwrap_or_else(PoisonError::into_inner) = Some((epoch, decision));
    }

    /// The outcome that [`LocalJob::decide`] recorded for the migration that began at this epoch.
    pub fn decision(&self, epoch: u64) -> Option<TransferReply> {
        let decision = self.decision.lock().unwrap_or_else(PoisonError::into_inner);
        decision.as_ref().filter(|(decided, _)| *decided == epoch).map(|(_, decision)| decision.clone())
    }

    /// Records that the job's addresses were reassigned. Returns `false` if that was already known.
    pub fn cut_off(&self) -> bool {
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

    /// The job's full ID.
    pub fn id(&self) -> &str {
        &self.file.spec.id
    }

    /// The job's name and short ID, for messages.
    pub fn label(&self) -> String {
        format!("{} ({})", self.file.spec.name, &self.id()[..self.id().len().min(12)])
    }

    /// An event of this job, now.
    pub fn event(&self, action: &str) -> api::Event {
        api::Event::of_job(action, &self.file.node.name, &self.file.spec.name, self.id())
    }

    /// The job's phase and epoch now.
    pub fn status(&self) -> JobStatus {
        self.status.borrow().clone()
    }

    /// Sets the phase, and the epoch if there is a new one.
    pub fn set(&self, phase: Phase, epoch: Option<u64>) {
        self.status.send_modify(|status| {
            status.phase = phase;
            status.epoch = epoch.unwrap_or(status.epoch);
        });
    }

    /// Records that the job's name and addresses have been released.
    pub fn set_released(&self) {
        self.aftermath.send_modify(|after| (after.is_released, after.restart_at_ms) = (true, None));
    }

    /// Records that the job's shim and processes are gone.
    pub fn set_settled(&self) {
        self.aftermath.send_modify(|after| after.is_settled = true);
    }

    /// Records when the job is to be restarted.
    pub fn set_restart_at(&self, at_ms: u64) {
        self.aftermath.send_modify(|after| after.restart_at_ms = Some(at_ms));
    }

    /// When the job is to be restarted, if it has exited and keeps its name for that.
    pub fn restart_at_ms(&self) -> Option<u64> {
        self.aftermath().restart_at_ms
    }

    pub fn aftermath(&self) -> Aftermath {
        *self.aftermath.borrow()
    }

    /// How the job exited, if it has.
    pub fn ended(&self) -> Option<ExitFile> {
        match &self.status.borrow().phase {
            Phase::Ended(ended) => Some(ended.clone()),
            _ => None,
        }
    }

    /// Waits up to `limit` for the job's name and addresses to be released, unless it keeps them to be restarted.
    pub async fn wait_released(&self, limit: Duration) {
        // The job's exit must be reported even if the store is unreachable.
        self.wait_until(limit, |after| after.is_released || after.restart_at_ms.is_some()).await;
    }

    /// Waits until the cleanup after the job's exit satisfies a condition; `false` when that takes longer than `limit`.
    pub async fn wait_until(&self, limit: Duration, until: impl FnMut(&Aftermath) -> bool) -> bool {
        let mut receiver = self.aftermath.subscribe();
        tokio::time::timeout(limit, receiver.wait_for(until)).await.is_ok()
    }

    /// Waits until the phase satisfies a condition; `None` when that takes longer than `limit`.
    pub async fn wait(&self, limit: Duration, mut until: impl FnMut(&Phase) -> bool) -> Option<JobStatus> {
        let mut receiver = self.status.subscribe();
        let found = tokio::time::timeout(limit, receiver.wait_for(|status| until(&status.phase))).await;
        // The sender lives as long as `self`, so only the timeout can fail.
        found.ok()?.ok().map(|status| status.clone())
    }

    /// Sends a request to the job's shim and reads one response.
    ///
    /// # Errors
    /// [`ErrorKind::Unavailable`] if the shim doesn't respond, or the error in its response.
    pub async fn request<R: serde::de::DeserializeOwned>(
        &self,
        request: &impl serde::Serialize,
    ) -> Result<R, ApiError> {
        let body = self.exchange(frame::encode(request)).await?;
        frame::decode::<Reply<R>>(body.as_ref()).map_err(|error| self.unavailable(&error.to_string()))?.into()
    }

    /// As [`LocalJob::request`], with a timeout that suits large jobs. Returns `None` if the shim closes the
    /// connection, which an older shim does for an unknown request.
    ///
    /// # Errors
    /// As [`LocalJob::request`].
    pub async fn request_if_supported<R: serde::de::DeserializeOwned>(
        &self,
        request: &impl serde::Serialize,
    ) -> Result<Option<R>, ApiError> {
        let exchange = async {
            let mut connection = api::Connection::connect(&self.paths.socket()).await?;
            connection.send(request).await?;
            connection.receive::<Reply<R>>().await
        };
        match tokio::time::timeout(SURVEY_TIMEOUT, exchange).await {
            Ok(reply) => reply.map_err(|error| self.unavailable(&error.to_string()))?.map(Result::from).transpose(),
            Err(_) => Err(self.unavailable(&format!("no response within {} s", SURVEY_TIMEOUT.as_secs()))),
        }
    }

    /// Sends an encoded request to the shim, and returns the body of its response.
    async fn exchange(&self, request: io::Result<Vec<u8>>) -> Result<impl AsRef<[u8]>, ApiError> {
        let exchange = async { api::Connection::connect(&self.paths.socket()).await?.exchange(&request?).await };
        match tokio::time::timeout(SHIM_TIMEOUT, exchange).await {
            Ok(response) => response.map_err(|error| self.unavailable(&error.to_string())),
            Err(_) => Err(self.unavailable(&format!("no response within {} s", SHIM_TIMEOUT.as_secs()))),
        }
    }

    fn unavailable(&self, reason: &str) -> ApiError {
        ApiError::new(ErrorKind::Unavailable, format!("the shim of job {} does not respond: {reason}", self.label()))
            .hint(format!("see {}", self.paths.shim_log().display()))
    }
}

/// The jobs of this node by ID.
#[derive(Debug, Default)]
pub struct Registry {
    jobs: Mutex<HashMap<String, Arc<LocalJob>>>,
    /// IDs of jobs that run on this node but whose files are missing or unreadable.
    strays: Mutex<HashSet<String>>,
    /// The jobs that have settled since the last [`Registry::next_settled`].
    settled: Mutex<Vec<Arc<LocalJob>>>,
    has_settled: Notify,
}

impl Registry {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Arc<LocalJob>>> {
        // Every change of the map is a single call, so the map is consistent whatever panicked.
        self.jobs.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The job with this full ID.
    pub fn get(&self, id: &str) -> Option<Arc<LocalJob>> {
        self.lock().get(id).cloned()
    }

    fn strays(&self) -> MutexGuard<'_, HashSet<String>> {
        self.strays.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a running job whose files are missing or unreadable.
    pub fn add_stray(&self, id: &str) {
        self.strays().insert(id.to_owned());
    }

    /// Records that a job passed to [`Registry::add_stray`] has exited.
    pub fn remove_stray(&self, id: &str) {
        self.strays().remove(id);
    }

    /// Whether the job with this full ID is registered, or runs on this node without its files.
    pub fn is_here(&self, id: &str) -> bool {
        self.lock().contains_key(id) || self.strays().contains(id)
    }

    /// Whether any job has not exited.
    pub fn any_runs(&self) -> bool {
        !self.strays().is_empty() || self.all().iter().any(|job| !matches!(job.status().phase, Phase::Ended(_)))
    }

    /// Adds a job. Returns `false` if its ID is already registered.
    pub fn insert(&self, job: &Arc<LocalJob>) -> bool {
        match self.lock().entry(job.id().to_owned()) {
            std::collections::hash_map::Entry::Occupied(_) => false,
            std::collections::hash_map::Entry::Vacant(vacant) => {
                vacant.insert(Arc::clone(job));
                true
            }
        }
    }

    /// Adds a job in place of its last run.
    pub fn replace(&self, job: &Arc<LocalJob>) {
        self.lock().insert(job.id().to_owned(), Arc::clone(job));
    }

    /// Whether this is the latest run of a job that has not been removed.
    pub fn is_current(&self, job: &LocalJob) -> bool {
        self.get(job.id()).is_some_and(|current| std::ptr::eq(&*current, job))
    }

    /// Records that the shim and the processes of a job that has exited are gone.
    pub fn settle(&self, job: &Arc<LocalJob>) {
        job.set_settled();
        self.settled.lock().unwrap_or_else(PoisonError::into_inner).push(Arc::clone(job));
        self.has_settled.notify_one();
    }

    /// Waits for jobs to settle, and returns each only once.
    pub async fn next_settled(&self) -> Vec<Arc<LocalJob>> {
        self.has_settled.notified().await;
        std::mem::take(&mut *self.settled.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub fn remove(&self, id: &str) {
        self.lock().remove(id);
    }

    /// All jobs, the oldest first.
    pub fn all(&self) -> Vec<Arc<LocalJob>> {
        let mut jobs: Vec<_> = self.lock().values().cloned().collect();
        jobs.sort_by(|a, b| (a.file.spec.created_ms, a.id()).cmp(&(b.file.spec.created_ms, b.id())));
        jobs
    }
}

/// Reads `exit.json`; `None` if there is none.
pub fn read_exit(paths: &JobPaths) -> Option<ExitFile> {
    let text = std::fs::read(paths.exit()).ok()?;
    match serde_json::from_slice(&text) {
        Ok(exit) => Some(exit),
        Err(error) => {
            tracing::warn!(path = %paths.exit().display(), %error, "unreadable exit status");
            Some(lost_now())
        }
    }
}

/// The exit record of a job whose shim died.
pub fn lost_now() -> ExitFile {
    ExitFile::now(Exit::Lost)
}
