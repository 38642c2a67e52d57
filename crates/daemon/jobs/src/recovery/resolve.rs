//! Resolves a migration that is stuck because the store has been unreachable since the job was paused.
//!
//! The job must never run on both nodes. So either the target first promises never to run it, or an operator asserts
//! that the target is permanently down. When the store returns, [`super::lost_records`] writes the job's actual
//! owner.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind, TransferReply};
use daemon_node::node::Node;
use daemon_node::node::locate::{self, Located};
use daemon_node::node::registry::{JobStatus, LocalJob, Phase};
use daemon_node::peer::protocol::Begun;
use daemon_node::peer::request;
use daemon_node::store::handle::Store;
use daemon_node::task::boxed;

use super::rollback;

/// How long the store may take to respond before it counts as unreachable.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the job's shim may take to learn the decision. Its previous transfer request may still be pending.
const DECISION_TIMEOUT: Duration = Duration::from_secs(15);

/// Resolves the migration of a job on any node, and returns the node on which the job then runs. `gone` names the
/// target if it is permanently down.
///
/// # Errors
/// [`ErrorKind::Conflict`] if the job isn't migrating or the migration isn't stuck; [`ErrorKind::Unavailable`] if the
/// target doesn't respond.
pub(crate) async fn resolve(node: &Arc<Node>, job: &Located, gone: Option<String>) -> Result<String, ApiError> {
    if let Some(local) = node.jobs.get(job.id) {
        return resolve_here(node, &local, gone.as_deref()).await;
    }
    let owner = node.members.find(&job.node).await?;
    let request = request::ResolveMove { id: job.id, gone };
    Ok(node.peers.request(owner.peer, request).await?)
}

/// As [`resolve`], for a job that moves away from this node.
///
/// # Errors
/// As [`resolve`].
#[boxed]
pub async fn resolve_here(node: &Node, job: &LocalJob, gone: Option<&str>) -> Result<String, ApiError> {
    let conflict = |message: String| ApiError::new(ErrorKind::Conflict, message);
    let JobStatus { phase: Phase::Moving { to }, epoch } = job.status() else {
        return Err(conflict(format!("job {} isn't moving", job.label())));
    };
    if let Some(gone) = gone
        && gone != to
    {
        return Err(conflict(format!("job {} is moving to node {to}, not to {gone}", job.label())));
    }
    if is_store_reachable(&node.store, job).await {
        return match job.wait(DECISION_TIMEOUT, |phase| !matches!(phase, Phase::Moving { .. })).await {
            Some(status) => Ok(place(&status, &node.name)),
            None => Err(conflict(format!(
                "the migration of job {} to node {to} is still in progress, and the cluster store is reachable",
                job.label()
            ))
            .hint("wait for it to finish; `migd ps` shows where the job runs")),
        };
    }
    let begun = match gone {
        Some(_) => Begun::Never,
        None => rollback::withdraw_at(&node.members, &node.peers, &to, job.id(), epoch + 1)
            .await
            .map_err(|error| undecidable(job, &to, &error.message))?,
    };
    let decision = match begun {
        // This epoch exceeds that of any transfer still in flight.
        Begun::Never => TransferReply::Won { epoch: epoch + 2 },
        // The job may have run there and migrated again.
        Begun::Unknown => return Err(undecidable(job, &to, "it has no trace of the job")),
        Begun::Yes | Begun::NotYet => TransferReply::Lost { owner: Some(to.clone()), epoch: epoch + 1 },
    };
    tracing::warn!(job = job.label(), to, ?decision, "resolved a migration on request while the store is unreachable");
    job.decide(epoch, decision);
    match job.wait(DECISION_TIMEOUT, |phase| !matches!(phase, Phase::Moving { .. })).await {
        Some(status) => Ok(place(&status, &node.name)),
        None => Err(ApiError::new(ErrorKind::Unavailable, format!("the shim of job {} does not respond", job.label()))
            .hint(format!("see {}", job.paths.shim_log().display()))),
    }
}

async fn is_store_reachable(store: &Store, job: &LocalJob) -> bool {
    let (Ok(cluster), id) = (store.cluster(), job.id()) else { return false };
    matches!(tokio::time::timeout(RESPONSE_TIMEOUT, cluster.job(&id)).await, Ok(Ok(_)))
}

fn undecidable(job: &LocalJob, to: &str, reason: &str) -> ApiError {
    let message = format!("neither the cluster store nor node {to} can tell where job {} runs: {reason}", job.label());
    let remedy = format!("migd move {} --resolve --gone {to}", job.file.spec.name);
    ApiError::new(ErrorKind::Unavailable, message)
        .hint(format!("bring one of them back; or, if node {to} is permanently down: {remedy}"))
}

fn place(status: &JobStatus, here: &str) -> String {
    match &status.phase {
        Phase::MovedAway { to } | Phase::Home { to } => to.clone(),
        _ => here.to_owned(),
    }
}

/// Finds the job that `selector` names, and resolves its migration.
///
/// # Errors
/// As [`locate::find`] and [`resolve`].
#[boxed]
pub async fn find_and_resolve(
    node: &Arc<Node>,
    selector: &str,
    gone: Option<String>,
) -> Result<api::ResolvedMove, ApiError> {
    let job = locate::find(node, selector).await?;
    let runs_on = resolve(node, &job, gone).await?;
    Ok(api::ResolvedMove { id: job.id, name: job.name, node: runs_on })
}
