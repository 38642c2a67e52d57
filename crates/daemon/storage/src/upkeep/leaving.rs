//! Marks a copy as stale although its transfer was interrupted between the commit and the marking.
//!
//! A transfer ends in two steps: the store names the target, and then the source marks its copy as stale, with the time.
//! A change after the time in a copy's mark counts as a write that the current copy lacks.
//!
//! Suppose that a volume arrives on node A at 9:00, its job writes until it migrates to node B at 12:00, and A loses
//! power just after the commit. A's mark still says 9:00, so three hours of writes that B has would make the copy look
//! diverged, and the job could not return to A.
//!
//! Marking before the commit is no solution, because a crash would then leave the only current copy marked as stale.
//! Nor is marking with the time of the recovery: if a user has changed the files at 12:30, the next transfer would
//! overwrite that change.
//!
//! So the source keeps a [`Deadline`] on its disk, a few seconds ahead, and extends it while the transfer lasts. No
//! transfer commits without a last round by this daemon, so if it did commit, the target has all of the job's writes.
//! When [`settle`] finds that the store names another node, it marks the copy as stale as of the deadline. The job's
//! writes are older than that, and any later change is a real divergence.

use std::sync::Arc;
use std::time::Duration;

use api::{ApiError, JobStorage, unix_ms};
use cluster_addr::{StoredVolume, VolumeRecord};
use daemon_node::task::{self, boxed};
use lifecycle::copies::{Mark, VolumeCopy};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use super::own_copy::{self, Scan};
use crate::blocking;
use crate::context::StorageContext;
use crate::copies::inventory::{self, LEAVING};
use crate::copies::{self, records};

/// Interval between extensions of the deadline.
const INTERVAL: Duration = Duration::from_secs(5);
/// How far ahead the deadline is set.
const AHEAD_MS: u64 = 15_000;

/// A change of the time up to which a copy's writes are known to be part of its transfer.
#[derive(Debug, Clone, Copy)]
enum Deadline {
    /// The transfer continues, and the job may still write.
    Extend,
    /// The transfer has ended with an unknown outcome. It includes no later write.
    Expire,
    /// The outcome is known, and the copy's mark says it.
    Remove,
}

/// Volumes that may be leaving this node. Dropping this leaves the outcome to [`settle`].
pub struct Leaving {
    decided: oneshot::Sender<()>,
    keeper: JoinHandle<()>,
}

impl Leaving {
    /// Sets the first deadline of a job's volumes, whose locks the caller holds.
    #[boxed]
    pub async fn begin(node: &Arc<StorageContext>, storage: &JobStorage) -> Leaving {
        let (node, ids) = (Arc::clone(node), Vec::from_iter(storage.volumes().map(|volume| volume.id.clone())));
        set(&node, &ids, Deadline::Extend).await;
        let (decided, mut outcome) = oneshot::channel();
        let keeper = task::spawn(async move {
            loop {
                match tokio::time::timeout(INTERVAL, &mut outcome).await {
                    Ok(Ok(())) => return set(&node, &ids, Deadline::Remove).await,
                    Ok(Err(_dropped)) => return set(&node, &ids, Deadline::Expire).await,
                    Err(_) => set(&node, &ids, Deadline::Extend).await,
                }
            }
        });
        Leaving { decided, keeper }
    }

    /// Removes the deadlines, after a commit or an abort.
    pub async fn end(self) {
        // A panic of the keeper has already been logged.
        let _ = (self.decided.send(()), self.keeper.await);
    }
}

/// Marks the copies whose interrupted transfers have committed, and completes interrupted refreshes of standby copies.
/// Call it before a copy's state matters.
pub(crate) async fn settle(node: &Arc<StorageContext>) {
    let storage = Arc::clone(&node.volumes);
    // A panic has already been logged.
    let _ = tokio::task::spawn_blocking(move || volumes::transfer::recover(&storage)).await;
    for id in inventory::ids(&node.volumes, LEAVING) {
        if let Err(error) = settle_one(node, id).await {
            tracing::warn!(%error, "can't conclude the interrupted transfer of a volume");
        }
    }
}

/// This node's copy as its transfer is about to mark it, if that has committed and not yet ended.
pub(crate) fn committed_copy(
    node: &StorageContext,
    volume: &VolumeRecord,
) -> Result<Option<VolumeCopy>, volumes::StorageError> {
    let record = copies::seen_from(&node.name, volume);
    Ok(own_copy::examine(node, volume, Scan::Never)?
        .filter(|copy| copy.has_left(&record) && node.volumes.try_lock(&volume.id).is_none())
        .map(|copy| VolumeCopy { mark: Mark::Stale(unix_ms()), ..copy }))
}

/// Rewrites the record of a current copy without a job, so that no interrupted transfer from it can commit any more. Returns
/// the new record. Fails if the record has changed.
pub(crate) async fn fence(node: &Arc<StorageContext>, stored: &StoredVolume) -> Result<StoredVolume, ApiError> {
    let fenced = records::put(&node.store, Some(stored), &stored.record).await?;
    set(node, std::slice::from_ref(&stored.record.id), Deadline::Remove).await;
    Ok(fenced)
}

async fn settle_one(node: &Arc<StorageContext>, id: String) -> Result<(), ApiError> {
    // A transfer in progress holds the lock.
    let Some(lock) = node.volumes.try_lock(&id) else { return Ok(()) };
    let volume = records::find(&node.store, &id).await?.map(|stored| stored.record);
    // While the store names this node, the commit may yet arrive.
    let Some(volume) = volume.filter(|volume| volume.node != node.name) else { return Ok(()) };
    blocking(node, move |node| {
        let (_lock, deadline_ms) = (lock, inventory::read::<u64>(&node.volumes, &id, LEAVING));
        // A failover in release 0.4 began no generation, so only the job in the record shows it.
        let has_other_job = inventory::entry(&node.volumes, &id)
            .is_some_and(|inventory::InventoryEntry { record, .. }| record.job.is_some() && record.job != volume.job);
        let record = copies::seen_from(&node.name, &volume);
        if !has_other_job
            && !record.is_here
            && own_copy::examine(node, &volume, Scan::Never)?.is_some_and(|copy| copy.has_left(&record))
            && let (Some(deadline_ms), Some(root)) = (deadline_ms, node.volumes.open(&copies::location(&volume))?)
        {
            root.mark_stale_since(&id, deadline_ms.min(unix_ms()))?;
        }
        inventory::write(&node.volumes, &id, LEAVING, None);
        Ok(())
    })
    .await
}

async fn set(node: &Arc<StorageContext>, ids: &[String], change: Deadline) {
    for id in ids.iter().map(String::to_owned) {
        let deadline_ms = match change {
            Deadline::Extend => Some(unix_ms() + AHEAD_MS),
            Deadline::Expire => Some(unix_ms()),
            Deadline::Remove => None,
        };
        let (storage, deadline) = (Arc::clone(&node.volumes), deadline_ms.map(|ms| ms.to_string().into_bytes()));
        // A panic has already been logged.
        let _ = tokio::task::spawn_blocking(move || inventory::write(&storage, &id, LEAVING, deadline)).await;
    }
}
