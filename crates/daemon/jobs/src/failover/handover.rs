//! Has another node replace a job that this node can't run, although its daemon works and so keeps the job's lease.
//!
//! The node needs no disk for that, and no witness, because it knows that the job has exited. It refreshes the standby
//! copy if the job's volumes are intact, declares the job lost, and starts the replacement. If that fails, the job's
//! driver takes the job back.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind, JobDefinition, JobId, JobView, NodeAddress, Recovery};
use daemon_node::node::locate;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::store::leases::Basis;
use daemon_node::task::{self, boxed};
use daemon_node::timing::TIMING;
use daemon_storage::attach::fallback;
use daemon_storage::disks::failed_disks;
use daemon_storage::link::standby_link::{Pauses, Refresh};
use daemon_storage::transfer::standby::sender;
use lifecycle::{Intent, Operation, Request};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::{Attempt, readiness};
use crate::context::JobContext;
use crate::failover;

/// A shim reports the end of its job, and then releases the job's network and files.
const SHIM_EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const SHIM_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Watches the jobs with automatic failover.
#[boxed]
pub async fn run(node: Arc<JobContext>) -> ! {
    let mut watched = HashMap::<_, JoinHandle<()>>::new();
    loop {
        watched.retain(|_, task| !task.is_finished());
        for job in node.jobs.all().iter().filter(|job| is_protected(job)) {
            let id = job.id();
            watched.entry(id).or_insert_with(|| task::spawn(watch(Arc::clone(&node), id)));
        }
        sleep(TIMING.failover_interval / 2).await;
    }
}

/// Replaces a job that doesn't run with one on node `target`, at an operator's request.
///
/// # Errors
/// If the job runs, or why that node has not started it.
pub(crate) async fn start(
    node: &Arc<JobContext>,
    id: JobId,
    target: &str,
    recovery: Recovery,
) -> Result<JobView, ApiError> {
    let _reservation =
        locate::local(&node.jobs, id)?.handle.request(Request::Begin(Operation::Handover), "moved").await?;
    let job = locate::local(&node.jobs, id)?;
    let definition = job.handle.description().require_definition("started")?;
    // The replacement of any other job fetches its volumes.
    if !definition.failover.is_manual() && is_intact(node, &job, &definition).await? {
        refresh(node, &job, target).await?;
    }
    let attempt = Attempt { only: Some(target), except: Some(&node.name), recovery: Some(recovery) };
    replace(node, &job, definition, attempt).await.map_err(|error| {
        let (job, own) = (job.label(), &node.name);
        ApiError {
            message: format!("can't start job {job} without the disk of node {own}: {}", error.message),
            ..error
        }
    })
}

fn is_protected(job: &LocalJob) -> bool {
    let status = job.handle.status();
    status.description.has_failover() && status.state.version.intent == Intent::Run
}

/// Follows a job through its runs. One that fails to restart gets the time of a lease, unless a disk has failed.
async fn watch(node: Arc<JobContext>, id: JobId) {
    let mut failing_since = None;
    while let Some(job) = node.jobs.get(id).filter(|job| is_protected(job)) {
        let status = job.handle.status().clone();
        let is_failing = status.restart_at_ms.is_some() && status.start_error.is_some() && !node.store.is_unreachable();
        failing_since = is_failing.then(|| failing_since.unwrap_or_else(Instant::now));
        let is_overdue = failing_since.is_some_and(|it| it.elapsed() >= Duration::from_millis(TIMING.lease.lease_ms()));
        let result = match job.status().phase {
            Phase::Running if failed_disks::of_volumes(&node.storage, job.storage()).await => kill(&node, &job).await,
            Phase::Ended(_) if status.restart_at_ms.is_some() && (is_overdue || has_failed_disk(&node, &job).await) => {
                fail_over(&node, &job).await
            }
            _ => Ok(()),
        };
        if let Err(error) = result {
            tracing::warn!(job = job.label(), reason = error.full_message(), "the job can't fail over yet");
            sleep(TIMING.failover_interval).await;
        }
        sleep(TIMING.failover_interval / 2).await;
    }
}

