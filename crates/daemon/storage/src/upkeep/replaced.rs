//! Keeps the managed volume that an import has replaced.
//!
//! Stopped jobs know their volumes by ID, and take a namesake only when that ID is gone. So the import's transaction
//! removes the old volume, and records another one for its data, whose ID follows from the old one. The node then renames
//! the image: at once, or else when its daemon starts or is asked to delete it.

use std::fs;
use std::sync::Arc;

use api::ApiError;
use cluster_addr::VolumeRecord;
use host::durable;
use volumes::{Side, Storage, StorageError};

use crate::blocking;
use crate::context::StorageContext;
use crate::copies::{self, inventory, records};

/// The difference between the two IDs. It is odd, so no series of imports returns to an ID.
const ID_STEP: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;
/// The extension of an image.
const IMAGE: &str = "img";

/// The record for the data of `old`. No job has it.
pub(crate) fn record(old: &VolumeRecord) -> VolumeRecord {
    let mut kept = VolumeRecord::new(kept_id(&old.id), old.kind.clone(), old.node.clone(), old.created_ms);
    (kept.preallocated, kept.group_inodes) = (old.preallocated, old.group_inodes);
    records::renamed(&kept)
}

/// If the removed volume with this ID was replaced, gives this node's image of it to the volume that keeps its data.
/// Returns whether that is on this node. The caller has the lock of the ID.
///
/// # Errors
/// If the store doesn't respond, or the image can't be renamed.
pub(crate) async fn keep(node: &Arc<StorageContext>, id: &str, is_dry_run: bool) -> Result<bool, ApiError> {
    let found = records::find(&node.store, &kept_id(id)).await?;
    let Some(kept) = found.map(|stored| stored.record).filter(|kept| kept.node == node.name) else { return Ok(false) };
    if !is_dry_run {
        let id = id.to_owned();
        blocking(node, move |node| rename(&node.volumes, &id, &kept)).await?;
    }
    Ok(true)
}

/// Keeps the images that were replaced while this daemon didn't run.
///
/// # Errors
/// As [`keep`].
pub(crate) async fn keep_all(node: &Arc<StorageContext>) -> Result<(), ApiError> {
    let images = blocking(node, |node| Ok(inventory::ids(&node.volumes, IMAGE))).await?;
    if images.is_empty() {
        return Ok(());
    }
    let all = records::list(&node.store).await?;
    let exists = |id: &str| all.iter().any(|stored| stored.record.id == id);
    for id in images {
        if !exists(&id) && exists(&kept_id(&id)) {
            let locked = id.clone();
            let _lock = blocking(node, move |node| node.volumes.lock(&locked)).await?;
            keep(node, &id, false).await?;
        }
    }
    Ok(())
}

/// An ID has 32 hexadecimal digits.
fn kept_id(id: &str) -> String {
    format!("{:032x}", u128::from_str_radix(id, 16).unwrap_or_default().wrapping_add(ID_STEP))
}

fn rename(storage: &Storage, id: &str, kept: &VolumeRecord) -> Result<(), StorageError> {
    let location = copies::location(kept);
    let (from, to) = (storage.own_file(id, IMAGE)?, storage.path(&location)?);
    if !from.exists() || to.exists() {
        return Ok(());
    }
    inventory::note(storage, kept);
    let renamed = fs::rename(&from, &to).and_then(|()| durable::sync_entry(&to));
    renamed.map_err(|source| StorageError::File { side: Side::Local, path: from, source })?;
    inventory::forget(storage, id);
    // A damaged file system may be the reason for the import. Otherwise the volume's first job repeats this.
    let marked = storage.open(&location).and_then(|root| root.map_or(Ok(()), |it| copies::adopt(storage, kept, &it)));
    if let Err(error) = marked {
        tracing::warn!(volume = kept.name(), %error, "can't mark the data from before an import");
    }
    Ok(())
}
