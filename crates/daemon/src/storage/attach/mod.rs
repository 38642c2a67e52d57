//! Gives a job its volumes.
//!
//! [`resolve`] finds or creates the volumes and brings their current copies to this node, before the job has a record.
//! [`claim`] then writes the job into each volume's record, by a compare-and-swap on what `resolve` has read.
//!
//! | module | what |
//! | --- | --- |
//! | [`directory`] | which volume a directory of this node is, and jobs that would start on a stale copy |
//! | [`fetch`] | brings the current copy from another node, or falls back to a stale one |

pub mod directory;
pub mod fetch;

use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;

use api::{
    ApiError, ErrorKind, JobStorage, Mount, RequestedSource, Source, StorageRequest, StorageSnapshot, User, unix_ms,
};
use cluster_addr::{JobId, StoredVolume, VolumeKind, VolumeRecord};
use host::paths::StatePaths;
use volumes::{Root, StorageError};

use super::{copies, snapshot};
use crate::containers::distribution;
use crate::containers::image_files::ImageFiles;
use crate::ids;
use crate::jobs::registry::LocalJob;
use crate::jobs::restart_record;
use crate::node::Node;
use crate::store::handle::Store;

/// Maximum number of mounts of a job, whose volumes must fit into one transaction.
const MOUNTS_MAX: usize = 64;
/// The smallest and the largest file system of a managed volume. Its image is sparse.
pub const SIZE_BYTES: std::ops::RangeInclusive<u64> = (16 << 20)..=(8 << 40);
/// The largest size that a managed volume gets by default.
const DEFAULT_SIZE_MAX: u64 = 1 << 40;
/// The numbers of the loop devices that managed volumes prefer, far above those that other programs get.
const DEVICES: std::ops::Range<u32> = 4096..32768;

/// A job's storage whose volumes are current on this node.
#[derive(Debug, Default)]
pub struct Resolved {
    /// The storage.
    pub storage: JobStorage,
    /// The records of its volumes as they were read, in the order of the mounts.
    stored: Vec<StoredVolume>,
    /// The IDs of the volumes that were created for this start.
    created: Vec<String>,
}

impl Resolved {
    /// Finds or creates the volumes of a job that is to start as `user`, brings them to this node, and enters them in
    /// its definition.
    ///
    /// # Errors
    /// If the request is invalid, a volume is in use, or its current copy can't be had.
    pub async fn resolve(
        &mut self,
        node: &Arc<Node>,
        job: &JobId,
        definition: &mut api::JobDefinition,
        user: Option<&User>,
        recovery: api::Recovery,
    ) -> Result<(), ApiError> {
        let mut request = definition.storage.clone();
        request.allow_stale_ms = recovery.allow_stale_ms.or(request.allow_stale_ms);
        for mount in request.mounts.iter_mut().filter(|mount| mount.source == RequestedSource::Anonymous) {
            let name = own_name(mount.is_root())?;
            self.created.push(create(node, &name, None).await?.record.id);
            mount.source = RequestedSource::Managed { name, no_copy: false };
        }
        definition.own_volumes.extend_from_slice(&self.created);
        Resolved { storage: self.storage, stored: self.stored, .. } = resolve(node, &request, user, Some(job)).await?;
        for volume in volumes_mut(&mut self.storage).filter(|_| definition.request.restart).collect::<Vec<_>>() {
            fetch::find_sharing(node, volume).await;
        }
        definition.set_storage(&self.storage);
        Ok(())
    }

    /// The transaction that records the job as the user of the volumes, unless one has changed.
    pub fn claim(&mut self, job: &JobId) -> cluster_addr::store::Transaction {
        volumes_mut(&mut self.storage).zip(&self.stored).fold(Default::default(), |transaction, (volume, stored)| {
            volume.job = Some(job.clone());
            transaction.and(&volume.replace(Some(stored)))
        })
    }

    /// Removes the volumes that were created for a start that has failed.
    pub async fn abandon(&self, node: &Arc<Node>, job: &JobId) {
        if let Err(error) = crate::containers::own_volumes::remove(node, job, &self.created).await {
            tracing::warn!(%error, "can't remove the volumes of a job that did not start");
        }
    }
}

/// A name for a new writable layer or anonymous volume.
///
/// # Errors
/// Without entropy.
pub fn own_name(is_layer: bool) -> Result<String, ApiError> {
    let digits = ids::new_volume().map_err(ApiError::internal)?;
    Ok(format!("{}-{}", if is_layer { "layer" } else { "anonymous" }, &digits[..16]))
}

