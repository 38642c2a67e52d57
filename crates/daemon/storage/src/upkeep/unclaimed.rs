//! Unmarks a directory that was to become a volume, if its job's claim was never made.
//!
//! A new directory volume is marked before the claim records it. After a crash or a store outage in between, the mark
//! would name an unknown volume, and keep the volume that has this path away from the node.

use std::sync::Arc;

use api::ApiError;
use cluster_addr::VolumeRecord;
use volumes::Lock;

use super::registration;
use crate::blocking;
use crate::context::StorageContext;
use crate::copies::inventory::{self, UNCLAIMED};
use crate::copies::{self, records};

/// Notes a new volume before its directory is marked. [`settle`] leaves it alone while the lock is held.
///
/// # Errors
/// If the volume is locked.
pub async fn begin(node: &Arc<StorageContext>, volume: VolumeRecord) -> Result<Lock, ApiError> {
    blocking(node, move |node| {
        let lock = node.volumes.lock(&volume.id)?;
        inventory::write(&node.volumes, &volume.id, UNCLAIMED, host::json::to_vec(&volume).ok());
        Ok(lock)
    })
    .await
}

/// Removes the marks that interrupted starts have left. Call it before a directory's mark matters.
pub async fn settle(node: &Arc<StorageContext>) {
    for id in inventory::ids(&node.volumes, UNCLAIMED) {
        if let Err(error) = settle_one(node, id).await {
            tracing::warn!(%error, "can't conclude the interrupted creation of a volume");
        }
    }
}

async fn settle_one(node: &Arc<StorageContext>, id: String) -> Result<(), ApiError> {
    let Some(lock) = node.volumes.try_lock(&id) else { return Ok(()) };
    registration::require_complete(node).await?;
    let is_recorded = records::find(&node.store, &id).await?.is_some();
    blocking(node, move |node| {
        let _lock = lock;
        if let Some(volume) = inventory::read(&node.volumes, &id, UNCLAIMED).filter(|_| !is_recorded) {
            copies::discard_new(&node.volumes, &volume)?;
        }
        inventory::write(&node.volumes, &id, UNCLAIMED, None);
        Ok(())
    })
    .await
}
