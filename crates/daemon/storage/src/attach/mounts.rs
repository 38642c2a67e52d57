//! Prepares the mounts that a job's shim sets up on this node. All functions block.

use std::collections::BTreeMap;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};

use api::{Alias, ApiError, Bind, ErrorKind, JobStorage, Mount, NodeSource, Source, StorageFile};
use checkpoint::COVER_DIRECTORY;
use volumes::{Location, Root, Selection, Storage};

use crate::bind_files;
use crate::copies::{self, devices, inventory};

/// The file that a job finds in place of a stale copy.
const NOTICE: (&str, &str) = (
    "STALE-COPY-HIDDEN-BY-MIGD",
    "This node has only a stale copy of this volume. Start the job with `migd run -v DIRECTORY` to get the current one.\n",
);

/// A job's storage, ready to be mounted.
#[derive(Debug, Default)]
pub struct Prepared {
    /// The content of the job's `storage.json`.
    pub file: StorageFile,
    /// Keeps the loop devices attached until the job's init has mounted them.
    pub images: Vec<Root>,
    /// Keep the containers' images from being removed until their job names them.
    pub leases: Vec<images::Image>,
}

impl Prepared {
    /// Checks that the managed volumes are attached to the [`JobStorage::needed_devices`]. They keep them from now on.
    ///
    /// # Errors
    /// [`ErrorKind::Conflict`] if another loop device has taken such a number.
    pub fn require_devices(&self, needed: &BTreeMap<String, u64>, job: &str, node: &str) -> Result<(), ApiError> {
        for Mount { source, target, .. } in &self.file.mounts {
            if let NodeSource::Ext4(device) | NodeSource::Ext4Part(device, _) = source
                && let Some(&number) = needed.get(target)
                && device.metadata().map_err(ApiError::internal)?.rdev() != number
            {
                let message =
                    format!("job {job} depends on the device number of {target}, which is in use on node {node}");
                return Err(ApiError::new(ErrorKind::Conflict, message).hint("repeat the command"));
            }
        }
        Ok(())
    }
}

/// Finds the sources of a job's mounts.
///
/// # Errors
/// If the node lacks one of them.
pub fn prepare(node: &Storage, storage: JobStorage) -> Result<Prepared, ApiError> {
    let mut prepared = Prepared::default();
    for mount in &storage.mounts {
        let location = match &mount.source {
            Source::Volume(volume) => {
                if let Some(gap) = copies::gap(node, volume).map_err(ApiError::internal)? {
                    return Err(ApiError::new(ErrorKind::Conflict, gap.message(&volume.node, volume)));
                }
                inventory::note(node, volume);
                copies::location(volume)
            }
            Source::Scratch(name) => Location::Scratch(name.clone()),
            Source::Bind(bind) => {
                prepared.file.mounts.push(mount.with(of_bind(node, bind)?));
                continue;
            }
            Source::Alias(alias) if is_in_tmpfs(&storage, alias) => {
                prepared.file.mounts.push(mount.with(NodeSource::TmpfsPart(alias.clone())));
                continue;
            }
            Source::Alias(alias) => {
                let volume = storage.volume_of(alias).ok_or_else(|| ApiError::internal("an alias has no volume"))?;
                if let Some(directory) = volume.directory() {
                    prepared.file.mounts.push(mount.with(of_alias(directory, alias)?));
                    continue;
                }
                copies::location(volume)
            }
            _ => {
                prepared.file.mounts.push(mount.with(NodeSource::Tmpfs));
                continue;
            }
        };
        let path = node.path(&location).map_err(ApiError::internal)?;
        let missing = || {
            ApiError::new(
                ErrorKind::NotFound,
                format!("{} is missing, which the job has at {}", path.display(), mount.target),
            )
        };
        let root = node.open(&location).map_err(ApiError::internal)?.ok_or_else(missing)?;
        let is_covered = |other: &Mount<Source>| other != mount && path.starts_with(&other.target);
        match root.image().map(volumes::Image::device) {
            Some(device) => {
                if let (Source::Volume(layer), true) = (&mount.source, mount.is_root()) {
                    let top = root.status(&[]).map_err(ApiError::internal)?;
                    *prepared.file.root_mut(mount.place().0).1 =
                        top.and_then(|top| devices::for_root(layer, top.device));
                }
                prepared.file.mounts.push(mount.with(match &mount.source {
                    Source::Alias(alias) if !alias.path.is_empty() => NodeSource::Ext4Part(device, alias.path.clone()),
                    _ => NodeSource::Ext4(device),
                }));
                prepared.images.push(root);
            }
            // No mount is needed: the job sees the directory anyway, and a mount would make rename(2) into it fail.
            // In a container, the root covers it.
            None if path == Path::new(&mount.target) && !mount.read_only && !storage.mounts.iter().any(is_covered) => {}
            None => prepared.file.mounts.push(mount.with(NodeSource::Bind(path))),
        }
    }
    prepared.file.storage = storage;
    Ok(prepared)
}

