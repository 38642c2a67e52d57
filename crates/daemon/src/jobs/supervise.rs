//! Supervises each local job from its start to its exit.
//!
//! One task per job holds a watch connection to the job's shim. When it closes, the shim's last event, `exit.json` and
//! the store together show what happened to the job. Only the owner named in the job's record releases the record, and
//! only when the job is known to be gone.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, Connection, ErrorKind, Exit, ExitFile, HIDDEN_VALUE, JobFile, Reply, ShimEvent, ShimRequest};
use cluster_addr::JobRecord;
use host::job_log;
use host::paths::JobPaths;

use super::registry::{Fallback, LocalJob, Phase, Registry, lost_now, read_exit};
use super::state::{History, Intent, millis};
use super::{held_addresses, locate, view};
use crate::ids;
use crate::machine::ShimExit;
use crate::migration::rollback;
use crate::node::Node;
use crate::state_dir::write_json;
use crate::storage::mounts;
use crate::store::handle::Store;
use crate::store::job_cache::JobCache;
use crate::task;

/// Initial delay before a request to a shim or the store is retried.
const RETRY: Duration = Duration::from_millis(100);
/// How long a shim may take to send the job's file.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum delay between retries of a store request.
const RETRY_MAX: Duration = Duration::from_secs(3);
/// How long a response waits for the name of a job that has exited to be released.
pub const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of exited jobs that a node keeps, besides the stopped ones. The oldest are removed first.
const ENDED_MAX: usize = 200;
/// Maximum total size of their logs, in bytes. The state directory may be on tmpfs.
const ENDED_LOG_BYTES: u64 = 512 << 20;

/// Supervises a job whose shim was just started (`shim`), or which was found in the state directory (`None`).
pub fn spawn(node: Arc<Node>, job: Arc<LocalJob>, shim: Option<ShimExit>) {
    task::spawn(async move {
        let fresh = shim.is_some();
        let is_launched = fresh && !job.file.receive;
        let last = tokio::select! {
            last = watch(&node, &job, is_launched) => last,
            never = view::follow_reports(&job, &node.events, is_launched) => match never {},
        };
        let moved = matches!(last, Some(ShimEvent::Moved { .. }));
        if moved {
            // The shim has removed the job's routes and no longer uses its files. Its process can take a while to exit,
            // and the job may return with a new shim before that.
            node.migrations.transfers().add_leftover(job.id());
            forget(&node.jobs, &job);
        }
        if let Some(shim) = shim {
            shim.await;
        }
        if moved {
            node.migrations.transfers().remove_leftover(job.id());
        } else {
            conclude(&node, &job, last, fresh).await;
        }
        node.machine.remove_cgroup(job.id()).await;
        if job.ended().is_some() {
            node.jobs.settle(&job);
        }
    });
}

