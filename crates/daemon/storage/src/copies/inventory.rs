//! The files that a node keeps about its volumes, beside their images. All functions block.
//!
//! They only add to what the store and the marks say, so a failure to write one, as on a full disk, stops nothing.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use cluster_addr::VolumeRecord;
use host::durable;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use volumes::{Baseline, Location, Storage};

/// The extension of an [`InventoryEntry`].
pub const ENTRY: &str = "json";
/// The extension of the time by which a transfer had ended: see [`crate::upkeep::leaving`].
pub const LEAVING: &str = "leaving";
/// The extension of the time at which a job was found to have crashed on the copy: see [`crate::upkeep::crashes`].
pub const CRASHED: &str = "crashed";
/// The extension of a record that the store may never get: see [`crate::upkeep::unclaimed`].
pub const UNCLAIMED: &str = "unclaimed";
/// The extension of the lineages of the copies that were set aside from a volume, by their runs.
pub const ORIGINS: &str = "origins";

/// A volume as it was when it last arrived on this node, or got a job or a standby copy there. That is the lineage of the
/// node's copy.
#[derive(Debug, Serialize, Deserialize)]
pub struct InventoryEntry {
    pub record: VolumeRecord,
    /// For a directory: the mount point of its file system, and those beneath it.
    pub mount_points: Vec<PathBuf>,
}

/// Records that this node's copy is the current one or a standby copy, or is about to become it.
pub fn note(storage: &Storage, volume: &VolumeRecord) {
    let mount_points = volume.directory().and_then(|path| mount_points(storage, Path::new(path))).unwrap_or_default();
    let entry = InventoryEntry { record: volume.clone(), mount_points };
    write(storage, &volume.id, ENTRY, host::json::to_vec(&entry).ok());
    write(storage, &volume.id, LEAVING, None);
    write(storage, &volume.id, UNCLAIMED, None);
}

pub fn entry(storage: &Storage, id: &str) -> Option<InventoryEntry> {
    read(storage, id, ENTRY)
}

/// Deletes all that the node keeps about a volume, except its copy.
pub fn forget(storage: &Storage, id: &str) {
    write(storage, id, ENTRY, None);
    write(storage, id, LEAVING, None);
    write(storage, id, CRASHED, None);
    write(storage, id, UNCLAIMED, None);
    storage.set_created(id, None);
    // No other volume reads a baseline that stays.
    let _ = storage.set_baseline(id, &Baseline::default());
}

/// The IDs of the volumes that have a file with this extension.
pub fn ids(storage: &Storage, extension: &str) -> Vec<String> {
    let names = fs::read_dir(storage.directory()).into_iter().flatten().flatten().map(|entry| entry.file_name());
    names.filter_map(|name| Some(name.to_str()?.strip_suffix(extension)?.strip_suffix('.')?.to_owned())).collect()
}

pub fn read<T: DeserializeOwned>(storage: &Storage, id: &str, extension: &str) -> Option<T> {
    api::frame::decode(&fs::read(storage.own_file(id, extension).ok()?).ok()?).ok()
}

/// Durably replaces a file, or without `content` removes it.
pub fn write(storage: &Storage, id: &str, extension: &str, content: Option<Vec<u8>>) {
    static WRITING: Mutex<()> = Mutex::new(());
    let _alone = WRITING.lock();
    let written = storage.own_file(id, extension).map_err(io::Error::other).and_then(|path| match content {
        Some(content) if fs::read(&path).is_ok_and(|former| former == content) => Ok(()),
        Some(content) => {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(storage.directory())?;
            durable::replace(&path, &content)
        }
        None => fs::remove_file(&path).and_then(|()| durable::sync_entry(&path)),
    });
    if let Some(error) = written.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::warn!(volume = id, extension, %error, "can't update the inventory of volumes");
    }
}

fn mount_points(storage: &Storage, path: &Path) -> Option<Vec<PathBuf>> {
    let own = path.components().take(storage.look_up(path).ok()?.mount_depth + 1).collect();
    let root = storage.open(&Location::directory(path)).ok()??;
    Some([own].into_iter().chain(root.mount_points().ok()?.iter().map(|point| root.shown(point))).collect())
}