/// An alias can't show the whole tmpfs, which a migration would take for a second one.
fn is_in_tmpfs(storage: &JobStorage, alias: &Alias) -> bool {
    !alias.path.is_empty() && storage.mounts.iter().any(|it| it.target == alias.of && it.source == Source::Tmpfs)
}

/// The source of a bind on this node.
///
/// # Errors
/// If it is missing.
pub fn of_bind(node: &Storage, bind: &Bind) -> Result<NodeSource, ApiError> {
    let source = bind_files::source(node, bind).ok().filter(|source| source.exists());
    source
        .map(NodeSource::Bind)
        .ok_or_else(|| ApiError::new(ErrorKind::NotFound, format!("{bind} or its copy is missing")))
}

/// The source of an alias of a directory volume. A missing one is created as a directory.
///
/// # Errors
/// If it has become a symbolic link, with which the job could mount any path of the node.
pub(crate) fn of_alias(directory: &str, alias: &Alias) -> Result<NodeSource, ApiError> {
    let path = PathBuf::from_iter(Path::new(directory).join(&alias.path).components());
    let failed = |cause: &dyn std::fmt::Display| {
        ApiError::new(ErrorKind::Conflict, format!("can't mount {}: {cause}", path.display()))
    };
    if path.ancestors().take_while(|part| *part != Path::new(directory)).any(Path::is_symlink) {
        return Err(failed(&"it leads through a symbolic link"));
    }
    if !path.exists() {
        std::fs::create_dir_all(&path).map_err(|error| failed(&error))?;
    }
    Ok(NodeSource::Bind(path))
}

/// Hides stale copies from a job, behind a read-only directory in `volumes` with a notice. A retired one needs none.
///
/// # Errors
/// If that directory can't be made.
pub fn hide(prepared: &mut Prepared, volumes: &Path, stale: &[PathBuf]) -> std::io::Result<()> {
    let is_visible = |path: &&PathBuf| {
        path.exists() && !prepared.file.storage.mounts.iter().any(|mount| path.starts_with(&mount.target))
    };
    let targets: Vec<&str> = stale.iter().filter(is_visible).filter_map(|path| path.to_str()).collect();
    if targets.is_empty() {
        return Ok(());
    }
    let directory = volumes.join(COVER_DIRECTORY);
    std::fs::create_dir_all(&directory)?;
    std::fs::set_permissions(&directory, std::fs::Permissions::from_mode(0o755))?;
    std::fs::write(directory.join(NOTICE.0), NOTICE.1)?;
    for target in targets {
        let mut mount = Mount::new(NodeSource::Bind(directory.clone()), target);
        mount.read_only = true;
        prepared.file.mounts.push(mount);
    }
    Ok(())
}

/// The stale copies that [`hide`] has covered.
pub fn hidden(file: &StorageFile) -> Vec<PathBuf> {
    let is_notice =
        |mount: &&Mount<_>| matches!(&mount.source, NodeSource::Bind(path) if path.ends_with(COVER_DIRECTORY));
    file.mounts.iter().filter(is_notice).map(|mount| mount.target.clone().into()).collect()
}

/// Deletes the scratch directories of a job that has ended.
pub fn delete_scratch(node: &Storage, storage: &JobStorage) {
    for mount in &storage.mounts {
        if let Source::Scratch(name) = &mount.source
            && let Err(error) = node.delete(&Location::Scratch(name.clone()), &Selection::all())
        {
            tracing::warn!(%error, "can't delete a scratch directory");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_on_another_device_than_the_needed_one_is_refused() {
        let mut prepared = Prepared::default();
        prepared.file.mounts.push(Mount::new(NodeSource::Ext4("/dev/null".into()), "/data"));
        let check = |target: &str, minor| {
            prepared.require_devices(&[(target.to_owned(), rustix::fs::makedev(1, minor))].into(), "db", "B")
        };
        assert!(check("/data", 3).is_ok() && check("/other", 5).is_ok());
        assert_eq!(check("/data", 5).unwrap_err().kind, ErrorKind::Conflict);
    }
}
