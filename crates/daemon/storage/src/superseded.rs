//! Sets aside the copies that a job has left on this node, after it has failed over to older ones.
//!
//! Such a copy has the only version of the job's last writes, and would keep the node from getting the volume again. An
//! image becomes a volume of its own, and a directory is renamed. Each step can be repeated after a crash.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use api::{ApiError, CopyStatus, unix_ms};
use cluster_addr::{StoredVolume, VolumeKind, VolumeRecord};
use daemon_node::node::registry::LocalJob;
use daemon_node::task::boxed;
use host::durable;
use volumes::{Location, StorageError};

use crate::context::StorageContext;
use crate::{blocking, copies, devices, inventory, leaving, records, registration};

/// A file in the job's directory, which exists once no copy is left to set aside.
const DONE: &str = "copies-set-aside";
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_MAX: Duration = Duration::from_secs(300);

/// Looks after the copies of a run that has ended, unless the job runs on this node again.
#[boxed]
pub async fn set_aside(node: Arc<StorageContext>, job: Arc<LocalJob>) {
    let (done, mut delay) = (job.paths.root().join(DONE), RETRY_MIN);
    job.handle.wait(Duration::MAX, |status| status.is_released || !status.has_exited).await;
    while !done.exists() && job.handle.status().is_released {
        let (storage, mut result) = (job.storage(), Ok(()));
        for volume in storage.volumes() {
            result = set_aside_one(&node, &job, &volume.id).await.and(result);
        }
        let Err(error) = result else {
            // Another job may start again. Without the file, the next daemon only repeats the checks.
            if job.handle.state().is_retired {
                let _ = fs::write(done, "");
            }
            return;
        };
        tracing::warn!(job = job.label(), %error, "can't set aside the newer data of a job that has failed over");
        tokio::time::sleep(delay).await;
        delay = RETRY_MAX.min(delay * 2);
    }
}

async fn set_aside_one(node: &Arc<StorageContext>, job: &LocalJob, id: &str) -> Result<(), ApiError> {
    // A restored store may not know the replacement's copy yet.
    registration::require_complete(node).await?;
    leaving::settle(node).await;
    // The lock comes first, so that no transfer is about to change the record.
    let locked = id.to_owned();
    let _lock = blocking(node, move |node| node.volumes.lock(&locked)).await?;
    let all = records::list(&node.store).await?;
    let Some(volume) = all.iter().map(|stored| stored.record.clone()).find(|volume| volume.id == id) else {
        return Ok(());
    };
    if volume.is_current_on(&node.name) || volume.job.as_ref().is_some_and(|user| user.as_str() == job.id()) {
        return Ok(());
    }
    let (name, kept) = (volume.name().to_owned(), kept_as(&node.name, job.id(), &volume, &all));
    if all.iter().any(|stored| stored.record.id == kept.id) {
        return Ok(());
    }
    let new = kept.clone();
    if !blocking(node, move |node| rename(node, &volume, &new)).await? {
        return Ok(());
    }
    if kept.directory().is_none() {
        records::put(&node.store, None, &kept).await?;
        let new = kept.clone();
        let noted = blocking(node, move |node| {
            inventory::note(&node.volumes, &new);
            Ok(())
        });
        noted.await?;
    }
    tracing::warn!(job = job.label(), volume = name, kept = kept.name(), "set aside the data from before a failover");
    node.events.emit(job.event("set_aside").with("volume", name).with("kept_as", kept.name()));
    Ok(())
}

/// The record for this node's copy. A repetition gets the same ID and name.
fn kept_as(node: &str, job: &str, volume: &VolumeRecord, all: &[StoredVolume]) -> VolumeRecord {
    let id = format!("{:.4}{job}{:.4}", volume.id, volume.id.get(4..).unwrap_or_default());
    let kind = match &volume.kind {
        VolumeKind::Managed { name, size_bytes, device } => VolumeKind::Managed {
            name: format!("superseded-{name:.38}-{id:.12}"),
            size_bytes: *size_bytes,
            device: devices::choose(all, *device),
        },
        _ => VolumeKind::Directory { path: format!("{}.superseded-{job:.12}", volume.name()) },
    };
    let mut kept = VolumeRecord::new(id, kind, node.to_owned(), unix_ms());
    (kept.preallocated, kept.group_inodes) = (volume.preallocated, volume.group_inodes);
    kept
}

/// Turns a copy that has changes of its own into `kept`. Returns whether that has a copy now.
fn rename(node: &StorageContext, volume: &VolumeRecord, kept: &VolumeRecord) -> Result<bool, StorageError> {
    let (storage, location) = (&node.volumes, copies::location(kept));
    let (from, to) = (storage.path(&copies::location(volume))?, storage.path(&location)?);
    if !to.exists() {
        if copies::describe(storage, &node.name, volume)?.is_none_or(|copy| copy.state != CopyStatus::Diverged) {
            return Ok(false);
        }
        fs::rename(&from, &to).and_then(|()| durable::sync_entry(&to)).map_err(|error| failure(&from, error))?;
        inventory::forget(storage, &volume.id);
    }
    let Some(root) = storage.open(&location)? else { return Ok(false) };
    match location {
        Location::Image(_) => copies::adopt(storage, kept, &root)?,
        _ => root.remove_marks(&root.scan(&root.own_selection(&volume.id)?)?)?,
    }
    root.sync().map(|()| true)
}

fn failure(path: &Path, source: io::Error) -> StorageError {
    StorageError::File { side: volumes::Side::Local, path: path.to_owned(), source }
}