/// Finds or creates the volumes of a job that is to start as `user`, and brings them to this node. `own` is the
/// job's ID if it is restarted, and so uses them already.
///
/// # Errors
/// If the request is invalid, a volume is in use, or its current copy can't be had.
pub async fn resolve(
    node: &Arc<Node>,
    request: &StorageRequest,
    user: Option<&User>,
    own: Option<&JobId>,
) -> Result<Resolved, ApiError> {
    let mut resolved = Resolved::default();
    (resolved.storage.ship, resolved.storage.close_sockets) = (request.ship, request.close_sockets.clone());
    resolved.storage.image = request.image.clone();
    let mounts = normalize(&node.paths, &request.mounts, request.image.is_some())?;
    for mount in &mounts {
        let stored = match &mount.source {
            RequestedSource::Directory(path) => directory::find(node, path, request.allow_stale_ms, user).await?,
            RequestedSource::Managed { name, .. } => {
                match list(&node.store).await?.into_iter().find(|stored| stored.record.name() == name) {
                    Some(stored) => stored,
                    None => create(node, name, None).await?,
                }
            }
            RequestedSource::Volume(id) => {
                list(&node.store).await?.into_iter().find(|stored| stored.record.id == *id).ok_or_else(|| {
                    ApiError::new(
                        ErrorKind::Conflict,
                        format!("the volume that the job had at {} was removed", mount.target),
                    )
                })?
            }
            _ => {
                resolved.storage.mounts.push(mount.with(Source::Tmpfs));
                continue;
            }
        };
        if resolved.stored.iter().any(|other| other.record.id == stored.record.id) {
            return Err(invalid(format!("volume {} is given twice", stored.record.name())));
        }
        if stored.record.job.as_ref() != own {
            refuse_if_used(&node.store, &stored.record).await?;
        }
        let stored = fetch::make_current(node, stored, request.allow_stale_ms).await?;
        if let (RequestedSource::Managed { no_copy, .. }, None, false) =
            (&mount.source, &stored.record.job, mount.is_root())
        {
            let image = match &request.image {
                Some(image) => Some(distribution::ensure(node, image).await?),
                None => None,
            };
            let (volume, covered, owner) =
                (stored.record.clone(), PathBuf::from(&mount.target), user.map(|user| (user.uid, user.gid)));
            let no_copy = *no_copy;
            let files = blocking(node, move |_| Ok(image.as_ref().map(ImageFiles::of).transpose())).await??;
            blocking(node, move |node| {
                let in_image = files.as_ref().map(|files| files.directory(&covered));
                let covered = match &in_image {
                    Some(found) => found.as_ref().map(|(_, path)| path.as_path()),
                    None => Some(covered.as_path()),
                };
                let root = node.storage.open(&copies::location(&volume))?;
                root.map_or(Ok(()), |root| seed(&root, covered, no_copy, owner))
            })
            .await?;
        }
        resolved.storage.mounts.push(mount.with(Source::Volume(stored.record.clone())));
        resolved.stored.push(stored);
    }
    Ok(resolved)
}

/// Records the job as the user of the resolved volumes.
///
/// # Errors
/// [`ErrorKind::Conflict`] when another job was faster.
pub async fn claim(store: &Store, resolved: Resolved, job: &JobId) -> Result<JobStorage, ApiError> {
    let Resolved { mut storage, stored, .. } = resolved;
    for (volume, stored) in volumes_mut(&mut storage).zip(&stored) {
        volume.job = Some(job.clone());
        put(store, Some(stored), volume).await?;
    }
    Ok(storage)
}

/// The storage of a running job with these directories as further volumes. Nothing is changed: see [`record`].
///
/// # Errors
/// As [`resolve`]. A directory of which this node has only a stale copy is refused.
pub async fn with_directories(node: &Arc<Node>, job: &LocalJob, paths: &[String]) -> Result<JobStorage, ApiError> {
    let mut storage = job.storage();
    let wanted: Vec<_> = paths.iter().map(|path| Mount::new(RequestedSource::Directory(path.clone()), path)).collect();
    for Mount { target, .. } in normalize(&node.paths, &wanted, false)? {
        if storage.mounts.iter().any(|mount| Path::new(&target).starts_with(&mount.target)) {
            continue;
        }
        let mut volume = directory::of_running_job(node, &target).await?;
        volume.job = Some(job.id().parse().map_err(invalid)?);
        storage.mounts.push(Mount::new(Source::Volume(volume), target));
    }
    Ok(storage)
}

