//! Follows the shim of one run of a job, and reports to the job's driver.
//!
//! One task per run holds a watch connection to the shim. When it closes, the shim's last event and `exit.json` show
//! what happened to the run. The driver decides what follows.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use api::upgrade::VersionChange;
use api::{ApiError, Connection, ErrorKind, Exit, ExitFile, ShimEvent, ShimRequest, unix_ms};
use daemon_node::machine::ShimExit;
use daemon_node::node::files::{self, read_exit};
use daemon_node::node::phase::Detail;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::node::{locate, view};
use daemon_node::task::{self, Backoff};
use daemon_storage::attach::mounts;
use daemon_storage::binds::write_back;
use daemon_storage::disks::failed_disks;
use daemon_storage::upkeep::{crashes, superseded};
use lifecycle::{Cause, Durability, End, Event, Intent};
use nix::libc::SIGKILL;
use tokio::time::timeout;

use super::lease::Keeper;
use super::retention;
use crate::context::JobContext;
use crate::recovery::rollback;

/// Delay before a connection to a shim is retried.
const RETRY: Duration = Duration::from_millis(100);
/// How long the check of a job's disks may delay the report of its exit.
const DISK_TIMEOUT: Duration = Duration::from_secs(2);

/// Where a run comes from.
#[derive(Debug, Clone)]
pub(crate) enum Origin {
    /// Its directory was there already. `is_announced` is whether its exit has had its event.
    Found { is_announced: bool },
    /// Its shim executes the job's program. The run before it has ended like this.
    Launched(Cause, Option<ExitFile>),
    /// Its shim receives it in a migration.
    Received,
}

/// Supervises a run, with the exit of its shim if this daemon has started that.
pub(crate) fn spawn(node: &Arc<JobContext>, job: &Arc<LocalJob>, origin: Origin, shim: Option<ShimExit>) {
    node.tasks.spawn("shim watcher", Watcher { node: Arc::clone(node), job: Arc::clone(job), origin }.run(shim));
}

/// Whether a shim sends nothing more after this event.
pub fn is_final(event: &ShimEvent) -> bool {
    matches!(event, ShimEvent::Failed(_) | ShimEvent::Exited(_) | ShimEvent::Moved { .. })
}

/// The event of a job's exit.
pub(crate) fn exit_event(job: &LocalJob, ended: &ExitFile) -> api::Event {
    let mut event = job.event("exit").with("status", ended.exit.shell_status());
    event.time_ms = ended.finished_ms;
    let cause = if ended.exit == Exit::Lost { Some("lost") } else { ended.out_of_memory.then_some("out of memory") };
    event.with_some("cause", cause)
}

/// Has the writable files of a run that is over written back to their origins.
async fn return_files(node: &JobContext, job: &LocalJob, storage: &api::JobStorage) {
    let mut backoff = Backoff::default();
    while let Err(error) = write_back::owe(&node.storage, storage).await {
        tracing::error!(job = job.label(), %error, "can't save that a file of the job is to be written back");
        backoff.wait().await;
    }
}

struct Watcher {
    node: Arc<JobContext>,
    job: Arc<LocalJob>,
    origin: Origin,
}

