//! Deletes what a crash has left of exports and imports.
//!
//! The copies for exports are all in one directory. An import has a file in the inventory from before its first data
//! until the store has its record.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fs, io};

use api::ApiError;
use cluster_addr::VolumeRecord;
use daemon_node::task::Backoff;
use volumes::Storage;

use crate::context::StorageContext;
use crate::{attach, blocking, copies, inventory, records, replaced};

/// The extension of the record of a volume that is being imported.
const IMPORTING: &str = "importing";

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

/// Deletes a directory, if it exists. It blocks.
pub(crate) fn delete_tree(path: &Path) {
    if let Some(error) = fs::remove_dir_all(path).err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::warn!(path = %path.display(), %error, "can't delete a temporary directory");
    }
}

/// Starts settling the leftovers of the previous daemon. Call it before any request is served.
pub fn start(node: &Arc<StorageContext>) {
    let trees = Vec::from_iter(fs::read_dir(copies(&node.volumes)).into_iter().flatten().flatten().map(|it| it.path()));
    let (imports, owner) = (inventory::ids(&node.volumes, IMPORTING), Arc::clone(node));
    node.tasks.spawn("archive leftovers", async move {
        // A panic has already been logged.
        let _ = tokio::task::spawn_blocking(move || trees.iter().for_each(|tree| delete_tree(tree))).await;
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