/// Supervises the jobs that an earlier daemon left in the state directory.
///
/// # Errors
/// If the directory of the jobs can't be read.
pub async fn adopt(node: &Arc<Node>) -> io::Result<()> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(node.paths.jobs())? {
        let name = entry?.file_name().to_string_lossy().into_owned();
        let paths = node.paths.job(&name);
        if paths.root().is_symlink() && !paths.root().exists() {
            // A dangling link to a job of a manually started daemon, from before a reboot (see `legacy_state`).
            std::fs::remove_file(paths.root())?;
            continue;
        }
        let file = match JobFile::read(&paths) {
            Ok(file) => file,
            Err(error) => match recover(&paths, &name).await {
                Recovered::File(file) => {
                    tracing::warn!(path = %paths.spec().display(), %error, "the job's file is unusable, and is restored from its shim");
                    *file
                }
                // The job was created just before a power failure, so none of its files had reached the disk.
                Recovered::Absent if ids::is_job(&name) && is_unwritten(&paths.spec()) => {
                    tracing::warn!(path = %paths.root().display(), "removing the directory of a job whose file is empty");
                    if let Err(error) = std::fs::remove_dir_all(paths.root()) {
                        tracing::warn!(path = %paths.root().display(), %error, "can't remove it");
                    }
                    continue;
                }
                Recovered::Absent => {
                    tracing::warn!(path = %paths.root().display(), %error, "not the directory of a job, ignored");
                    continue;
                }
                Recovered::Silent => {
                    tracing::error!(
                        path = %paths.spec().display(), %error,
                        "the job's file is unusable and its shim doesn't respond, so the job can't be listed \
                         or moved; restart the daemon once the shim responds, or kill the shim"
                    );
                    node.jobs.add_stray(&name);
                    continue;
                }
            },
        };
        // Earlier releases saved the values of the job's environment; rewriting the file hides them.
        if file.spec.env.iter().any(|(_, value)| value != HIDDEN_VALUE)
            && let Err(error) = write_json(&paths.spec(), &file)
        {
            tracing::warn!(path = %paths.spec().display(), %error, "can't write the job's file");
        }
        let job = LocalJob::new(file, paths);
        // Before any request is served, so that clients that follow events don't take an old exit for a new one.
        if let Some(ended) = read_exit(&job.paths) {
            emit_exit(node, &job, &ended);
        }
        node.jobs.insert(&job);
        found.push(job);
    }
    // Register all jobs first, because cleaning up after one job checks the others (see `clean_up`).
    for job in found {
        tracing::info!(job = job.label(), "found");
        spawn(Arc::clone(node), job, None);
    }
    Ok(())
}

/// Whether a file exists, but is empty or has only zeros.
fn is_unwritten(path: &std::path::Path) -> bool {
    std::fs::read(path).is_ok_and(|bytes| bytes.iter().all(|byte| *byte == 0))
}

/// The result of an attempt to recover a job's file.
enum Recovered {
    File(Box<JobFile>),
    /// There is no shim.
    Absent,
    /// The shim does not respond.
    Silent,
}

/// Recovers a job's file from its shim. A running job must not count as gone, because its address would be assigned to
/// another job.
async fn recover(paths: &JobPaths, id: &str) -> Recovered {
    if !ids::is_job(id) {
        return Recovered::Absent;
    }
    let mut connection = match Connection::connect(&paths.socket()).await {
        Ok(connection) => connection,
        Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => {
            return Recovered::Absent;
        }
        Err(_) => return Recovered::Silent,
    };
    let exchange = async {
        connection.send(&ShimRequest::File).await?;
        connection.receive::<Reply<JobFile>>().await
    };
    match tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await {
        Ok(Ok(Some(Reply::Ok(file)))) if file.spec.id == id => {
            if let Err(error) = write_json(&paths.spec(), &file) {
                tracing::error!(path = %paths.spec().display(), %error, "can't write the job's file");
            }
            Recovered::File(Box::new(file))
        }
        _ => Recovered::Silent,
    }
}

