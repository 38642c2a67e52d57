//! Deletes what a crash has left of exports, imports and copies into jobs.
//!
//! The copies for exports are all in one directory. An import has a file in the inventory from before its first data
//! until the store has its record, and so has a copy into a job for as long as it lasts.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use api::ApiError;
use cluster_addr::VolumeRecord;
use daemon_node::task::Backoff;
use volumes::{CopyState, Storage};

use crate::context::StorageContext;
use crate::copies::{self, inventory, records};
use crate::upkeep::replaced;
use crate::{attach, blocking};

/// The extension of the record of a volume that is being imported.
const IMPORTING: &str = "importing";
/// The extension of the records of the volumes that `migd cp` may have temporary files in.
const COPYING: &str = "copying";

/// The directory of the copies for exports.
pub(crate) fn copies(storage: &Storage) -> PathBuf {
    storage.directory().join("exports")
}

/// Where the new content of a directory volume is unpacked.
pub(crate) fn sibling(path: &str, import: &str) -> PathBuf {
    Path::new(path).with_file_name(format!(".migd-import-{import}"))
}

/// Records that the import with this ID is under way, or without `volume` that it has ended. It blocks.
pub(crate) fn note_import(storage: &Storage, import: &str, volume: Option<&VolumeRecord>) {
    inventory::write(storage, import, IMPORTING, volume.and_then(|volume| host::json::to_vec(volume).ok()));
}

/// Records that a copy into these volumes is under way, until this is dropped. It blocks.
pub(crate) struct Copying<'a>(&'a Storage, String);

impl Copying<'_> {
    pub fn note<'a>(storage: &'a Storage, volumes: &[VolumeRecord]) -> Copying<'a> {
        let id = format!("{:x}", daemon_node::ids::number());
        inventory::write(storage, &id, COPYING, host::json::to_vec(&volumes).ok().filter(|_| !volumes.is_empty()));
        Copying(storage, id)
    }
}

impl Drop for Copying<'_> {
    fn drop(&mut self) {
        inventory::write(self.0, &self.1, COPYING, None);
    }
}

/// Deletes the temporary files of an interrupted copy. The next transfer removes them from a stale copy. It blocks.
fn remove_staged(storage: &Storage, copy: &str) {
    for volume in inventory::read::<Vec<VolumeRecord>>(storage, copy, COPYING).unwrap_or_default() {
        let remove = || match storage.open(&copies::location(&volume))? {
            Some(root) if root.mark()?.is_none_or(|mark| mark.state == CopyState::Complete) => {
                storage.lock(&volume.id).and_then(|_lock| root.remove_staged())
            }
            _ => Ok(()),
        };
        if let Err(error) = remove() {
            return tracing::warn!(volume = volume.name(), %error, "can't delete the temporary files of migd cp");
        }
    }
    inventory::write(storage, copy, COPYING, None);
}

/// Deletes a directory, if it exists. It blocks.
pub(crate) fn delete_tree(path: &Path) {
    if let Some(error) = volumes::tree::remove_tree(path).err().filter(|error| error.kind() != io::ErrorKind::NotFound)
    {
        tracing::warn!(path = %path.display(), %error, "can't delete a temporary directory");
    }
}

/// Starts settling the leftovers of the previous daemon. Call it before any request is served.
pub fn start(node: &Arc<StorageContext>) {
    let trees = Vec::from_iter(fs::read_dir(copies(&node.volumes)).into_iter().flatten().flatten().map(|it| it.path()));
    let (imports, owner) = (inventory::ids(&node.volumes, IMPORTING), Arc::clone(node));
    let (interrupted, storage) = (inventory::ids(&node.volumes, COPYING), Arc::clone(&node.volumes));
    node.tasks.spawn("archive leftovers", async move {
        let delete = move || {
            interrupted.iter().for_each(|copy| remove_staged(&storage, copy));
            trees.iter().for_each(|tree| delete_tree(tree));
        };
        // A panic has already been logged.
        let _ = tokio::task::spawn_blocking(delete).await;
        for import in imports {
            let mut backoff = Backoff::default();
            while let Err(error) = settle(&owner, import.clone()).await {
                tracing::debug!(import, %error, "can't clean up after an import yet");
                backoff.wait().await;
            }
        }
        let mut backoff = Backoff::default();
        while let Err(error) = replaced::keep_all(&owner).await {
            tracing::debug!(%error, "can't keep the data from before an import yet");
            backoff.wait().await;
        }
    });
}

/// Ends an interrupted import: a new image stays only if the store has its record.
async fn settle(node: &Arc<StorageContext>, import: String) -> Result<(), ApiError> {
    let mut volume = inventory::read::<VolumeRecord>(&node.volumes, &import, IMPORTING);
    if let Some(image) = volume.as_ref().filter(|volume| volume.directory().is_none())
        && let Some(stored) = records::find(&node.store, &image.id).await?
    {
        if stored.record.node == node.name {
            attach::adopt(node, &stored.record).await?;
        }
        volume = None;
    }
    blocking(node, move |node| {
        match volume.as_ref().map(|volume| (volume, volume.directory())) {
            Some((_, Some(path))) => delete_tree(&sibling(path, &import)),
            Some((image, None)) => copies::discard_new(&node.volumes, image)?,
            None => {}
        }
        note_import(&node.volumes, &import, None);
        Ok(())
    })
    .await
}
