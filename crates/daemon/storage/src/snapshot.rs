//! The state of a job's files in a checkpoint.
//!
//! A checkpoint file has the job's memory, not its files. It records a fingerprint of the volumes and of the files that
//! the job writes to, taken in the pause, and a restore requires the same. All functions block.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use api::{ApiError, ErrorKind, FileIdentity, FilePath, HeldFile, JobStorage, Mount, Source, StorageSnapshot, Usage};
use sys::fs::anonymous_device;
use volumes::{FileKind, Location, Root, Selection, Status, Storage, StorageError};

use crate::bind_files;
use crate::bind_files::loan::Fingerprint;
use crate::copies::{self, devices};
use crate::files::dependents::{self, Dependent, Sign};
use crate::files::job_root::JobRoot;
use crate::files::lock_tables::LockTables;
use crate::files::paths;

/// How long the processes of a checkpointed job may take to release its device numbers.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

type Result<T> = std::result::Result<T, StorageError>;

/// Writes the volumes to their disks before the pause, so that little is left for [`take`].
///
/// # Errors
/// As syncfs(2).
pub fn sync(node: &Storage, storage: &JobStorage) -> Result<()> {
    storage.mounts.iter().try_for_each(|mount| open(node, mount)?.map_or(Ok(()), |root| root.sync()))
}

/// Describes a file in a running job's memory whose identity it depends on. Any restore gives it another,
/// which only a database can hide.
pub fn unrestorable(storage: &JobStorage, root: Option<JobRoot>) -> Option<String> {
    let root = root.filter(|_| !storage.ignore_file_identity)?;
    let found = dependents::find_in_memory(&root, &storage.mounts, &mut LockTables::default());
    let kept = dependents::keepable(&root, &found);
    let is_lost = |it: &Dependent| it.sign.minor_risk().is_none() && it.database().is_none_or(|it| !kept.contains(&it));
    let Dependent { file, sign, .. } = found.into_iter().find(is_lost)?;
    Some(format!("{} {}", sign.describe(), file.path.display()))
}

/// Records the state of a paused job's volumes, and of the other `files` that it holds.
///
/// # Errors
/// If a file can't be read.
pub fn take(
    node: &Storage,
    storage: JobStorage,
    root: Option<JobRoot>,
    mut files: Vec<HeldFile>,
) -> Result<StorageSnapshot> {
    // This also makes the next write through a mapping change the file's mtime.
    sync(node, &storage)?;
    let mut snapshot = StorageSnapshot {
        mounts: storage.mounts.iter().map(|mount| of_mount(node, mount)).collect::<Result<_>>()?,
        bound_files: root.as_ref().map(|root| bound_files(root, &storage, &files)).unwrap_or_default(),
        ..Default::default()
    };
    if let Some(root) = root.filter(|_| !storage.ignore_file_identity) {
        // This comes first, because a table in memory may list the other files.
        let mut tables = LockTables::default();
        let in_memory = dependents::find_in_memory(&root, &storage.mounts, &mut tables);
        // A checkpoint's pause is long anyway, so the leases are listed.
        let mut found = dependents::find(&root, &storage.mounts, &files, &mut tables, false).dependents;
        found.extend(in_memory);
        found.retain(|it| it.sign.minor_risk().is_none() && it.sign != Sign::ImageFile);
        let kept = dependents::keepable(&root, &found);
        let identity =
            |it: Dependent| FileIdentity { is_kept: it.database().is_some_and(|it| kept.contains(&it)), ..it.identity };
        snapshot.identities = found.into_iter().map(identity).collect();
    }
    files.retain(|file| {
        !storage.mounts.iter().any(|it| it.source != Source::Tmpfs && file.path.starts_with(&it.target))
    });
    for HeldFile { path, usage, .. } in files {
        if usage == Usage::Write || usage == Usage::Append && !paths::is_log(&path) {
            if !volumes::has_write_lease(&path) {
                // If the sync fails, only a later write through a mapping may go undetected.
                let _ = std::fs::File::open(&*path).and_then(|file| file.sync_data());
            }
            snapshot.files.extend(of_file(node, &path)?.map(|fingerprint| (path, fingerprint)));
        }
    }
    snapshot.storage = storage;
    Ok(snapshot)
}

