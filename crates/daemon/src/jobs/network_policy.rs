//! Changes a job's network policy.

use api::{ApiError, ErrorKind, JobDefinition, NetworkPolicy};
use lifecycle::{Durability, Operation, Request};

use crate::node::Node;
use crate::node::registry::LocalJob;
use crate::store::restart_record;

/// Replaces the policy of a job of this node. The shim gets it first, so a definition never shows a policy that has not
/// taken effect.
///
/// # Errors
/// If the job is busy, for example with a migration, or can't have this policy.
pub async fn replace(node: &Node, job: &LocalJob, policy: NetworkPolicy) -> Result<(), ApiError> {
    let _reservation = job.handle.request(Request::Begin(Operation::Update), "given a network policy").await?;
    let refused = |error: ApiError| ApiError {
        message: format!(
            "can't set the network policy of job {} on node {}: {}",
            job.label(),
            node.name,
            error.message
        ),
        ..error
    };
    let mut definition = job.handle.description().require_definition("given a network policy")?;
    let former = std::mem::replace(&mut definition.network.policy, policy.clone());
    definition.check().map_err(|problem| refused(ApiError::new(ErrorKind::Invalid, problem)))?;
    restart_record::encode(&definition).map_err(refused)?;
    apply(job, policy.clone()).await.map_err(refused)?;
    // A job that may be restarted on another node must find the change there.
    let durability = if definition.request.restart { Durability::Store } else { Durability::Disk };
    let edit = move |definition: &mut JobDefinition| definition.network.policy = policy;
    let saved = job.handle.redefine(durability, move |description| description.change(edit)).await;
    if saved.is_err()
        && job.definition().is_some_and(|definition| definition.network.policy == former)
        && let Err(error) = apply(job, former).await
    {
        tracing::warn!(job = job.label(), %error, "can't return to the job's former network policy");
    }
    saved.map(drop).map_err(refused)
}

/// Gives the policy to the job's shim, if it has one.
async fn apply(job: &LocalJob, policy: NetworkPolicy) -> Result<(), ApiError> {
    if job.ended().is_some() {
        return Ok(());
    }
    job.shim().set_network_policy(policy).await?.ok_or_else(|| {
        ApiError::new(ErrorKind::Conflict, "its shim is of an older release")
            .hint(format!("a migration starts a new shim: migd move {} NODE", job.file.spec.name))
    })
}
