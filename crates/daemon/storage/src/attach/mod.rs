//! Gives a job its volumes.
//!
//! | module | purpose |
//! | --- | --- |
//! | this one | volumes of running and checkpointed jobs |
//! | `resolved` | the volumes of one start, whose records change together with the job's claim |
//! | `choice` | which volume each of its mounts gets |
//! | `request` | validates the requested mounts |
//! | [`directory`] | which volume a directory of this node is, and jobs that would start on a stale copy |
//! | `managed` | creates and seeds managed volumes |
//! | `conversion` | copies a job's directory into a new managed volume |
//! | [`fetch`] | brings the current copy from another node |
//! | `turns` | makes a repeated fetch wait for the running one |
//! | [`fallback`] | the choices if that copy is unavailable |
//! | [`mounts`] | prepares the mounts that a job's shim sets up |

mod choice;
mod conversion;
pub mod directory;
pub mod fallback;
pub mod fetch;
mod managed;
pub mod mounts;
mod request;
mod resolved;
mod turns;

use std::path::Path;
use std::sync::Arc;

use api::{ApiError, ErrorKind, JobStorage, Mount, RequestedSource, Source, StorageSnapshot};
use cluster_addr::{JobId, VolumeRecord};
use daemon_node::node::registry::LocalJob;
use daemon_node::store::restart_record;
use daemon_node::task::boxed;
use file_record::places;
use host::text::ShellWord;

pub use self::choice::Start;
pub use self::conversion::Conversion;
use self::fetch::Fetched;
pub(crate) use self::managed::{Size, create, format};
pub use self::managed::{create_for, own_name};
use self::request::normalize;
pub use self::resolved::Resolved;
pub use super::blocking;
use crate::binds::provide::{self, Need};
use crate::binds::{spares, write_back};
use crate::containers::distribution;
use crate::context::StorageContext;
use crate::copies::records::{self, put, refuse_if_used};
use crate::copies::{self, inventory};
use crate::snapshot;
use crate::transfer::idle_files;
use crate::upkeep::own_copy;

/// The storage of a running job with these directories as further volumes. Nothing is changed: see [`record`].
///
/// # Errors
/// As [`Resolved::resolve`]. A directory of which this node has only a stale copy is refused.
#[boxed]
pub async fn with_directories(
    node: &Arc<StorageContext>,
    job: &LocalJob,
    paths: &[String],
) -> Result<JobStorage, ApiError> {
    let mut storage = job.storage();
    let wanted: Vec<_> = paths.iter().map(|path| Mount::new(RequestedSource::Directory(path.clone()), path)).collect();
    for Mount { target, .. } in normalize(&node.paths, &wanted, false)? {
        if storage.mounts.iter().any(|mount| Path::new(&target).starts_with(&mount.target)) {
            continue;
        }
        let mut volume = directory::of_running_job(node, &target).await?;
        refuse_if_shared(node, job, &target)?;
        volume.job = Some(job.id());
        storage.mounts.push(Mount::new(Source::Volume(volume), target));
    }
    Ok(storage)
}

/// A directory that left with one job would be missing for another that works in it, or whose command names it.
fn refuse_if_shared(node: &StorageContext, job: &LocalJob, directory: &str) -> Result<(), ApiError> {
    let uses_it = |other: &Arc<LocalJob>| {
        let (spec, storage) = (other.spec(), other.storage());
        let mut named = places::named_by(&spec.argv, Path::new(&spec.cwd)).into_iter().chain([spec.cwd.clone().into()]);
        let is_own = |path: &Path| storage.mounts.iter().any(|mount| path.starts_with(&mount.target));
        other.id() != job.id()
            && (other.ended().is_none() || other.restart_at_ms().is_some())
            && named.any(|path| path.starts_with(directory) && !is_own(&path))
    };
    let Some(other) = node.jobs.all().into_iter().find(uses_it) else { return Ok(()) };
    let message = format!("job {} on node {} also uses {directory}, and would lose it", other.label(), node.name);
    let word = ShellWord(directory);
    Err(ApiError::new(ErrorKind::Conflict, message).hint(format!(
        "leave out --volume; or start the jobs that only read it with a mount: migd run -v {word}:{word}:ro ..."
    )))
}

/// Records `storage` as a running job's storage. It has the job's current mounts, and possibly additional volumes.
///
/// # Errors
/// If another job has taken one of them, or the store doesn't respond.
#[boxed]
pub async fn record(node: &Arc<StorageContext>, job: &LocalJob, storage: &JobStorage) -> Result<(), ApiError> {
    let before = job.storage();
    if *storage == before {
        return Ok(());
    }
    for volume in storage.volumes().filter(|volume| before.volumes().all(|had| had.id != volume.id)) {
        let stored = records::find(&node.store, &volume.id).await?;
        if let Some(stored) = stored.as_ref().filter(|stored| stored.record.job != volume.job) {
            refuse_if_used(&node.store, &stored.record).await?;
        }
        put(&node.store, stored.as_ref(), volume).await?;
        adopt(node, volume).await?;
    }
    if job.definition().is_none() {
        let (id, restart) = (job.handle.description().id, |with: &[u8]| restart_record::with_storage(with, storage));
        node.store.cluster()?.update_restart(&id, restart).await.map_err(|error| node.store.report_error(error))?;
    }
    let storage = storage.clone();
    job.handle.redefine(lifecycle::Durability::Disk, |description| description.set_storage(storage)).await
}