/// Checks that this node, called `name`, has the files as they were.
///
/// # Errors
/// [`ErrorKind::Conflict`] if it doesn't.
pub(crate) fn check(node: &Storage, name: &str, snapshot: &StorageSnapshot) -> std::result::Result<(), ApiError> {
    let changed = |what: String| {
        let message = format!("{what} on node {name} is missing or was written to since the job stopped");
        ApiError::new(ErrorKind::Conflict, message)
            .hint("put it back as it was, with its modification times, or start the job again with migd run")
    };
    for (mount, fingerprint) in snapshot.storage.mounts.iter().zip(&snapshot.mounts) {
        if of_mount(node, mount).map_err(ApiError::internal)? != *fingerprint {
            return Err(changed(format!("the volume at {}", mount.target)));
        }
    }
    for (path, fingerprint) in &snapshot.files {
        if of_file(node, path).map_err(ApiError::internal)?.as_ref() != Some(fingerprint) {
            return Err(changed(path.display().to_string()));
        }
    }
    for (index, inner, fingerprint) in &snapshot.bound_files {
        let Some(Mount { source: Source::Bind(bind), .. }) = snapshot.storage.mounts.get(*index) else { continue };
        let source = bind_files::source(node, bind).map_err(ApiError::internal)?;
        if Fingerprint::of(&within(&source, inner)).is_none_or(|found| found.to_string() != *fingerprint) {
            return Err(changed(within(Path::new(&bind.path), inner).display().to_string()));
        }
    }
    for wanted in snapshot.needed_identities() {
        let mount = wanted.mount.and_then(|index| snapshot.storage.mounts.get(index));
        if let Some(part) = lost_part(node, mount, wanted).map_err(ApiError::internal)? {
            let path = Path::new(mount.map_or("", |mount| &mount.target)).join(&*wanted.path);
            let message = format!("the job depends on the {part} of {}, which differs on node {name}", path.display());
            return Err(ApiError::new(ErrorKind::Conflict, message).hint(
                "restore the job on its former node, or start it again with migd run; or accept the risk: add \
                 --ignore-file-identity",
            ));
        }
    }
    Ok(())
}

/// The files in binds that a restore needs unchanged: those that the job holds or may write to.
fn bound_files(root: &JobRoot, storage: &JobStorage, files: &[HeldFile]) -> Vec<(usize, FilePath, String)> {
    let targets = Vec::from_iter(storage.mounts.iter().map(|mount| root.resolve(Path::new(&mount.target))));
    let written =
        storage.binds().filter(|(mount, _)| !mount.read_only).map(|(it, _)| root.resolve(Path::new(&it.target)));
    let describe = |path: PathBuf| {
        let around = targets.iter().enumerate().filter_map(|(index, it)| Some((index, path.strip_prefix(it).ok()?)));
        let (index, inner) = around.min_by_key(|(_, inner)| inner.as_os_str().len())?;
        let Source::Bind(_) = storage.mounts[index].source else { return None };
        let file = root.pin(&path).filter(|file| file.status.kind == FileKind::Regular)?;
        Some((index, inner.to_owned().into(), Fingerprint::of(&file.link())?.to_string()))
    };
    files.iter().map(|file| file.path.to_path_buf()).chain(written).filter_map(describe).collect()
}

/// As [`Path::join`], but an empty path adds no slash.
fn within(top: &Path, inner: &Path) -> PathBuf {
    top.components().chain(inner.components()).collect()
}

/// The part of a file's identity that a restore on this node would change.
fn lost_part(node: &Storage, mount: Option<&Mount<Source>>, wanted: &FileIdentity) -> Result<Option<&'static str>> {
    let Some(mount) = mount else { return Ok(dependents::difference(wanted, node.look_up(&wanted.path)?.status)) };
    let reserved =
        if let Source::Volume(volume) = &mount.source { devices::reserved(volume, mount.is_root()) } else { None };
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        let part = dependents::difference(wanted, restored_status(node, mount, wanted)?);
        if part != Some(dependents::DEVICE) || wanted.device != reserved || Instant::now() > deadline {
            return Ok(part);
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}

/// The status that the restored job would see.
fn restored_status(node: &Storage, mount: &Mount<Source>, file: &FileIdentity) -> Result<Option<Status>> {
    let Some(root) = open(node, mount)? else { return Ok(None) };
    let path = dependents::in_volume(mount, file);
    let mut status = root.status(path.as_os_str().as_bytes())?;
    if let (Some(status), Source::Volume(layer), true) = (&mut status, &mount.source, mount.is_root()) {
        let device = devices::for_root(layer, status.device).filter(|device| !anonymous_device::is_taken(*device));
        status.device = device.unwrap_or(0);
        // A file of the image has the original's inode number until a transfer drops this attribute.
        if rustix::fs::lgetxattr(root.proc_path().join(path), "trusted.overlay.origin", &mut [0_u8; 0][..]).is_ok() {
            status.inode = file.inode.unwrap_or(status.inode);
        }
    }
    Ok(status)
}

fn open(node: &Storage, mount: &Mount<Source>) -> Result<Option<Root>> {
    match &mount.source {
        Source::Volume(volume) => node.open(&copies::location(volume)),
        Source::Scratch(name) => node.open(&Location::Scratch(name.clone())),
        _ => Ok(None),
    }
}

/// The fingerprint of a mount's files.
pub(crate) fn of_mount(node: &Storage, mount: &Mount<Source>) -> Result<Option<String>> {
    // Each mount of a container's root changes the work directory in its layer, so a failed restore would too.
    let selection = Selection::AllExcept(mount.is_root().then(|| b"work".to_vec().into()).into_iter().collect());
    open(node, mount)?.map(|root| Ok(root.fingerprint(&selection)?.to_string())).transpose()
}

fn of_file(node: &Storage, path: &Path) -> Result<Option<String>> {
    let (Some(directory), Some(name)) = (path.parent(), path.file_name()) else { return Ok(None) };
    let file = Selection::Files([name.as_bytes().to_vec().into()].into());
    node.open(&Location::directory(directory))?.map(|root| Ok(root.fingerprint(&file)?.to_string())).transpose()
}
