//! Validates the mounts that a job requests.

use std::path::{Component, Path, PathBuf};

use api::{ApiError, Mount, RequestedSource};
use host::paths::StatePaths;

use super::invalid;

/// Maximum number of mounts of a job, whose volumes must fit into one transaction.
const MOUNTS_MAX: usize = 64;

/// Canonicalizes the mounts' paths and sorts outer mounts first. Drops a directory that is nested in another given
/// directory.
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