/// Follows the shim's events until the shim's socket is closed; returns the final event. `is_launched` is whether the
/// shim is about to start the job's program.
async fn watch(node: &Arc<Node>, job: &Arc<LocalJob>, mut is_launched: bool) -> Option<ShimEvent> {
    let mut last = None;
    loop {
        let mut connection = match Connection::connect(&job.paths.socket()).await {
            Ok(connection) => connection,
            // The socket is bound before the shim starts, so this error means that the shim is gone.
            Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => {
                return last;
            }
            Err(error) => {
                tracing::warn!(job = job.label(), %error, "can't connect to the shim");
                tokio::time::sleep(RETRY).await;
                continue;
            }
        };
        if connection.send(&ShimRequest::Watch).await.is_ok() {
            while let Ok(Some(event)) = connection.receive::<ShimEvent>().await {
                if std::mem::take(&mut is_launched) && !matches!(event, ShimEvent::Failed(_)) {
                    node.events.emit(match job.fallback {
                        Some(Fallback::Failure) => job.event("restart").with("restarts", job.state.history().restarts),
                        _ => job.event("start"),
                    });
                }
                note(node, job, &event);
                last = Some(event).filter(is_final).or(last);
            }
        }
        if last.is_some() {
            return last;
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Whether a shim sends nothing more after this event.
pub fn is_final(event: &ShimEvent) -> bool {
    matches!(event, ShimEvent::Failed(_) | ShimEvent::Exited(_) | ShimEvent::Moved { .. })
}

fn note(node: &Arc<Node>, job: &Arc<LocalJob>, event: &ShimEvent) {
    tracing::debug!(job = job.label(), ?event, "event from the shim");
    match event {
        ShimEvent::Receiving => job.set(Phase::Receiving, None),
        ShimEvent::Running { epoch } => job.set(Phase::Running, Some(*epoch)),
        ShimEvent::Moving { to } => job.set(Phase::Moving { to: to.clone() }, None),
        ShimEvent::Home { to, epoch } => job.set(Phase::Home { to: to.clone() }, Some(*epoch)),
        ShimEvent::Moved { to, epoch } => {
            tracing::info!(job = job.label(), to, epoch, "moved away");
            job.set(Phase::MovedAway { to: to.clone() }, Some(*epoch));
        }
        ShimEvent::Exited(exit) => {
            let ended = read_exit(&job.paths);
            let ended = ended.unwrap_or_else(|| ExitFile::now(*exit));
            end(node, job, ended);
        }
        // `conclude` handles this, once nothing of the job is left.
        ShimEvent::Failed(_) => {}
    }
}

/// Finds out what happened to a job whose shim is gone.
async fn conclude(node: &Arc<Node>, job: &Arc<LocalJob>, last: Option<ShimEvent>, fresh: bool) {
    clean_up(node, job);
    let ended = read_exit(&job.paths);
    // Only for a shim that this daemon started: an older shim may not record when the job begins to run.
    let never_ran = fresh && job.file.receive && rollback::never_ran(job);
    let is_lost = never_ran && rollback::leave_to_source(node, job).await;
    if is_lost {
        // The source may have resumed the job without the store.
        job.state.set_intent(Intent::Exit);
    }
    match (ended, last) {
        (Some(ended), _) => conclude_ended(node, job, ended).await,
        (None, Some(ShimEvent::Failed(error))) if !is_lost => fail(node, job, error).await,
        (None, Some(ShimEvent::Exited(exit))) => {
            let ended = ExitFile::now(exit);
            keep_exit(job, &ended);
            conclude_ended(node, job, ended).await;
        }
        (None, _) if fresh && job.status().phase == Phase::Starting => {
            let error = format!("the shim of job {} died while it started the job{}", job.label(), shim_log_tail(job));
            fail(node, job, ApiError::new(ErrorKind::Internal, error)).await;
        }
        (None, _) => conclude_death(node, job).await,
    }
}

/// Removes what the shim may have left in the kernel, unless another job has the address by now.
fn clean_up(node: &Arc<Node>, job: &LocalJob) {
    let taken = |other: &Arc<LocalJob>| {
        let over = matches!(other.status().phase, Phase::Ended(_) | Phase::Failed(_) | Phase::MovedAway { .. });
        other.file.address == job.file.address && other.id() != job.id() && !over && read_exit(&other.paths).is_none()
    };
    if node.jobs.all().iter().any(taken) {
        return;
    }
    if let Err(error) = node.machine.clean_up(&job.file.addresses(), node.network.uplinks()) {
        tracing::warn!(job = job.label(), %error, "can't clean up after the shim");
    }
}

/// The shim died without a final event. If this node owns the job, the job is lost; otherwise it runs elsewhere.
async fn conclude_death(node: &Arc<Node>, job: &Arc<LocalJob>) {
    let before = job.status().phase;
    job.set(Phase::Unclear, None);
    let record = locate::record_with_retry(&node.store, job.id()).await;
    let left_for = match &before {
        Phase::Moving { to } | Phase::Home { to } => Some(to.clone()).filter(|to| *to != node.name),
        _ => None,
    };
    match (record, left_for) {
        // The owner deletes the record, so the job has exited on the other node, which keeps its status and log.
        (None, Some(to)) => {
            tracing::info!(job = job.label(), to, "the shim exited; the job has exited on another node");
            job.set(Phase::MovedAway { to }, None);
            forget(&node.jobs, job);
        }
        (Some(record), _) if record.owner.node != node.name => {
            tracing::info!(job = job.label(), owner = record.owner.node, "the shim exited; another node owns the job");
            job.set(Phase::MovedAway { to: record.owner.node }, Some(record.owner.epoch));
            forget(&node.jobs, job);
        }
        (None, _) if matches!(before, Phase::Receiving | Phase::Unstarted) => {
            // The job exited on its source before it could migrate.
            let message = format!("job {} exited before it arrived", job.label());
            job.set(Phase::Failed(ApiError::new(ErrorKind::NotFound, message)), None);
            forget(&node.jobs, job);
        }
        _ => {
            tracing::error!(job = job.label(), "the shim died, which killed the job{}", shim_log_tail(job));
            let ended = lost_now();
            keep_exit(job, &ended);
            conclude_ended(node, job, ended).await;
        }
    }
}

async fn conclude_ended(node: &Arc<Node>, job: &Arc<LocalJob>, ended: ExitFile) {
    end(node, job, ended);
    job.wait_released(Duration::MAX).await;
    let (files, storage) = (Arc::clone(&node.storage), job.storage());
    // A panic has already been logged.
    let _ = tokio::task::spawn_blocking(move || mounts::delete_scratch(&files, &storage)).await;
    prune(node);
}

fn end(node: &Arc<Node>, job: &Arc<LocalJob>, ended: ExitFile) {
    if matches!(job.status().phase, Phase::Ended(_)) {
        return;
    }
    tracing::info!(job = job.label(), exit = %ended.exit, "exited");
    if !matches!(job.status().phase, Phase::Home { .. }) {
        emit_exit(node, job, &ended);
    }
    let is_own =
        !matches!(job.status().phase, Phase::Home { .. }) && !job.is_cut_off() && !rollback::has_withdrawn(job);
    if let Some(delay) = job.state.restart_delay(&ended).filter(|_| is_own) {
        // `after_exit` restarts the job once it has settled.
        job.set_restart_at(ended.finished_ms.saturating_add(millis(delay)));
        return job.set(Phase::Ended(ended), None);
    }
    job.set(Phase::Ended(ended), None);
    // The name must be free as soon as any client can see the end of the job; the shim may still serve attached clients
    // for a while.
    let (node, job) = (Arc::clone(node), Arc::clone(job));
    task::spawn(async move { release_ended(&node, &job).await });
}

/// Emits the event of a job's exit, once.
fn emit_exit(node: &Node, job: &LocalJob, ended: &ExitFile) {
    job.exit_event.call_once(|| {
        let mut event = job.event("exit").with("status", ended.exit.shell_status());
        event.time_ms = ended.finished_ms;
        let cause =
            if ended.exit == Exit::Lost { Some("lost") } else { ended.out_of_memory.then_some("out of memory") };
        node.events.emit(event.with_some("cause", cause));
    });
}

async fn fail(node: &Arc<Node>, job: &Arc<LocalJob>, error: ApiError) {
    if let Some(fallback) = &job.fallback {
        return fail_again(node, job, fallback, error).await;
    }
    if job.file.receive {
        // The job is still at the source, which reports the failure to the client.
        tracing::info!(job = job.label(), %error, "the job did not arrive");
    } else {
        tracing::warn!(job = job.label(), %error, "the job could not be started");
        release_ended(node, job).await;
    }
    // The order matters: see `forget`.
    remove_directory(job);
    node.jobs.remove(job.id());
    job.set(Phase::Failed(error), None);
}

/// Handles the failed start of a job that has run before, and so keeps its directory.
async fn fail_again(node: &Arc<Node>, job: &Arc<LocalJob>, fallback: &Fallback, error: ApiError) {
    tracing::warn!(job = job.label(), %error, "the job could not be started again");
    let ended = match fallback {
        // The statuses of `migd run`.
        Fallback::Failure => ExitFile::now(Exit::Code(match error.kind {
            ErrorKind::NoSuchProgram => 127,
            ErrorKind::NotExecutable => 126,
            _ => 125,
        })),
        Fallback::Former(ended, former) => {
            let intent = if former.intent == Intent::Stop { Intent::Stop } else { Intent::Exit };
            job.state.change_history(|history| *history = History { intent, ..History::clone(former) });
            ended.clone()
        }
    };
    job.state.change_history(|history| history.error = Some(error.message.clone()));
    job.launch_error.get_or_init(|| error);
    keep_exit(job, &ended);
    conclude_ended(node, job, ended).await;
}

/// Removes what is left of a job on this node.
fn forget(jobs: &Registry, job: &LocalJob) {
    // Remove the directory first: once the job is unregistered, it may return and recreate the directory.
    remove_directory(job);
    jobs.remove(job.id());
}

/// Removes an exited job and its log. Returns `false` if it has not exited.
pub fn forget_ended(jobs: &Registry, job: &LocalJob) -> bool {
    let has_ended = matches!(job.status().phase, Phase::Ended(_));
    if has_ended {
        forget(jobs, job);
    }
    has_ended
}

/// Removes the job's directory.
pub fn remove_directory(job: &LocalJob) {
    let path = job.paths.root();
    // It may be a symbolic link: see `legacy_state`.
    let linked = std::fs::read_link(path).ok();
    for path in linked.iter().map(PathBuf::as_path).chain([path]) {
        match std::fs::remove_dir_all(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(job = job.label(), %error, "can't remove the job's directory");
            }
            _ => {}
        }
    }
}

/// Writes `exit.json`.
pub fn keep_exit(job: &LocalJob, ended: &ExitFile) {
    if let Err(error) = write_json(&job.paths.exit(), ended) {
        tracing::warn!(job = job.label(), %error, "can't save the exit status");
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

/// Releases the name and addresses of an exited job, if the store names this node as its owner.
pub async fn release_ended(node: &Node, job: &LocalJob) {
    while let Some(record) = locate::record_with_retry(&node.store, job.id()).await {
        if record.owner.node != node.name {
            tracing::warn!(
                job = job.id(),
                owner = record.owner.node,
                "the job exited on this node but belongs to another"
            );
            break;
        }
        if let Ok(record) = held_addresses::before_release(&node.store, job, &record).await {
            job.state.change_history(|history| history.released = Some(record.clone()));
            release(&node.store, &node.job_cache, &record).await;
            break;
        }
        tokio::time::sleep(RETRY_MAX).await;
    }
    job.set_released();
}

/// Releases a job's name and addresses. Retries until the store responds.
pub async fn release(store: &Store, job_cache: &JobCache, record: &JobRecord) {
    let mut pause = RETRY;
    loop {
        if let Ok(cluster) = store.cluster() {
            match cluster.release(record).await {
                Ok(done) => {
                    tracing::debug!(job = %record.id, done, "released");
                    job_cache.update(record.id.as_str(), None);
                    return;
                }
                Err(error) => drop(store.report_error(error)),
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(RETRY_MAX);
    }
}

fn prune(node: &Arc<Node>) {
    let ended = |job: &Arc<LocalJob>| match job.status().phase {
        Phase::Ended(_) if job.restart_at_ms().is_some() || job.state.intent() == Intent::Stop => None,
        Phase::Ended(ended) => Some((ended.finished_ms, Arc::clone(job))),
        _ => None,
    };
    let mut jobs: Vec<_> = node.jobs.all().iter().filter_map(ended).collect();
    jobs.sort_by_key(|(finished_ms, _)| std::cmp::Reverse(*finished_ms));
    let mut bytes = 0;
    for (newer, (_, job)) in jobs.iter().enumerate() {
        bytes += job_log::stored_bytes(&job.paths.output());
        // Always keep the newest job, however large its log is.
        if (newer >= ENDED_MAX || (newer > 0 && bytes > ENDED_LOG_BYTES))
            && let Ok(_alone) = job.transition.try_lock()
            && node.jobs.is_current(job)
        {
            forget(&node.jobs, job);
            let (node, job) = (Arc::clone(node), Arc::clone(job));
            task::spawn(async move { crate::containers::own_volumes::remove_of_job(&node, &job).await });
        }
    }
}
