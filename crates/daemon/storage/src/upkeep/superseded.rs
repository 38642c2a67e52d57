//! Sets aside the copies that a job has left on this node, after it has failed over to older ones.
//!
//! Such a copy has the only version of the job's last writes, and would keep the node from getting the volume again. An
//! image becomes a volume of its own, and a directory is renamed. Each step can be repeated after a crash. [`crate::commands::revert`]
//! undoes them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use api::{ApiError, Event, unix_ms};
use cluster_addr::{JobId, StoredVolume, VolumeKind, VolumeRecord};
use daemon_node::ids;
use daemon_node::node::registry::LocalJob;
use daemon_node::store::manifests::Records;
use daemon_node::task::boxed;
use host::durable;
use lifecycle::copies::Origin;
use volumes::{Location, Storage, StorageError};

use super::own_copy::{self, Scan};
use super::{leaving, registration};
use crate::blocking;
use crate::context::StorageContext;
use crate::copies::inventory::{self, ORIGINS};
use crate::copies::{self, devices, records};

/// A file in the job's directory, which exists once no copy is left to set aside.
const DONE: &str = "copies-set-aside";
/// What a directory's name gains, before [`RUN_DIGITS`] of the run's ID.
pub(crate) const DIRECTORY_INFIX: &str = ".superseded-";
pub(crate) const RUN_DIGITS: usize = 12;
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
            result = set_aside_one(&node, &volume.id, job.id()).await.map(drop).and(result);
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

/// Sets aside this node's superseded copies of the volumes with these IDs, and returns their new names.
///
/// # Errors
/// If the store doesn't respond, or a copy can't be renamed.
#[boxed]
pub async fn set_aside_all(node: &Arc<StorageContext>, volumes: &[String]) -> Result<Vec<String>, ApiError> {
    let (run, mut names) = (ids::new_job().map_err(ApiError::internal)?, Vec::new());
    for id in volumes {
        names.extend(set_aside_one(node, id, run).await?);
    }
    Ok(names)
}

async fn set_aside_one(node: &Arc<StorageContext>, id: &str, run: JobId) -> Result<Option<String>, ApiError> {
    // A restored store may not know the replacement's copy yet.
    registration::require_complete(node).await?;
    leaving::settle(node).await;
    // The lock comes first, so that no transfer is about to change the record.
    let locked = id.to_owned();
    let _lock = blocking(node, move |node| node.volumes.lock_beside_writers(&locked)).await?;
    let all = records::list(&node.store).await?;
    let Some(volume) = all.iter().map(|stored| &stored.record).find(|volume| volume.id == id) else { return Ok(None) };
    let (own, kept) = (volume.clone(), kept_as(&node.name, run.as_str(), volume, &all));
    if volume.is_current_on(&node.name)
        || volume.job == Some(run)
        || all.iter().any(|stored| stored.record.id == kept.id)
    {
        return Ok(None);
    }
    let is_due = blocking(node, move |node| {
        let record = copies::seen_from(&node.name, &own);
        Ok(node.volumes.path(&copies::location(&kept))?.exists()
            || own_copy::examine(node, &own, Scan::UnlessCurrent)?.is_some_and(|copy| copy.is_superseded(&record)))
    });
    if is_due.await? { keep(node, volume, run.as_str()).await.map(Some) } else { Ok(None) }
}

/// Sets this node's copy aside under the ID of a run, and returns its new name. The caller has the volume's lock.
///
/// # Errors
/// If the store doesn't respond, or the copy can't be renamed.
pub(crate) async fn keep(node: &Arc<StorageContext>, volume: &VolumeRecord, run: &str) -> Result<String, ApiError> {
    let kept = kept_as(&node.name, run, volume, &records::list(&node.store).await?);
    let (old, new, digits) = (volume.clone(), kept.clone(), format!("{run:.RUN_DIGITS$}"));
    blocking(node, move |node| {
        node.volumes.end_writers(&old.id)?;
        if let Some(copy) = own_copy::examine(node, &old, Scan::Always)? {
            let mut origins = origins(&node.volumes, &old);
            origins.insert(digits, copy.origin(unix_ms()));
            inventory::write(&node.volumes, &old.id, ORIGINS, host::json::to_vec(&origins).ok());
        }
        detach(&node.volumes, &old, &new)
    })
    .await?;
    // The node's registration may enter the image at any moment.
    if kept.directory().is_none()
        && let Err(error) = records::put(&node.store, None, &kept).await
        && records::find(&node.store, &kept.id).await?.is_none()
    {
        return Err(error);
    }
    tracing::warn!(volume = volume.name(), kept = kept.name(), "set aside the data of a superseded run");
    let job = match run.parse().ok().and_then(|id| node.jobs.get(id)) {
        Some(job) => Some((job.file.spec.name.clone(), run.to_string())),
        None => user_of(node, volume).await,
    };
    if let Some((name, id)) = job {
        let event = Event::of_job("set_aside", &node.name, &name, &id);
        node.events.emit(event.with("volume", volume.name()).with("kept_as", kept.name()));
    }
    Ok(kept.name().to_owned())
}

