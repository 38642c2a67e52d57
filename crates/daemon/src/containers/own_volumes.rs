//! Deletes the volumes that belong to one container: see [`crate::jobs::description::Description::own_volumes`].

use std::sync::Arc;

use api::ApiError;
use cluster_addr::{JobId, StoredVolume};

use crate::node::Node;
use crate::storage::{attach, commands};
use crate::store::handle::Store;
use crate::store::manifests::Records;

/// The volumes with these IDs that no other job than `job` uses or owns.
///
/// # Errors
/// If the store is unreachable.
pub async fn unshared(store: &Store, job: &JobId, ids: &[String]) -> Result<Vec<StoredVolume>, ApiError> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    // The volumes come first: a job that takes one later changes its record, which makes the removal fail.
    let (mut volumes, mut others) = (attach::list(store).await?, Records::list(store).await?);
    others.retain(|other| other.id != *job);
    volumes.retain(|StoredVolume { record, .. }| {
        let uses =
            |it: &Records| it.has_volume(&record.id) || it.claim.is_some() && record.job.as_ref() == Some(&it.id);
        ids.contains(&record.id) && !others.iter().any(uses)
    });
    Ok(volumes)
}

/// Removes the [`unshared`] volumes, with their copies.
///
/// # Errors
/// If the store is unreachable, or another job has just taken one.
pub async fn remove(node: &Arc<Node>, job: &JobId, ids: &[String]) -> Result<(), ApiError> {
    for volume in unshared(&node.store, job, ids).await? {
        commands::remove_unused(node, volume).await?;
    }
    Ok(())
}
