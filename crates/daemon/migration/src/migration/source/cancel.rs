//! Cancels a migration on request.
//!
//! A cancellation only asks the daemon and the shim to abort. The response reports what happened, because the job may
//! have been committed to its target first.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind, JobId, ResolvedMove};
use cluster_addr::records::IN_FILE;
use daemon_node::node::registry::{LocalJob, Phase};
use daemon_node::node::{Node, locate};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use tokio::time::Instant;

use super::has_ended;

/// How long a migration may take to abort.
const ABORT_TIMEOUT: Duration = Duration::from_secs(30);
/// Interval at which the request is repeated: it may reach the shim before the migration does.
const REPEAT_INTERVAL: Duration = Duration::from_millis(20);

/// Cancels the migration of the job that `selector` names, and waits until it has been aborted.
///
/// # Errors
/// As [`locate::find`] and [`cancel_here`].
#[boxed]
pub async fn cancel(node: &Arc<Node>, selector: &str) -> Result<ResolvedMove, ApiError> {
    let job = locate::find(node, selector).await?;
    if job.ended {
        return Err(has_ended(&job.label()));
    }
    if job.node == node.name {
        cancel_here(node, job.id).await?;
    } else {
        let owner = node.members.find(&job.node).await?;
        let request = request::CancelMigration { id: job.id };
        node.peers.request_without_timeout(owner.peer, request).await?;
    }
    Ok(ResolvedMove { id: job.id, name: job.name, node: job.node })
}

/// As [`cancel`], on the node that owns the job.
///
/// # Errors
/// [`ErrorKind::Conflict`] if the job isn't migrating or it is too late; [`ErrorKind::Unavailable`] if the migration
/// doesn't stop.
#[boxed]
pub async fn cancel_here(node: &Node, id: JobId) -> Result<(), ApiError> {
    let job = locate::local(&node.jobs, id)?;
    let Some(target) = job.destination() else { return Err(nothing_to_cancel(&job, &node.name).await) };
    job.departure_state().send_modify(|state| state.is_cancelled = true);
    let deadline = Instant::now() + ABORT_TIMEOUT;
    loop {
        let phase = job.status().phase;
        match phase {
            _ if job.departure_state().borrow().is_committed => return Err(too_late(&job, &target)),
            Phase::Ended(_) | Phase::Unclear => return Err(has_ended(&job.label())),
            Phase::MovedAway { to } => return Err(too_late(&job, &to)),
            Phase::Home { to } if !job.is_departing() => return Err(too_late(&job, &to)),
            _ if job.destination().is_none() => return Ok(()),
            _ if Instant::now() > deadline => return Err(is_stuck(&job)),
            // A failure means that the shim is exiting, which the phase will show.
            Phase::Moving { .. } => drop(job.shim().cancel_departure().await),
            _ => {}
        }
        tokio::time::sleep(REPEAT_INTERVAL).await;
    }
}

async fn nothing_to_cancel(job: &LocalJob, here: &str) -> ApiError {
    match job.status().phase {
        Phase::MovedAway { to } | Phase::Home { to } => too_late(job, &to),
        Phase::Receiving => too_late(job, here),
        _ if job.pages_at().await.is_some() => too_late(job, here),
        _ => ApiError::new(ErrorKind::Conflict, format!("job {} is not migrating; it is on node {here}", job.label())),
    }
}

fn too_late(job: &LocalJob, target: &str) -> ApiError {
    let state = match target {
        IN_FILE => "it has been checkpointed".to_owned(),
        _ => format!("it already runs on node {target}"),
    };
    ApiError::new(ErrorKind::Conflict, format!("too late to cancel the migration of job {}: {state}", job.label()))
}

fn is_stuck(job: &LocalJob) -> ApiError {
    let message = format!("the migration of job {} did not stop within {} s", job.label(), ABORT_TIMEOUT.as_secs());
    ApiError::new(ErrorKind::Unavailable, message)
        .hint(format!("if the cluster store is unreachable: migd move --resolve {}", job.file.spec.name))
}