impl Watcher {
    async fn run(self, shim: Option<ShimExit>) {
        let Watcher { node, job, origin } = &self;
        let lease = Keeper::new(node, job);
        let last = tokio::select! {
            last = self.watch() => last,
            never = lease.keep(matches!(origin, Origin::Found { .. })) => match never {},
            never = self.limit_delivery() => match never {},
            never = view::follow_reports(job, &node.events, matches!(origin, Origin::Launched(..))) => match never {},
        };
        let has_moved = matches!(last, Some(ShimEvent::Moved { .. }));
        let is_in_file = matches!(&last, Some(ShimEvent::Moved { to, .. }) if to == cluster_addr::records::IN_FILE);
        if has_moved {
            // The shim has removed the job's routes and no longer uses its files. Its process can take a while to exit,
            // and the job may return with a new shim before that.
            node.storage.transfers.add_leftover(job.id());
            job.handle.notify(Event::Left);
        }
        if let Some(shim) = shim {
            shim.await;
        }
        if has_moved {
            node.storage.transfers.remove_leftover(job.id());
        } else {
            task::spawn(lease.outlast());
            self.clean_up();
            self.conclude(last).await;
        }
        node.machine.remove_cgroup(job.id()).await;
        if !has_moved && job.handle.description().has_failover() {
            task::spawn(superseded::set_aside(Arc::clone(&node.storage), Arc::clone(job)));
        }
        if is_in_file || job.ended().is_some() && job.handle.state().transit.is_none() {
            return_files(node, job, &job.storage()).await;
        } else if job.ended().is_some() {
            // If the job has never arrived here, its files are incomplete or out of date.
            let (node, job, storage) = (Arc::clone(node), Arc::clone(job), job.storage());
            task::spawn(async move {
                if job.handle.wait(Duration::MAX, |status| status.state.transit.is_none()).await {
                    return_files(&node, &job, &storage).await;
                }
            });
        }
        if job.ended().is_some() {
            let (files, storage) = (Arc::clone(&node.storage.volumes), job.storage());
            // A panic has already been logged.
            let _ = tokio::task::spawn_blocking(move || mounts::delete_scratch(&files, &storage)).await;
            let mut backoff = Backoff::default();
            while let Err(error) = self.finish_upgrade().await {
                tracing::error!(job = job.label(), %error, "can't store the job's new version, so it can't start");
                backoff.wait().await;
            }
            job.handle.notify(Event::Settled);
            if !matches!(origin, Origin::Found { is_announced: true }) {
                job.wait_released(Duration::MAX).await;
                retention::apply(&node.jobs).await;
            }
        }
    }

    /// Tells a shim that delivers the job's last data when that must end.
    async fn limit_delivery(&self) -> Infallible {
        if self.job.handle.wait(Duration::MAX, |status| status.awaits_shim).await {
            // The shim takes the request, and responds that the job doesn't run.
            let _ = self.job.shim().kill(SIGKILL).await;
        }
        std::future::pending().await
    }

    /// Stores the version that had clients when the run ended in the middle of an upgrade.
    async fn finish_upgrade(&self) -> Result<(), ApiError> {
        let LocalJob { paths, handle, .. } = &*self.job;
        let change = VersionChange::read(paths).map_err(ApiError::internal)?;
        let Some(change) = change.filter(|_| !handle.state().is_retired) else { return Ok(()) };
        handle.redefine(Durability::Disk, |description| description.upgrade(change)).await?;
        VersionChange::delete(paths).map_err(ApiError::internal)
    }

    /// Follows the shim's events until the shim's socket is closed; returns the final event.
    async fn watch(&self) -> Option<ShimEvent> {
        let (job, mut last) = (&self.job, None);
        loop {
            match Connection::connect(&job.paths.socket()).await {
                Ok(mut connection) => {
                    if connection.send(&ShimRequest::Watch).await.is_ok() {
                        while let Ok(Some(event)) = connection.receive::<ShimEvent>().await {
                            self.note(&event).await;
                            last = Some(event).filter(is_final).or(last);
                        }
                    }
                }
                // The socket is bound before the shim starts, so this error means that the shim is gone.
                Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => {
                    return None;
                }
                Err(error) => tracing::warn!(job = job.label(), %error, "can't connect to the shim"),
            }
            if last.is_some() {
                return last;
            }
            tokio::time::sleep(RETRY).await;
        }
    }

