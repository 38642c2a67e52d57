//! Deletes the volumes that belong to one container: see [`daemon_node::node::description::Description::own_volumes`].

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use api::ApiError;
use cluster_addr::{JobId, StoredVolume, VolumeRecord};
use daemon_node::peer::request;
use daemon_node::store::handle::Store;
use daemon_node::store::manifests::Records;
use daemon_node::task::boxed;
use sys::fs::loop_device::LoopDevice;

use crate::context::StorageContext;
use crate::copies::{self, records};
use crate::deletion;
use crate::upkeep::users::Users;

/// The volumes with these IDs that no other job than `job` uses or owns.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn unshared(store: &Store, job: &JobId, ids: &[String]) -> Result<Vec<StoredVolume>, ApiError> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    // The volumes come first: a job that takes one later changes its record, which makes the removal fail.
    let (mut volumes, mut others) = (records::list(store).await?, Records::list(store).await?);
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
#[boxed]
pub async fn remove(node: &Arc<StorageContext>, job: &JobId, ids: &[String]) -> Result<(), ApiError> {
    for volume in unshared(&node.store, job, ids).await? {
        deletion::remove(node, volume, false, false).await?;
    }
    Ok(())
}

/// Whether a volume is certainly a writable layer that an interrupted upgrade has left behind.
pub(crate) async fn is_unused_layer(node: &StorageContext, users: &Users, volume: &VolumeRecord) -> bool {
    let [user] = users.of(volume)[..] else { return false };
    let Some(manifest) = user.records.as_ref().and_then(Records::manifest) else { return false };
    if !records::is_layer(volume)
        || volume.job.as_ref() != Some(&manifest.job.id)
        || manifest.volumes.contains(&volume.id)
    {
        return false;
    }
    if user.job.node == node.name {
        return is_unused_here(node, volume);
    }
    let Some(member) = node.members.get(&user.job.node) else { return false };
    node.peers.request(member.peer, request::IsUnused(volume.clone())).await.unwrap_or(false)
}

/// The part of [`is_unused_layer`] that only the job's node knows. An upgrade reserves the job, then keeps the new
/// layer attached, and then enters it in the description, so the checks are made in that order.
pub fn is_unused_here(node: &StorageContext, layer: &VolumeRecord) -> bool {
    let Some(job) = layer.job.and_then(|job| node.jobs.handle(job)) else { return false };
    let Ok(path) = node.volumes.path(&copies::location(layer)) else { return false };
    let is_free = job.status().operation.is_none();
    let is_detached = match path.metadata() {
        Ok(image) => {
            matches!(LoopDevice::find(path.file_name().unwrap_or_default(), (image.dev(), image.ino())), Ok(None))
        }
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    };
    let mounted = job.description().volumes();
    // A container without any volume has an unreadable description.
    is_free && is_detached && !mounted.is_empty() && !mounted.contains(&layer.id)
}