/// Whether the disk of the state directory or of one of a job's volumes has failed.
async fn has_failed_disk(node: &JobContext, job: &LocalJob) -> bool {
    failed_disks::of_state(&node.storage).await || failed_disks::of_volumes(&node.storage, job.storage()).await
}

/// Ends a run that has outlived its disk, if another node would take the job.
async fn kill(node: &Arc<JobContext>, job: &LocalJob) -> Result<(), ApiError> {
    readiness::find_target(node, job, job.handle.description().require_definition("restarted")?).await?;
    tracing::error!(job = job.label(), "the disk of a volume has failed, so the job is killed and fails over");
    job.shim().kill(nix::libc::SIGKILL).await
}

async fn fail_over(node: &Arc<JobContext>, job: &LocalJob) -> Result<(), ApiError> {
    let mut definition = job.handle.description().require_definition("restarted")?;
    let is_intact = is_intact(node, job, &definition).await?;
    if is_intact {
        // The refresh makes the copy's age irrelevant.
        definition.storage.allow_stale_ms = Some(u64::MAX);
    }
    let target = readiness::find_target(node, job, definition).await?;
    let _reservation = job.handle.request(Request::Begin(Operation::Handover), "replaced").await?;
    let job = locate::local(&node.jobs, job.id())?;
    if !is_protected(&job) || job.restart_at_ms().is_none() {
        return Ok(());
    }
    if is_intact {
        refresh(node, &job, &target).await?;
    }
    let definition = job.handle.description().require_definition("restarted")?;
    replace(node, &job, definition, Attempt { except: Some(&node.name), ..Attempt::default() }).await.map(drop)
}

/// Whether a job's volumes can be copied. A failed or missing disk must not spoil the standby copy.
async fn is_intact(node: &JobContext, job: &LocalJob, definition: &JobDefinition) -> Result<bool, ApiError> {
    Ok(!failed_disks::of_volumes(&node.storage, job.storage()).await
        && fallback::has_current_copies(&node.storage, definition).await?)
}

/// Brings all copies on node `target` up to date in one step. A fetch could be interrupted between two volumes.
async fn refresh(node: &JobContext, job: &LocalJob, target: &str) -> Result<(), ApiError> {
    if job.storage().volumes().all(|volume| !volume.shared_with.is_empty()) {
        return Ok(());
    }
    let member = node.members.find(target).await?;
    let refreshed = async {
        let target = NodeAddress { name: member.name, peer: member.peer, hops: member.hops };
        let link = sender::open(&node.storage, job, &target).await?;
        match link.refresh(job, Pauses::Unlimited).await? {
            Refresh::Done => Ok(()),
            Refresh::Behind(error) | Refresh::Postponed(error) => Err(error),
        }
    };
    match refreshed.await {
        // A transfer needs the state directory, so no node can get this data.
        Err(error) if failed_disks::of_state(&node.storage).await => {
            tracing::warn!(job = job.label(), %error, "can't refresh the standby copy without the node's disk");
            Ok(())
        }
        result => result,
    }
}

/// The caller has reserved the job for [`Operation::Handover`].
async fn replace(
    node: &Arc<JobContext>,
    job: &LocalJob,
    definition: JobDefinition,
    attempt: Attempt<'_>,
) -> Result<JobView, ApiError> {
    let conflict = |state: &str| {
        ApiError::new(ErrorKind::Conflict, format!("job {} {state} node {}", job.label(), node.name))
            .hint("repeat the command")
    };
    // With a failed disk the run may never be settled, so the driver can't wait for this.
    let deadline = Instant::now() + SHIM_EXIT_TIMEOUT;
    while node.machine.shims().iter().any(|shim| shim.job == job.id()) {
        if Instant::now() > deadline {
            return Err(conflict("still has its shim on"));
        }
        sleep(SHIM_POLL_INTERVAL).await;
    }
    node.machine.remove_cgroup(job.id()).await;
    let basis = Basis::read(&node.store, &job.handle.description().id).await?;
    let last = basis.records.job().filter(|it| it.owner.node == node.name).ok_or_else(|| conflict("has just left"))?;
    basis.declare_lost(&node.store).await?;
    tracing::warn!(job = job.label(), "this node can't start the job, and has declared it lost");
    node.events.emit(job.event("lost").with("witness", &node.name));
    failover::replace(node, last, definition, attempt).await
}
