//! Ends the jobs that no node holds, because they are lost or checkpointed.
//!
//! A backup would bring a lost job back, and no node's jobs would contradict it. So the node that replaces or removes
//! one also keeps an empty file, which its [sweep](super::sweep) finds after a restore. Likewise, the node that
//! restores or removes a checkpointed job keeps the checkpoint's epoch. A receipt covers a backup from
//! before the loss.

use std::fs;
use std::path::PathBuf;

use api::ApiError;
use cluster_addr::{JobId, JobRecord};
use daemon_node::node::Node;
use daemon_node::peer::request;
use daemon_node::store::census::Census;
use daemon_node::store::manifests::Records;
use daemon_node::task::boxed;
use host::durable;
use lifecycle::Custody;

use super::{held_addresses, receipts};

const DIRECTORY: &str = "tombstones";

/// Frees a job's name and addresses, and leaves a tombstone for its former node.
///
/// # Errors
/// If the store is unreachable, or the records have changed.
pub(crate) async fn bury(node: &Node, records: &Records) -> Result<(), ApiError> {
    held_addresses::release(&node.store, &records.id).await?;
    records.release_with(&node.store, &records.bury()).await?;
    if let Some(file) = file(node, records) {
        save(node, file, String::new()).await;
    }
    match records.claim().filter(|claim| claim.is_in_file()) {
        Some(claim) => note_checkpoint_end(node, claim).await,
        None => receipts::keep_removal(node, records).await,
    }
    Ok(())
}

/// Notes that a claim has ended, if it is that of a checkpoint.
#[boxed]
pub async fn note_checkpoint_end(node: &Node, claim: &JobRecord) {
    if claim.is_in_file() {
        save(node, checkpoint_file(node, &claim.id), claim.owner.epoch.to_string()).await;
    }
}

/// Releases the claim of a checkpoint that this node has seen end. The job may still exist, so it counts as missing.
///
/// # Errors
/// As [`bury`].
pub(crate) async fn release_ended_checkpoint(node: &Node, records: &Records) -> Result<(), ApiError> {
    let Some(epoch) = records.claim().filter(|claim| claim.is_in_file()).map(|claim| claim.owner.epoch) else {
        return Ok(());
    };
    let ended = fs::read_to_string(checkpoint_file(node, &records.id)).ok().and_then(|text| text.parse::<u64>().ok());
    if ended.is_none_or(|ended| ended < epoch) {
        return Ok(());
    }
    records.release_with(&node.store, &records.mark_missing()).await
}

/// Buries a job that another has replaced. If its node has returned first, the job stays, because it may run. One with
/// automatic failover can't without its claim, nor on a claim from a backup while this node has yet to register.
///
/// # Errors
/// As [`bury`].
pub(crate) async fn bury_replaced(node: &Node, job: &JobId) -> Result<(), ApiError> {
    let attempt = || async {
        let records = Records::read(&node.store, job).await?;
        let Some(last) = records.job() else { return Ok(()) };
        let may_run = records.custody() == Some(Custody::Held) && (records.claim.is_some() || !records.has_failover());
        let is_from_backup =
            |census: Census| census.awaits(&last.owner.node) || records.has_failover() && census.awaits(&node.name);
        if !may_run || is_from_backup(Census::read(&node.store).await?) {
            // A write without a response may have been applied.
            let buried = bury(node, &records).await;
            let has_returned = records.custody() == Some(Custody::Held) && records.has_failover();
            if let Some(holder) = node.members.get(&last.owner.node).filter(|_| has_returned) {
                // Otherwise its next daemon finds out.
                let _ = node.peers.request(holder.peer, request::Sweep).await;
            }
            buried?;
        }
        Ok::<_, ApiError>(())
    };
    match attempt().await {
        // The job's node has just returned, and registered it.
        Err(error) if error.kind == api::ErrorKind::Conflict => attempt().await,
        result => result,
    }
}

/// Whether the records are those of a lost job that this node has buried before.
pub(crate) fn was_buried(node: &Node, records: &Records) -> bool {
    file(node, records).is_some_and(|file| file.exists())
}

/// The name has the epoch, because a job can turn up and be lost again.
fn file(node: &Node, records: &Records) -> Option<PathBuf> {
    Some(node.paths.root().join(DIRECTORY).join(format!("{}-{}", records.id, records.lost()?.job.owner.epoch)))
}

fn checkpoint_file(node: &Node, job: &JobId) -> PathBuf {
    node.paths.root().join(DIRECTORY).join(format!("{job}-checkpoint"))
}

/// A failure is only logged, because a removal must work on a full disk.
async fn save(node: &Node, file: PathBuf, content: String) {
    let directory = node.paths.root().join(DIRECTORY);
    let write = move || {
        let created = fs::create_dir_all(&directory).and_then(|()| durable::sync_entry(&directory));
        if let Err(error) = created.and_then(|()| durable::replace(&file, content.as_bytes())) {
            tracing::warn!(file = %file.display(), %error, "can't save a tombstone; an older backup would list the job");
        }
    };
    // A panic has already been logged.
    let _ = tokio::task::spawn_blocking(write).await;
}
