//! Sends signals to jobs, wherever they run.

use std::sync::Arc;
use std::time::Duration;

use api::added_containers::{ContainerAction, ContainerStatus};
use api::{ApiError, ErrorKind, PartId};
use daemon_node::node::containers::Part;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::node::{Node, locate};
use daemon_node::peer::{PeerError, request};
use daemon_node::task::boxed;
use lifecycle::{Intent, Request};

use crate::recovery::resolve;

/// How long to retry a signal while the job is migrating.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// How long SIGKILL may take to interrupt a migration.
const INTERRUPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between tries.
const RETRY: Duration = Duration::from_millis(50);

/// Sends a signal to a job or to a container `ID/NAME`, wherever it runs; retries while the job moves.
///
/// # Errors
/// [`ErrorKind::NotFound`], [`ErrorKind::Invalid`] when the job has exited, [`ErrorKind::Unavailable`].
#[boxed]
pub async fn kill(node: &Arc<Node>, id: &PartId, signal: i32) -> Result<(), ApiError> {
    let deadline = tokio::time::Instant::now() + RETRY_TIMEOUT;
    loop {
        let error = match kill_once(node, id, signal).await {
            Err(error) if error.kind == ErrorKind::Conflict => error,
            other => return other,
        };
        if tokio::time::Instant::now() > deadline {
            return Err(error);
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn kill_once(node: &Arc<Node>, part: &PartId, signal: i32) -> Result<(), ApiError> {
    let (id, container) = (part.job, part.container.as_deref());
    if let Some(job) = node.jobs.get(id).filter(|job| !only_serves_pages(node, job)) {
        match kill_part(node, &Part::new(job, container)?, signal).await {
            Err(error) if error.kind == ErrorKind::NotFound => {}
            other => return other,
        }
    }
    let place = locate::find(node, id.as_str()).await?;
    if place.node == node.name {
        // The job has just left and the store doesn't show that yet, or it is just arriving.
        return Err(ApiError::new(ErrorKind::Conflict, format!("job {} is moving", place.label())));
    }
    let owner = node.members.find(&place.node).await?;
    match node.peers.request(owner.peer, request::Kill { id: part.clone(), signal }).await {
        Err(PeerError::Api(error)) if error.kind == ErrorKind::NotFound => {
            Err(ApiError::new(ErrorKind::Conflict, error.message))
        }
        other => Ok(other?),
    }
}

/// Whether the job runs on the target of a post-copy migration from this node.
fn only_serves_pages(node: &Node, job: &LocalJob) -> bool {
    let Phase::Moving { to } = job.status().phase else { return false };
    match job.is_departing() {
        true => job.departure_state().borrow().is_committed,
        // An earlier daemon process began the migration.
        false => node.job_cache.get(job.id()).is_some_and(|record| record.owner.node == to),
    }
}

/// As [`kill_local`], also for a container. The last one that runs stands for its job.
///
/// # Errors
/// As [`kill_local`].
#[boxed]
pub async fn kill_part(node: &Node, part: &Part, signal: i32) -> Result<(), ApiError> {
    let is_last = |(own, has_others): &(ContainerStatus, bool)| own.state.is_active() && !has_others;
    if part.status().as_ref().is_none_or(is_last) || part.job.ended().is_some() {
        return kill_local(node, &part.job, signal).await;
    }
    let sent = part.job.shim().container(part.added(), ContainerAction::Signal(signal)).await;
    sent.map_err(|it| if it.kind == ErrorKind::Unavailable { ApiError { kind: ErrorKind::Conflict, ..it } } else { it })
}

/// Sends a signal to a job of this node. As in Docker, a job that was told to exit is not restarted.
///
/// # Errors
/// [`ErrorKind::NotFound`] when the job is not, or no longer, here; [`ErrorKind::Conflict`] when it is moving or
/// starting.
pub(crate) async fn kill_local(node: &Node, job: &LocalJob, signal: i32) -> Result<(), ApiError> {
    use nix::libc::{SIGINT, SIGKILL, SIGTERM};
    let is_final = [SIGKILL, SIGTERM, SIGINT, job.handle.description().lifecycle().stop_signal].contains(&signal);
    let is_waiting = job.restart_at_ms().is_some();
    if !is_final || !is_waiting && !matches!(job.status().phase, Phase::Running | Phase::Moving { .. }) {
        return deliver(node, job, signal).await;
    }
    let before = job.handle.state().version.intent;
    job.handle.request(Request::ExpectExit, "killed").await?;
    // The job may have been restarted before the request was admitted.
    let job = locate::local(&node.jobs, job.id())?;
    if job.ended().is_some() {
        return Ok(());
    }
    let delivered = deliver(node, &job, signal).await;
    if delivered.is_err()
        && before == Intent::Run
        && let Err(error) = job.handle.request(Request::Resume, "resumed").await
    {
        tracing::debug!(job = job.label(), %error, "the job's restart policy stays suspended");
    }
    delivered
}

async fn deliver(node: &Node, job: &LocalJob, signal: i32) -> Result<(), ApiError> {
    match job.status().phase {
        Phase::MovedAway { .. } | Phase::Failed(_) | Phase::Receiving | Phase::Home { .. } => {
            Err(locate::not_found(job.id().as_str()))
        }
        Phase::Ended(ended) => {
            let message = format!("job {} has exited: {}", job.label(), ended.exit);
            Err(ApiError::new(ErrorKind::Invalid, message))
        }
        Phase::Unclear => {
            let message = format!("the shim of job {} died", job.label());
            Err(ApiError::new(ErrorKind::Unavailable, message))
        }
        Phase::Unstarted => {
            let message =
                format!("job {} could not be started on its target and is returning to its source", job.label());
            Err(ApiError::new(ErrorKind::Conflict, message).hint("`migd ps` shows where it runs"))
        }
        Phase::Starting => Err(ApiError::new(ErrorKind::Conflict, format!("job {} is being started", job.label()))),
        Phase::Moving { .. } if signal == nix::libc::SIGKILL => {
            if let Ok(ended) = tokio::time::timeout(INTERRUPT_TIMEOUT, job.shim().kill(signal)).await {
                return ended;
            }
            // The migration is stuck because the store is unreachable.
            if resolve::resolve_here(node, job, None).await? == node.name {
                return job.shim().kill(signal).await;
            }
            // The caller retries on the job's new node.
            Err(ApiError::new(ErrorKind::Conflict, format!("job {} has just moved", job.label())))
        }
        Phase::Running | Phase::Moving { .. } => match job.shim().kill(signal).await {
            // The shim may have just exited, and the phase may be about to change.
            Err(error) if error.kind == ErrorKind::Unavailable => {
                let over = |phase: &Phase| !matches!(phase, Phase::Running | Phase::Moving { .. });
                match job.wait(Duration::from_secs(1), over).await {
                    Some(_) => Err(ApiError::new(ErrorKind::Conflict, error.message)),
                    None => Err(error),
                }
            }
            other => other,
        },
    }
}