    async fn note(&self, event: &ShimEvent) {
        let job = &self.job;
        tracing::debug!(job = job.label(), ?event, "event from the shim");
        if let (Origin::Launched(cause, _), Phase::Starting) = (&self.origin, job.status().phase)
            && !matches!(event, ShimEvent::Failed(_))
        {
            self.node.events.emit(match cause {
                Cause::Restart => job.event("restart").with("restarts", job.handle.state().restarts),
                Cause::Run | Cause::Start => job.event("start"),
            });
        }
        let (observed, detail) = match event.clone() {
            ShimEvent::Receiving => (Event::Migrating, Detail::None),
            ShimEvent::Running { epoch } => (Event::Running(epoch), Detail::Epoch(epoch)),
            ShimEvent::Moving { to } => (Event::Migrating, Detail::Target(to)),
            ShimEvent::Home { to, epoch } => (Event::Migrating, Detail::HomeFor(to, epoch)),
            ShimEvent::Moved { to, epoch } => {
                tracing::info!(job = job.label(), to, epoch, "moved away");
                (Event::Migrating, Detail::Owner(to, Some(epoch)))
            }
            ShimEvent::Exited(exit) => return self.end(read_exit(&job.paths).unwrap_or(ExitFile::now(exit))).await,
            // `conclude` handles this, once nothing of the run is left.
            ShimEvent::Failed(_) => return,
        };
        job.report(observed, detail).await;
    }

    /// Finds out what happened to a run whose shim is gone.
    async fn conclude(&self, last: Option<ShimEvent>) {
        let job = &self.job;
        // The daemon may have been down when the shim reported this.
        let has_failed = job.paths.not_received().exists();
        let failure = || ApiError::new(ErrorKind::Unavailable, format!("job {} did not arrive", job.label()));
        let last = last.or_else(|| has_failed.then(|| ShimEvent::Failed(failure())));
        // An older shim may not record when the job begins to run.
        let never_ran = (has_failed || matches!(self.origin, Origin::Received)) && rollback::never_ran(job);
        let is_abandoned = never_ran && rollback::leave_to_source(&self.node, job).await;
        if is_abandoned || rollback::has_withdrawn(job) {
            // The source may have resumed the job without the store.
            job.handle.notify(Event::Disowned);
        }
        match (read_exit(&job.paths), job.ended(), last) {
            (Some(ended), ..) => self.end(ended).await,
            (None, Some(ended), _) => files::keep_exit(&job.paths, &ended),
            (None, None, Some(ShimEvent::Failed(error))) if !is_abandoned => self.fail(error).await,
            _ if matches!(self.origin, Origin::Launched(..)) && job.status().phase == Phase::Starting => {
                let error =
                    format!("the shim of job {} died while it started the job{}", job.label(), shim_log_tail(job));
                self.fail(ApiError::new(ErrorKind::Internal, error)).await;
            }
            _ => self.conclude_death().await,
        }
    }

    /// The shim died without a final event. If this node holds the job, the run is lost; otherwise it goes on elsewhere.
    async fn conclude_death(&self) {
        let (job, ended) = (&self.job, ExitFile::now(Exit::Lost));
        let (before, tail) = (job.status().phase, shim_log_tail(job));
        job.report(Event::Ended(self.describe(&ended)), Detail::None).await;
        if job.handle.wait(Duration::MAX, |status| status.state.transit.is_none()).await {
            tracing::error!(job = job.label(), "the shim died, which killed the job{tail}");
            files::keep_exit(&job.paths, &ended);
            return self.announce(ended);
        }
        tracing::info!(job = job.label(), "the shim exited; the job is no longer on this node");
        match (locate::record_with_retry(&self.node.store, job.id()).await, before) {
            (Some(claim), _) => job.explain(Detail::Owner(claim.owner.node, Some(claim.owner.epoch))),
            // The job has exited there.
            (None, Phase::Moving { to } | Phase::Home { to }) => job.explain(Detail::Owner(to, None)),
            (None, _) => {
                let message = format!("job {} has exited on another node", job.label());
                job.explain(Detail::Failure(ApiError::new(ErrorKind::NotFound, message)));
            }
        }
    }

