//! Ends a move that can't end by itself, because the directory has not answered since the job was frozen.
//!
//! The job must not run on both nodes. So the target's node first promises that the job never runs there, or an operator
//! says that the node is gone. Once the directory answers again, it gets the job's present owner (see `lost_records`).

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, ErrorKind, TransferReply};

use super::rollback::{self, Begun};
use crate::jobs::locate::{self, Located};
use crate::jobs::registry::{LocalJob, Phase, Standing};
use crate::node::Node;
use crate::peer::protocol::{BEGUN, PeerRequest};
use crate::store::handle::Store;

/// How long the directory may take to answer.
const ANSWER: Duration = Duration::from_secs(2);
/// How long the job's shim may take to learn the decision: it may still be waiting for the answer to its last question.
const DECISION: Duration = Duration::from_secs(15);

/// Ends a job's move wherever the job is, and returns the node where it runs. `gone` is the target if that is off for good.
///
/// # Errors
/// [`ErrorKind::Conflict`] when the job isn't moving, or the move goes on; [`ErrorKind::Unavailable`] when the target
/// doesn't answer.
pub async fn resolve(node: &Arc<Node>, job: &Located, gone: Option<String>) -> Result<String, ApiError> {
    if let Some(local) = node.jobs.get(&job.id) {
        return resolve_here(node, &local, gone.as_deref()).await;
    }
    let owner = node.members.find(&job.node).await?;
    let request = PeerRequest::ResolveMove { id: job.id.clone(), gone };
    match node.peers.revision(owner.peer).await? {
        BEGUN.. => Ok(node.peers.ask(owner.peer, &request).await?),
        _ => {
            Err(ApiError::new(ErrorKind::Invalid, format!("node {} runs a release that can't resolve moves", job.node))
                .hint("upgrade it; its jobs run on meanwhile"))
        }
    }
}

/// As [`resolve`], for a job that moves away from this node.
///
/// # Errors
/// As [`resolve`].
pub async fn resolve_here(node: &Node, job: &LocalJob, gone: Option<&str>) -> Result<String, ApiError> {
    let conflict = |message: String| ApiError::new(ErrorKind::Conflict, message);
    let Standing { phase: Phase::Moving { to }, epoch } = job.standing() else {
        return Err(conflict(format!("job {} isn't moving", job.label())));
    };
    if let Some(gone) = gone
        && gone != to
    {
        return Err(conflict(format!("job {} moves to node {to}, not to {gone}", job.label())));
    }
    if directory_answers(&node.store, job).await {
        return match job.wait(DECISION, |phase| !matches!(phase, Phase::Moving { .. })).await {
            Some(standing) => Ok(place(&standing, &node.name)),
            None => Err(conflict(format!(
                "the move of job {} to node {to} goes on, and the directory answers",
                job.label()
            ))
            .hint("wait for its end; `migd ps` shows where the job runs")),
        };
    }
    let begun = match gone {
        Some(_) => Begun::Never,
        None => rollback::withdraw_at(&node.members, &node.peers, &to, job.id(), epoch + 1)
            .await
            .map_err(|error| silent(job, &to, &error.message))?,
    };
    let decision = match begun {
        // Later than any change that may still be on its way to the directory.
        Begun::Never => TransferReply::Won { epoch: epoch + 2 },
        // It may have run there and moved on.
        Begun::Unknown => return Err(silent(job, &to, "it knows nothing of the job")),
        Begun::Yes | Begun::NotYet => TransferReply::Lost { owner: Some(to.clone()), epoch: epoch + 1 },
    };
    tracing::warn!(job = job.label(), to, ?decision, "the directory is silent: the move was ended on request");
    job.decide(epoch, decision);
    match job.wait(DECISION, |phase| !matches!(phase, Phase::Moving { .. })).await {
        Some(standing) => Ok(place(&standing, &node.name)),
        None => Err(ApiError::new(ErrorKind::Unavailable, format!("the shim of job {} does not answer", job.label()))
            .hint(format!("see {}", job.paths.shim_log().display()))),
    }
}

async fn directory_answers(store: &Store, job: &LocalJob) -> bool {
    let (Ok(cluster), Ok(id)) = (store.cluster(), job.id().parse()) else { return false };
    matches!(tokio::time::timeout(ANSWER, cluster.job(&id)).await, Ok(Ok(_)))
}

fn silent(job: &LocalJob, to: &str, reason: &str) -> ApiError {
    let message = format!("neither the directory nor node {to} can say where job {} runs: {reason}", job.label());
    let remedy = format!("migd move {} --resolve --gone {to}", job.file.spec.name);
    ApiError::new(ErrorKind::Unavailable, message)
        .hint(format!("start one of them; or, if node {to} is off for good: {remedy}"))
}

fn place(standing: &Standing, here: &str) -> String {
    match &standing.phase {
        Phase::MovedAway { to } | Phase::Home { to } => to.clone(),
        _ => here.to_owned(),
    }
}

/// Finds the job that a user means, and ends its move.
///
/// # Errors
/// As [`locate::find`] and [`resolve`].
pub async fn find_and_resolve(
    node: &Arc<Node>,
    selector: &str,
    gone: Option<String>,
) -> Result<api::ResolvedMove, ApiError> {
    let job = locate::find(node, selector).await?;
    let runs_on = resolve(node, &job, gone).await?;
    Ok(api::ResolvedMove { id: job.id, name: job.name, node: runs_on })
}
