//! Validates the mounts that a job requests.

use std::path::{Component, Path, PathBuf};

use api::{Alias, ApiError, JobStorage, Mount, RequestedSource, Source};
use host::paths::StatePaths;

use super::invalid;
use crate::files::paths::{canonical, source_path};

/// Maximum number of mounts of a job, whose volumes must fit into one transaction.
pub(super) const MOUNTS_MAX: usize = 64;

/// Every job has a tmpfs here, which takes the options of this mount.
const SHM: &str = "/dev/shm";

/// Canonicalizes the mounts' paths and sorts outer mounts first. Drops a directory that is nested in another given
/// directory, and makes further mounts of a volume its aliases.
pub fn normalize(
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
    let mut normal: Vec<Mount<RequestedSource>> = Vec::new();
    for mount in mounts {
        let mut mount = mount.clone();
        mount.target = match mount.source {
            _ if is_container => in_container(&mount.target)?,
            RequestedSource::Tmpfs if mount.target == SHM && !mount.tmpfs.is_empty() => mount.target,
            _ => require_directory(canonical(&mount.target)?)?,
        };
        if let RequestedSource::Directory(path) = &mut mount.source {
            *path = source_path(paths, path)?;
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
    if let Some(pair) = normal.windows(2).find(|pair| pair[0].target == pair[1].target) {
        return Err(invalid(format!("two mounts have the same target {}", pair[0].target)));
    }
    let with_alias = |mount: &Mount<RequestedSource>| match (alias(mount, &normal), &mount.source) {
        (Some(alias), _) => Ok(mount.with(RequestedSource::Alias(alias))),
        (None, RequestedSource::Directory(path)) => require_directory(path.clone()).map(|_| mount.clone()),
        (None, _) => Ok(mount.clone()),
    };
    normal.iter().map(with_alias).collect()
}

/// How a mount relates to the first one of the outermost volume that contains its source, unless it is that one.
fn alias(mount: &Mount<RequestedSource>, all: &[Mount<RequestedSource>]) -> Option<Alias> {
    let inner_path = |outer: &Mount<RequestedSource>| match (&mount.source, &outer.source) {
        (RequestedSource::Directory(inner), RequestedSource::Directory(outer)) => {
            Some(Path::new(inner).strip_prefix(outer).ok()?.to_str()?.to_owned())
        }
        (RequestedSource::Managed { name, .. }, RequestedSource::Managed { name: other, .. }) => {
            (name == other).then(String::new)
        }
        _ => None,
    };
    let around =
        all.iter().rev().filter_map(|outer| Some(Alias { of: outer.target.clone(), path: inner_path(outer)? }));
    around.max_by_key(|alias| alias.path.len()).filter(|alias| alias.of != mount.target)
}

/// A requested mount as an alias, if its source is one of a running job's volumes or lies in one.
pub fn as_alias(
    paths: &StatePaths,
    mount: &Mount<RequestedSource>,
    job: &JobStorage,
) -> Option<Mount<RequestedSource>> {
    let alias = |outer: &Mount<Source>| {
        let Source::Volume(volume) = &outer.source else { return None };
        let path = match (&mount.source, volume.directory()) {
            (RequestedSource::Directory(path), Some(directory)) => {
                Path::new(&source_path(paths, path).ok()?).strip_prefix(directory).ok()?.to_str()?.to_owned()
            }
            (RequestedSource::Managed { name, .. }, None) if name == volume.name() && !outer.is_root() => String::new(),
            _ => return None,
        };
        Some(Alias { of: outer.target.clone(), path })
    };
    job.mounts.iter().find_map(alias).map(|alias| mount.with(RequestedSource::Alias(alias)))
}

fn require_directory(path: String) -> Result<String, ApiError> {
    match Path::new(&path).metadata() {
        Ok(found) if found.is_file() => {
            Err(invalid(format!("{path} is not a directory")).hint("only a container can mount a single file"))
        }
        Ok(found) if !found.is_dir() => Err(invalid(format!("{path} is not a directory"))),
        _ => Ok(path),
    }
}

/// An absolute path without redundant parts. The job's init resolves its symbolic links, in the image.
fn in_container(text: &str) -> Result<String, ApiError> {
    let path: PathBuf = Path::new(text).components().collect();
    let (_, text) = api::added_containers::split_path(text);
    if !path.is_absolute() || path.components().any(|part| part == Component::ParentDir) {
        return Err(invalid(format!("{text:?} is not an absolute path without `..`")));
    }
    if ["/proc", "/sys"].iter().any(|kernels| Path::new(text).starts_with(kernels)) {
        return Err(invalid(format!("{text} can't be a volume or a private directory")));
    }
    Ok(path.display().to_string())
}