    async fn end(&self, mut ended: ExitFile) {
        if self.job.ended().is_none() {
            if ended.exit != Exit::Code(0) && self.has_lost_its_disk().await {
                tracing::error!(job = self.job.label(), exit = %ended.exit, "the job is lost with the disk of a volume");
                ended.exit = Exit::Lost;
                // The state directory may be on the same disk, which must not delay the failover.
                let _ = timeout(DISK_TIMEOUT, crashes::note(&self.node.storage, self.job.storage())).await;
            }
            // The driver first, so that no client takes a job that is to be restarted for one that has exited.
            self.job.handle.report(Event::Ended(self.describe(&ended))).await;
            self.announce(ended);
        }
    }

    /// Whether a job with automatic failover is to be restarted for a failed disk, whatever its policy.
    async fn has_lost_its_disk(&self) -> bool {
        let Watcher { node, job, .. } = self;
        job.handle.description().has_failover()
            && job.handle.state().version.intent == Intent::Run
            && timeout(DISK_TIMEOUT, failed_disks::of_volumes(&node.storage, job.storage())).await.unwrap_or(false)
    }

    async fn fail(&self, error: ApiError) {
        let job = &self.job;
        if job.file.receive {
            // The job is still at the source, which reports the failure to the client.
            tracing::info!(job = job.label(), %error, "the job did not arrive");
            job.handle.notify(Event::Left);
            job.handle.closed().await;
            return job.explain(Detail::Failure(error));
        }
        tracing::warn!(job = job.label(), %error, "the job could not be started");
        let ended = match (&self.origin, error.kind) {
            (Origin::Launched(Cause::Start, Some(last)), _) => last.clone(),
            // The statuses of `migd run`.
            (_, ErrorKind::NoSuchProgram) => ExitFile::now(Exit::Code(127)),
            (_, ErrorKind::NotExecutable) => ExitFile::now(Exit::Code(126)),
            _ => ExitFile::now(Exit::Code(125)),
        };
        if matches!(self.origin, Origin::Launched(Cause::Run, _)) {
            return job.report(Event::NotExecuted(self.describe(&ended), error.clone()), Detail::Failure(error)).await;
        }
        files::keep_exit(&job.paths, &ended);
        let message = format!("can't start job {} on node {}: {}", job.label(), self.node.name, error.message);
        job.handle.report(Event::NotExecuted(self.describe(&ended), ApiError { message, ..error })).await;
        self.announce(ended);
    }

    fn describe(&self, ended: &ExitFile) -> End<ExitFile> {
        End {
            exit: ended.clone(),
            age_ms: unix_ms().saturating_sub(ended.finished_ms),
            ran_ms: ended.finished_ms.saturating_sub(self.job.spec().created_ms),
            is_shutdown: files::shutdown_marker(&self.job.paths).exists(),
            is_delivering: ended.is_delivering,
        }
    }

    fn announce(&self, ended: ExitFile) {
        let job = &self.job;
        tracing::info!(job = job.label(), exit = %ended.exit, "exited");
        if !matches!(
            (job.status().phase, &self.origin),
            (Phase::Home { .. }, _) | (_, Origin::Found { is_announced: true })
        ) {
            self.node.events.emit(exit_event(job, &ended));
        }
        job.explain(Detail::Exit(ended));
    }

    /// Removes what the shim may have left in the kernel, unless another job has the address by now.
    fn clean_up(&self) {
        let Watcher { node, job, .. } = self;
        let has_address = |other: &Arc<LocalJob>| {
            let over = other.status().phase.is_over();
            other.file.address == job.file.address
                && !Arc::ptr_eq(other, job)
                && !over
                && read_exit(&other.paths).is_none()
        };
        if !node.jobs.all().iter().any(has_address)
            && let Err(error) = node.machine.clean_up(&job.file.addresses(), node.network.uplinks())
        {
            tracing::warn!(job = job.label(), %error, "can't clean up after the shim");
        }
    }
}

/// The last lines of the shim's log, to append to a message.
fn shim_log_tail(job: &LocalJob) -> String {
    let text = std::fs::read_to_string(job.paths.shim_log()).unwrap_or_default();
    let lines: Vec<_> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    match &lines[lines.len().saturating_sub(3)..] {
        [] => "; it left no message".into(),
        last => format!(": {}", last.join(" / ")),
    }
}