/// Records `storage` as a running job's storage. It has the job's current mounts, and possibly additional volumes.
///
/// # Errors
/// If another job has taken one of them, or the store doesn't respond.
pub async fn record(node: &Arc<Node>, job: &LocalJob, storage: &JobStorage) -> Result<(), ApiError> {
    let before = job.storage();
    if *storage == before {
        return Ok(());
    }
    for volume in storage.volumes().filter(|volume| before.volumes().all(|had| had.id != volume.id)) {
        let stored = list(&node.store).await?.into_iter().find(|stored| stored.record.id == volume.id);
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
/// As [`resolve`]; when the job's files aren't as they were.
pub async fn for_restore(
    node: &Arc<Node>,
    job: &JobId,
    snapshot: StorageSnapshot,
    allow_stale_ms: Option<u64>,
) -> Result<JobStorage, ApiError> {
    if let Some(image) = &snapshot.storage.image {
        distribution::ensure(node, image).await?;
    }
    let mut resolved = Resolved { storage: snapshot.storage.clone(), ..Resolved::default() };
    for volume in volumes_mut(&mut resolved.storage) {
        let stored = list(&node.store).await?.into_iter().find(|stored| stored.record.id == volume.id);
        let stored = stored.ok_or_else(|| {
            ApiError::new(ErrorKind::Conflict, format!("the job's volume {} was removed", volume.name()))
        })?;
        if stored.record.job.as_ref() != Some(job) {
            refuse_if_used(&node.store, &stored.record).await?;
        }
        let stored = fetch::make_current(node, stored, allow_stale_ms).await?;
        *volume = stored.record.clone();
        resolved.stored.push(stored);
    }
    blocking(node, move |node| Ok(snapshot::check(&node.storage, &node.name, &snapshot))).await??;
    claim(&node.store, resolved, job).await
}

/// Rewrites the records of a running job's volumes, after the store has lost the job's record.
pub async fn restore_records(store: &Store, node_name: &str, storage: &JobStorage) {
    for volume in storage.volumes() {
        let restored = async {
            let stored = list(store).await?.into_iter().find(|stored| stored.record.id == volume.id);
            put(store, stored.as_ref(), &volume.moved_to(node_name)).await
        };
        if let Err(error) = restored.await {
            tracing::error!(volume = volume.name(), %error, "can't restore the record of a volume");
        }
    }
}

/// Creates a managed volume on this node.
///
/// # Errors
/// If the name is invalid or taken, or the image can't be formatted.
pub async fn create(node: &Arc<Node>, name: &str, size_bytes: Option<u64>) -> Result<StoredVolume, ApiError> {
    let others = list(&node.store).await?;
    if others.iter().any(|other| other.record.name() == name) {
        return Err(ApiError::new(ErrorKind::Conflict, format!("volume {name} already exists"))
            .hint("`migd volume ls` lists the volumes"));
    }
    let size_bytes = match size_bytes {
        Some(size) if SIZE_BYTES.contains(&size) => size,
        Some(_) => return Err(invalid("a volume's size must be between 16M and 8T")),
        None => blocking(node, |node| node.storage.own_space())
            .await?
            .total_bytes
            .clamp(*SIZE_BYTES.start(), DEFAULT_SIZE_MAX),
    };
    let id = ids::new_volume().map_err(ApiError::internal)?;
    let is_free = |device: &u32| {
        !others
            .iter()
            .any(|other| matches!(other.record.kind, VolumeKind::Managed { device: taken, .. } if taken == *device))
    };
    let first = DEVICES.start + u32::from_str_radix(&id[..7], 16).unwrap_or(0) % (DEVICES.end - DEVICES.start);
    let device = (first..DEVICES.end).chain(DEVICES).find(is_free).unwrap_or(first);
    let kind = VolumeKind::Managed { name: name.to_owned(), size_bytes, device };
    let volume = VolumeRecord::new(id, kind, node.name.clone(), unix_ms());
    // The image comes first, so that a record always has one.
    let location = copies::location(&volume);
    let image = location.clone();
    blocking(node, move |node| node.storage.open_or_create(&image).map(drop)).await?;
    let stored = put(&node.store, None, &volume).await;
    if stored.as_ref().is_err_and(|error| error.kind != ErrorKind::Unavailable) {
        blocking(node, move |node| node.storage.delete(&location, &volumes::Selection::all())).await?;
    }
    stored
}

/// Creates a managed volume for a job that runs on this node.
///
/// # Errors
/// As [`create`].
pub async fn create_for(node: &Arc<Node>, name: &str, job: &LocalJob) -> Result<VolumeRecord, ApiError> {
    let stored = create(node, name, None).await?;
    let mut volume = stored.record.clone();
    volume.job = Some(job.id().parse().map_err(invalid)?);
    put(&node.store, Some(&stored), &volume).await?;
    adopt(node, &volume).await?;
    Ok(volume)
}

/// The volumes of a job, for changing their records.
pub fn volumes_mut(storage: &mut JobStorage) -> impl Iterator<Item = &mut VolumeRecord> {
    storage.mounts.iter_mut().filter_map(|mount| match &mut mount.source {
        Source::Volume(volume) => Some(volume),
        _ => None,
    })
}

/// All volumes of the cluster.
///
/// # Errors
/// If the store doesn't respond.
pub async fn list(store: &Store) -> Result<Vec<StoredVolume>, ApiError> {
    store.cluster()?.volumes().await.map_err(|error| store.report_error(error))
}

/// The record of the job that uses a volume, if any.
///
/// # Errors
/// If the store doesn't respond.
pub async fn user_of(store: &Store, volume: &VolumeRecord) -> Result<Option<cluster_addr::JobRecord>, ApiError> {
    let Some(job) = &volume.job else { return Ok(None) };
    store.cluster()?.job(job).await.map_err(|error| store.report_error(error))
}

/// Refuses a volume that a job uses.
///
/// # Errors
/// [`ErrorKind::Conflict`].
pub async fn refuse_if_used(store: &Store, volume: &VolumeRecord) -> Result<(), ApiError> {
    let Some(job) = user_of(store, volume).await? else { return Ok(()) };
    let (place, end) = match job.is_in_file() {
        true => ("in a checkpoint file".to_owned(), "rm"),
        false => (format!("on node {}", job.owner.node), "kill"),
    };
    let message = format!("volume {} is in use by job {} {place}", volume.name(), job.name);
    Err(ApiError::new(ErrorKind::Conflict, message)
        .hint(format!("only one job can use a volume at a time; to stop that job: migd {end} {}", job.name)))
}

/// Runs file operations on a blocking thread.
///
/// # Errors
/// The error of `work`, prefixed with the node's name.
pub async fn blocking<T: Send + 'static>(
    node: &Arc<Node>,
    work: impl FnOnce(&Node) -> Result<T, StorageError> + Send + 'static,
) -> Result<T, ApiError> {
    let owned = Arc::clone(node);
    let done = tokio::task::spawn_blocking(move || work(&owned)).await.map_err(ApiError::internal)?;
    done.map_err(|error| ApiError::new(ErrorKind::Conflict, format!("node {}: {error}", node.name)))
}

async fn put(store: &Store, before: Option<&StoredVolume>, volume: &VolumeRecord) -> Result<StoredVolume, ApiError> {
    let stored = store.cluster()?.put_volume(before, volume).await.map_err(|error| store.report_error(error))?;
    stored.ok_or_else(|| {
        let message = format!("another command has changed volume {} meanwhile", volume.name());
        ApiError::new(ErrorKind::Conflict, message).hint("`migd volume ls` shows which job uses it")
    })
}

/// Marks this node's copy as the current one.
async fn adopt(node: &Arc<Node>, volume: &VolumeRecord) -> Result<(), ApiError> {
    let volume = volume.clone();
    blocking(node, move |node| {
        let root = node.storage.open(&copies::location(&volume))?;
        root.map_or(Ok(()), |root| copies::adopt(&node.storage, &volume, &root))
    })
    .await
}

/// Canonicalizes the mounts' paths and sorts outer mounts first. Drops a directory that is nested in another given
/// directory.
fn normalize(
    paths: &StatePaths,
    mounts: &[Mount<RequestedSource>],
    is_container: bool,
) -> Result<Vec<Mount<RequestedSource>>, ApiError> {
    if mounts.len() > MOUNTS_MAX {
        return Err(invalid(format!(
            "a job can have {MOUNTS_MAX} volumes and private directories, not {}",
            mounts.len()
        )));
    }
    let own = [paths.root().to_owned(), paths.volumes()].map(|path| path.canonicalize().unwrap_or(path));
    let mut normal: Vec<Mount<RequestedSource>> = Vec::new();
    for mount in mounts {
        let mut mount = mount.clone();
        mount.target = if is_container { in_container(&mount.target)? } else { canonical(&mount.target)? };
        if let RequestedSource::Directory(path) = &mut mount.source {
            *path = canonical(path)?;
            if let Some(own) = own.iter().find(|own| own.starts_with(&path) || Path::new(path).starts_with(own)) {
                return Err(invalid(format!(
                    "{path} can't be a volume: it overlaps the daemon's directory {}",
                    own.display()
                )));
            }
        }
        normal.push(mount);
    }
    normal.sort_by(|one, other| Path::new(&one.target).cmp(Path::new(&other.target)));
    normal.dedup();
    let is_plain = |mount: &Mount<RequestedSource>| {
        mount.source == RequestedSource::Directory(mount.target.clone()) && !mount.read_only
    };
    normal.dedup_by(|inner, outer| {
        is_plain(inner) && is_plain(outer) && Path::new(&inner.target).starts_with(&outer.target)
    });
    match normal.windows(2).find(|pair| pair[0].target == pair[1].target) {
        Some(pair) => Err(invalid(format!("two mounts have the same target {}", pair[0].target))),
        None => Ok(normal),
    }
}

/// An absolute path without redundant parts. The job's init resolves its symbolic links, in the image.
fn in_container(text: &str) -> Result<String, ApiError> {
    let path: PathBuf = Path::new(text).components().collect();
    if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
        return Err(invalid(format!("{text:?} is not an absolute path without `..`")));
    }
    if ["/proc", "/sys"].iter().any(|kernels| path.starts_with(kernels)) {
        return Err(invalid(format!("{text} can't be a volume or a private directory")));
    }
    Ok(path.display().to_string())
}

