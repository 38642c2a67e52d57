//! Looks up when a job wrote its output. The times are read from the log file, so the job may have exited or have a shim
//! of any release.

use std::sync::Arc;

use api::{ApiError, PartId};
use daemon_node::node::registry::Registry;
use daemon_node::node::{Node, locate};
use daemon_node::peer::request;
use daemon_node::task::boxed;
use host::job_log::{Cursor, Snapshot, Times};

/// The times of the output from `from` on, for a job on any node.
///
/// # Errors
/// If there is no such job, or its node doesn't respond.
#[boxed]
pub async fn find(node: &Arc<Node>, selector: &str, from: Cursor) -> Result<Times, ApiError> {
    let (found, id) = locate::find_part(node, selector).await?;
    if found.node == node.name {
        return local(&node.jobs, &id, from).await;
    }
    let owner = node.members.find(&found.node).await?;
    Ok(node.peers.request(owner.peer, request::LogTimes { id, from }).await?)
}

/// As [`find`], for a job of this node.
///
/// # Errors
/// If there is no such job, or its log can't be read.
#[boxed]
pub async fn local(jobs: &Registry, id: &PartId, from: Cursor) -> Result<Times, ApiError> {
    let part = locate::local_part(jobs, id)?;
    let (path, job) = (part.log(), part.job);
    let times = tokio::task::spawn_blocking(move || Snapshot::take(&path)?.times(from)).await;
    let unreadable = |error| ApiError::internal(format!("can't read the output of job {}: {error}", job.label()));
    times.map_err(ApiError::internal)?.map_err(unreadable)
}
