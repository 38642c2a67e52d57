//! Forwards queries to a job's shim on any node, and collects its details.
//!
//! The daemon doesn't parse a query or its response. Only the client and the shim do: see [`api::ShimRequest`].

use std::sync::Arc;

use api::{ApiError, JobId, JobInspection, JobResponse, JobStorage, Prevented};
use daemon_node::node::Node;
use daemon_node::node::locate::{self, Located, local};
use daemon_node::node::registry::Phase;
use daemon_node::obstacles;
use daemon_node::peer::request;
use daemon_node::task::boxed;
use serde_json::Value;

use crate::context::JobContext;

/// Forwards a query to the job that `selector` names.
///
/// # Errors
/// If there is no such job, its node or shim doesn't respond, or the shim refuses the query.
#[boxed]
pub async fn forward(node: &Arc<Node>, selector: &str, query: Value) -> Result<JobResponse, ApiError> {
    let found = locate::find(node, selector).await?;
    let response = if found.node == node.name {
        local(&node.jobs, found.id)?.shim().forward(&query).await?
    } else {
        let owner = node.members.find(&found.node).await?;
        node.peers.request(owner.peer, request::Ask { id: found.id, question: query }).await?
    };
    Ok(JobResponse { job: found.label(), node: found.node, answer: response })
}

/// A job's details, without asking other nodes whether they would take it.
///
/// # Errors
/// As [`forward`].
#[boxed]
pub async fn inspect_located(node: &Arc<JobContext>, job: &Located) -> Result<JobInspection, ApiError> {
    if let Some(job) = locate::without_node(&node.store, job).await.as_ref().and_then(locate::entry_of) {
        return Ok(JobInspection { job, spec: None, detail: None });
    }
    if job.node == node.name {
        return inspect_here(node, job.id).await;
    }
    let owner = node.members.find(&job.node).await?;
    Ok(node.peers.request(owner.peer, request::Inspect { id: job.id }).await?)
}

/// [`inspect_located`] for a job of this node.
///
/// # Errors
/// [`api::ErrorKind::NotFound`].
#[boxed]
pub async fn inspect_here(node: &Arc<JobContext>, id: JobId) -> Result<JobInspection, ApiError> {
    let job = local(&node.jobs, id)?;
    let view = job.view().await.ok_or_else(|| locate::not_found(id.as_str()))?;
    let alive = !matches!(job.status().phase, Phase::Ended(_) | Phase::Unclear);
    let detail = match alive {
        true => match job.shim().inspect().await {
            Ok(detail) => Some(detail),
            Err(error) => Some(serde_json::json!({ "error": error.to_string() })),
        },
        false => None,
    };
    let detail = detail.map(|mut detail| {
        // The shim doesn't know about problems of the node that block every migration.
        if let Err(fault) = node.refuse_if_faulty(Prevented::Move) {
            let obstacle = obstacles::of_error(&fault);
            for (key, value) in
                [("stay_reasons", obstacle.to_string().into()), ("obstacles", serde_json::json!(obstacle))]
            {
                if let Some(list) = detail.get_mut(key).and_then(Value::as_array_mut) {
                    list.push(value);
                }
            }
        }
        let load = node.load.sample().and_then(|sample| Some(sample.jobs.get(&id)?.load));
        if let (Some(detail), Some(load)) = (detail.as_object_mut(), load) {
            detail.insert(CPU_DEMAND.to_owned(), serde_json::json!(load.runnable));
        }
        let storage = job.storage();
        if let Some(detail) = detail.as_object_mut().filter(|_| storage != JobStorage::default()) {
            detail.insert("storage".to_owned(), serde_json::json!(storage));
        }
        detail
    });
    Ok(JobInspection { job: view, spec: Some(job.spec()), detail })
}

/// The key in [`JobInspection::detail`] of the CPU that the job would use on an idle node.
pub const CPU_DEMAND: &str = "cpu_demand";
