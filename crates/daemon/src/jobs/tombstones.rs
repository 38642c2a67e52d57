//! Ends the jobs that no node holds, because they are lost or checkpointed.
//!
//! A backup would bring a lost job back, and no node's jobs would contradict it. So the node that replaces or removes
//! one also keeps an empty file, which its [sweep](super::sweep) finds after a restore.

use std::fs;
use std::path::PathBuf;

use api::ApiError;
use cluster_addr::JobId;
use host::durable;
use lifecycle::Custody;

use super::held_addresses;
use crate::node::Node;
use crate::store::census::Census;
use crate::store::manifests::Records;

const DIRECTORY: &str = "tombstones";

/// Frees a job's name and addresses, and leaves a tombstone for its former node.
///
/// # Errors
/// If the store is unreachable, or the records have changed.
pub async fn bury(node: &Node, records: &Records) -> Result<(), ApiError> {
    held_addresses::release(&node.store, &records.id).await?;
    records.release_with(&node.store, &records.bury()).await?;
    let Some(file) = file(node, records) else { return Ok(()) };
    let directory = node.paths.root().join(DIRECTORY);
    let write = move || {
        fs::create_dir_all(&directory)?;
        durable::sync_entry(&directory)?;
        durable::replace(&file, &[])
    };
    // A removal must work on a full disk.
    if let Err(error) = tokio::task::spawn_blocking(write).await.map_err(ApiError::internal)? {
        tracing::warn!(job = %records.id, %error, "can't save a tombstone; an older backup would list the job as lost");
    }
    Ok(())
}

/// Buries a job that another has replaced. If its node has returned first, the job stays, because it may run.
///
/// # Errors
/// As [`bury`].
pub async fn bury_replaced(node: &Node, job: &JobId) -> Result<(), ApiError> {
    let records = Records::read(&node.store, job).await?;
    let Some(last) = records.job() else { return Ok(()) };
    if records.custody() != Some(Custody::Held) || Census::read(&node.store).await?.awaits(&last.owner.node) {
        bury(node, &records).await?;
    }
    Ok(())
}

/// Whether the records are those of a lost job that this node has buried before.
pub fn was_buried(node: &Node, records: &Records) -> bool {
    file(node, records).is_some_and(|file| file.exists())
}

/// The name has the epoch, because a job can turn up and be lost again.
fn file(node: &Node, records: &Records) -> Option<PathBuf> {
    Some(node.paths.root().join(DIRECTORY).join(format!("{}-{}", records.id, records.lost()?.job.owner.epoch)))
}