/// Brings the volumes of a job in a checkpoint file to this node, and makes that job their user.
///
/// # Errors
/// As [`Resolved::resolve`]; when the job's files aren't as they were.
#[boxed]
pub async fn for_restore(
    node: &Arc<StorageContext>,
    job: &JobId,
    mut snapshot: StorageSnapshot,
    allow_stale_ms: Option<u64>,
) -> Result<JobStorage, ApiError> {
    distribution::ensure_all(node, &snapshot.storage).await?;
    let (mut storage, mut before) = (snapshot.storage.clone(), Vec::new());
    for volume in volumes_mut(&mut storage) {
        let stored = records::find(&node.store, &volume.id).await?;
        let stored = stored.ok_or_else(|| {
            ApiError::new(ErrorKind::Conflict, format!("the job's volume {} was removed", volume.name()))
        })?;
        if stored.record.job.as_ref() != Some(job) {
            refuse_if_used(&node.store, &stored.record).await?;
        }
        let Fetched { stored, current } = fetch::fetch(node, stored, fetch::FetchScope::AnyNode).await?;
        *volume = match current {
            Ok(record) => record,
            Err(absence) => match absence.use_stale(node, &stored.record, allow_stale_ms).await? {
                Some(record) => record,
                None => return Err(absence.explain(node, &stored.record, None).await),
            },
        };
        volume.job = Some(*job);
        before.push(stored);
    }
    // Another mount may take a device number between the check below and the restore.
    let is_in_root =
        |file: &api::FileIdentity| file.mount.and_then(|at| storage.mounts.get(at)).is_some_and(Mount::is_root);
    storage.needs_root_devices = !storage.ignore_file_identity
        && snapshot.needed_identities().any(|file| file.device.is_some() && is_in_root(file));
    let needed = |file: &api::FileIdentity| Some((storage.mounts.get(file.mount?)?.target.clone(), file.device?));
    storage.needed_devices = snapshot.needed_identities().filter(|file| !is_in_root(file)).filter_map(needed).collect();
    storage.has_file_record = snapshot.recorded.is_some();
    let mut provided = JobStorage::default();
    let prepared = async {
        for (mount, saved) in storage.mounts.iter_mut().zip(&mut snapshot.storage.mounts) {
            let Source::Bind(bind) = &mut mount.source else { continue };
            let spare = snapshot.definition.as_ref().and_then(|definition| spares::find(definition, &mount.target));
            *bind =
                Box::pin(provide::for_restore(node, Need { job: job.as_str(), spare, allow_stale_ms }, bind)).await?;
            saved.clone_from(mount);
            provided.mounts.push(mount.clone());
        }
        if let Some(files) = snapshot.recorded.take() {
            idle_files::fetch_for_restore(node, *job, &storage, files).await?;
        }
        blocking(node, move |node| Ok(snapshot::check(&node.volumes, &node.name, &snapshot))).await??;
        for (volume, stored) in storage.volumes().zip(&before) {
            put(&node.store, Some(stored), volume).await?;
            adopt(node, volume).await?;
        }
        Ok(())
    };
    match prepared.await {
        Ok(()) => Ok(storage),
        Err(error) => write_back::owe(node, &provided).await.and(Err(error)),
    }
}

/// Whether a job's volumes are still on this node, as far as its disks can tell.
#[boxed]
pub async fn are_settled(node: &Arc<StorageContext>, storage: &JobStorage) -> bool {
    let volumes = Vec::from_iter(storage.volumes().cloned());
    let is_settled = |node: &StorageContext, volume: VolumeRecord| {
        own_copy::examine(node, &volume, own_copy::Scan::Never)
            .is_ok_and(|copy| copy.is_some_and(|copy| copy.is_settled()))
    };
    blocking(node, move |node| Ok(volumes.into_iter().all(|volume| is_settled(node, volume)))).await.unwrap_or(false)
}

/// The volumes of a job, for changing their records.
pub fn volumes_mut(storage: &mut JobStorage) -> impl Iterator<Item = &mut VolumeRecord> {
    storage.mounts.iter_mut().filter_map(|mount| match &mut mount.source {
        Source::Volume(volume) => Some(volume),
        _ => None,
    })
}

/// Marks this node's copy as the current one.
pub(crate) async fn adopt(node: &Arc<StorageContext>, volume: &VolumeRecord) -> Result<(), ApiError> {
    crate::transfer::standby::receiver::end(node, &volume.id).await;
    let volume = volume.clone();
    blocking(node, move |node| {
        let root = node.volumes.open(&copies::location(&volume))?;
        root.map_or(Ok(()), |root| copies::adopt(&node.volumes, &volume, &root))?;
        inventory::note(&node.volumes, &volume);
        Ok(())
    })
    .await
}

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::Invalid, message)
}