/// The origins of the copies that this node has set aside from a volume, by the first digits of their runs' IDs.
pub(crate) fn origins(storage: &Storage, volume: &VolumeRecord) -> BTreeMap<String, Origin> {
    inventory::read(storage, &volume.id, ORIGINS).unwrap_or_default()
}

/// The name and ID of the job that has the volume now.
async fn user_of(node: &StorageContext, volume: &VolumeRecord) -> Option<(String, String)> {
    let records = Records::read(&node.store, volume.job.as_ref()?).await.ok()?;
    records.job().map(|job| (job.name.clone(), job.id.to_string()))
}

/// The record for this node's copy. A repetition gets the same ID and name.
pub(crate) fn kept_as(node: &str, run: &str, volume: &VolumeRecord, all: &[StoredVolume]) -> VolumeRecord {
    let id = kept_id(volume, run);
    let kind = match &volume.kind {
        VolumeKind::Managed { name, size_bytes, device } => VolumeKind::Managed {
            name: format!("superseded-{name:.38}-{id:.12}"),
            size_bytes: *size_bytes,
            device: devices::choose(all, *device),
        },
        _ => VolumeKind::Directory { path: format!("{}{DIRECTORY_INFIX}{run:.RUN_DIGITS$}", volume.name()) },
    };
    let mut kept = VolumeRecord::new(id, kind, node.to_owned(), unix_ms());
    (kept.preallocated, kept.group_inodes) = (volume.preallocated, volume.group_inodes);
    kept
}

fn kept_id(volume: &VolumeRecord, run: &str) -> String {
    format!("{:.4}{run}{:.4}", volume.id, volume.id.get(4..).unwrap_or_default())
}

/// The first digits of the run's ID, if `kept` is an image that was set aside from `volume`.
pub(crate) fn run_of(volume: &VolumeRecord, kept: &VolumeRecord) -> Option<String> {
    let run = kept.id.get(4..kept.id.len().checked_sub(4)?)?;
    (kept.id != volume.id && kept.id == kept_id(volume, run)).then(|| format!("{run:.RUN_DIGITS$}"))
}

/// Turns the copy of a volume into `kept`.
fn detach(storage: &Storage, volume: &VolumeRecord, kept: &VolumeRecord) -> Result<(), StorageError> {
    let location = copies::location(kept);
    if let Location::Image(_) = location {
        // After a crash, the node registers the image with this entry.
        inventory::note(storage, kept);
    }
    if !storage.path(&location)?.exists() {
        rename(storage, volume, kept)?;
        inventory::forget(storage, &volume.id);
    }
    let Some(root) = storage.open(&location)? else { return Ok(()) };
    match location {
        Location::Image(_) => copies::adopt(storage, kept, &root)?,
        _ => root.remove_marks(&root.scan(&root.own_selection(&volume.id)?)?)?,
    }
    root.sync()
}

/// Durably gives the image or directory of one volume to another.
pub(crate) fn rename(storage: &Storage, from: &VolumeRecord, to: &VolumeRecord) -> Result<(), StorageError> {
    let (from, to) = (storage.place_of(&storage.path(&copies::location(from))?), storage.path(&copies::location(to))?);
    volumes::overriding_flags(&[&from], || fs::rename(&from, &to))
        .and_then(|()| durable::sync_entry(&to))
        .map_err(|error| failure(&from, error))
}

pub(crate) fn failure(path: &Path, source: io::Error) -> StorageError {
    StorageError::File { side: volumes::Side::Local, path: path.to_owned(), source }
}
