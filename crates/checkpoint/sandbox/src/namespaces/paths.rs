//! The paths of the job on which a nested mount namespace depends.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use checkpoint_model::image::namespaces::{MountNamespace, MountOrigin, Namespaces};

use crate::mountinfo::{below, join};

/// The sources of its bind mounts, and its mount points that lie in the job's file systems; each with whether it is a
/// file.
pub fn in_job(namespace: &MountNamespace) -> Vec<(PathBuf, bool)> {
    let made: Vec<_> = namespace.mounts.iter().filter(|mount| mount.shows != MountOrigin::SameAsAround).collect();
    let mut paths = Vec::new();
    for (index, mount) in made.iter().enumerate() {
        if let MountOrigin::Job { path, .. } = &mount.shows {
            paths.push((path.to_vec(), mount.is_file));
        }
        // The last of several mounts on one mount point covers the others, and `max_by_key` returns the last.
        let enclosing =
            made[..index].iter().filter_map(|enclosing| Some((enclosing, below(&mount.place, &enclosing.place)?)));
        if let Some((enclosing, rest)) = enclosing.max_by_key(|(enclosing, _)| enclosing.place.len())
            && let MountOrigin::Job { path, .. } = &enclosing.shows
        {
            paths.push((join(path, rest), mount.is_file));
        }
    }
    paths.into_iter().map(|(path, is_file)| (OsString::from_vec(path).into(), is_file)).collect()
}

/// Removes the mount namespaces that depend on a path which the file copy may still create or replace, because a mount
/// pins the inode that it was created with. Returns the remaining namespaces, and the processes that have to wait in
/// the job's mount namespace. All have to while a container's root `is_provisional`.
pub fn without_copied(all: &Namespaces, copied: &[PathBuf], is_provisional: bool) -> (Namespaces, Vec<u32>) {
    // The top directory of a copied tree is never replaced.
    let may_change =
        |(path, is_file): &(PathBuf, bool)| copied.iter().any(|top| path.starts_with(top) && (*is_file || path != top));
    let mut early = all.clone();
    early.mounts.retain(|namespace| !is_provisional && !in_job(namespace).iter().any(may_change));
    let has = |namespaces: &[MountNamespace], inode: u64| namespaces.iter().any(|namespace| namespace.inode == inode);
    let mut waiting = Vec::new();
    for member in &mut early.members {
        if has(&all.mounts, member.mounts) && !has(&early.mounts, member.mounts) {
            member.mounts = 0;
            waiting.push(member.process);
        }
    }
    (early, waiting)
}