/// An absolute path with the symbolic links of its existing part resolved.
fn canonical(text: &str) -> Result<String, ApiError> {
    let path = Path::new(text);
    let existing =
        path.ancestors().find_map(|above| Some((above.canonicalize().ok()?, path.strip_prefix(above).ok()?)));
    let resolved = existing
        .filter(|(_, rest)| path.is_absolute() && rest.components().all(|part| matches!(part, Component::Normal(_))));
    let resolved: Option<PathBuf> = resolved.map(|(above, rest)| above.components().chain(rest.components()).collect());
    let resolved = resolved.and_then(|path| path.into_os_string().into_string().ok());
    let resolved = resolved.ok_or_else(|| invalid(format!("{text:?} is not an absolute path of a directory")))?;
    if resolved == "/" || ["/proc", "/sys", "/dev"].iter().any(|kernels| Path::new(&resolved).starts_with(kernels)) {
        return Err(invalid(format!("{resolved} can't be a volume or a private directory")));
    }
    if Path::new(&resolved).metadata().is_ok_and(|found| !found.is_dir()) {
        return Err(invalid(format!("{resolved} is not a directory")));
    }
    Ok(resolved)
}

/// Initializes an unused volume with the files, owner and mode of the directory that it will cover, as Docker does.
fn seed(root: &Root, covered: Option<&Path>, no_copy: bool, user: Option<(u32, u32)>) -> Result<(), StorageError> {
    if !root.is_empty()? {
        return Ok(());
    }
    let to = root.proc_path().join(".");
    let seeded = match covered.and_then(|covered| Some((covered, covered.metadata().ok()?))) {
        None => std::os::unix::fs::chown(&to, user.map(|(uid, _)| uid), user.map(|(_, gid)| gid)),
        Some((_, found)) if no_copy => std::os::unix::fs::chown(&to, Some(found.uid()), Some(found.gid()))
            .and_then(|()| std::fs::set_permissions(&to, found.permissions())),
        Some((covered, _)) => Command::new("cp")
            .args(["-a", "--"])
            .arg(covered.join("."))
            .arg(&to)
            .stdin(Stdio::null())
            .output()
            .and_then(|output| {
                let error = || {
                    std::io::Error::other(
                        String::from_utf8_lossy(&output.stderr).lines().next().unwrap_or("cp failed").to_owned(),
                    )
                };
                if output.status.success() { Ok(()) } else { Err(error()) }
            }),
    };
    if let Err(source) = seeded {
        // Otherwise the next start would mistake the partial copy for a complete one.
        root.clear(&volumes::Selection::all())?;
        return Err(StorageError::File { side: volumes::Side::Local, path: root.shown(&[]), source });
    }
    root.sync()
}

fn invalid(message: impl Into<String>) -> ApiError {
    ApiError::new(ErrorKind::Invalid, message)
}
