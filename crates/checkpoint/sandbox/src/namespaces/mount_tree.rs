//! Builds the mount tree of a nested namespace from its copy of the job's mounts.

use std::collections::HashMap;
use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use checkpoint_model::image::namespaces::{Mount, MountOrigin, Sharing};
use sys::namespaces::mounts::{self, Propagation};
use sys::{fd, libc};

use super::scan::os;
use crate::enter::enter_namespace;
use crate::mountinfo::below;

/// Changes the mounts of a namespace from a copy of the job's to `wanted`. For each index of `wanted`, `own` holds a
/// detached mount if the file system exists only in nested namespaces.
pub(crate) fn build(namespace: BorrowedFd<'_>, wanted: &[Mount], mut own: Vec<Option<OwnedFd>>) -> io::Result<()> {
    enter_namespace(namespace, libc::CLONE_NEWNS, || {
        let old = root()?;
        // Clone all sources first: attaching one mount may cover the source of a later one.
        for (index, (mount, own)) in wanted.iter().zip(&mut own).enumerate() {
            if own.is_none() {
                *own = copy(mount, index == 0, old.as_fd()).map_err(|error| describe(mount, &error))?;
            }
        }
        let mut new = None;
        let mut groups = HashMap::new();
        for (index, mount) in wanted.iter().enumerate() {
            let made = own.get_mut(index).and_then(Option::take);
            let top = new.as_ref().unwrap_or(&old).as_fd();
            let done = place(mount, made, index == 0, old.as_fd(), top, &wanted[..index], &mut groups);
            new = new.or(done.map_err(|error| describe(mount, &error))?);
        }
        match new {
            Some(new) => mounts::pivot_root(new.as_fd(), old.as_fd()),
            None => Ok(()),
        }
    })
}

fn describe(mount: &Mount, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("mounting {}: {error}", String::from_utf8_lossy(&mount.place)))
}

/// Clones the job's tree that a mount is a bind of. Returns `None` if no clone is needed.
fn copy(mount: &Mount, is_root: bool, old: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    let MountOrigin::Job { path, with_all_below, .. } = &mount.shows else { return Ok(None) };
    let path = path.strip_prefix(b"/").unwrap_or(path);
    if is_root && path.is_empty() && *with_all_below {
        return Ok(None);
    }
    match mounts::copy(old, path, *with_all_below) {
        // The target has locked submounts that the source didn't have, so the clone must be recursive.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => mounts::copy(old, path, true),
        other => other,
    }
    .map(Some)
}

/// Attaches a detached mount, and returns it if it is the new root. `before` lists the mounts that are already
/// attached.
fn place(
    mount: &Mount,
    made: Option<OwnedFd>,
    is_root: bool,
    old: BorrowedFd<'_>,
    top: BorrowedFd<'_>,
    before: &[Mount],
    groups: &mut HashMap<u32, OwnedFd>,
) -> io::Result<Option<OwnedFd>> {
    let at = mount.place.strip_prefix(b"/").unwrap_or(&mount.place);
    let (all_below, without, added) = match &mount.shows {
        MountOrigin::SameAsAround => {
            // The target may not have this mount.
            if let Ok(existing) = fd::open_at(Some(top), os(at), libc::O_PATH | libc::O_NOFOLLOW, 0) {
                ignore_locked(mounts::set_attributes(existing.as_fd(), mount.attributes))?;
            }
            return Ok(None);
        }
        MountOrigin::Own { .. } => (false, [].as_slice(), mounts::Attributes::empty()),
        MountOrigin::Job { with_all_below, without, added, .. } => (*with_all_below, without.as_slice(), *added),
    };
    let mounted = made.as_ref().map_or(old, AsFd::as_fd);
    if let Some(made) = &made {
        if !is_root && is_in_new_file_system(mount, before) {
            create_mount_point(top, at, mount.is_file)?;
        }
        mounts::attach(made.as_fd(), top, if is_root { b"" } else { at })?;
    }
    if !added.is_empty() {
        ignore_locked(mounts::add_attributes(mounted, added))?;
    }
    ignore_locked(mounts::set_attributes(mounted, mount.attributes))?;
    share(mounted, mount.sharing, all_below, groups)?;
    for gone in without {
        let Some(path) = below(gone, &mount.place) else { continue };
        // The target may not have this submount.
        if let Err(error) = mounts::detach(mounted, path.strip_prefix(b"/").unwrap_or(path)) {
            tracing::debug!(%error, path = %String::from_utf8_lossy(gone), "a mount of this node stays visible in a sandbox");
        }
    }
    Ok(made.filter(|_| is_root))
}

/// Ignores the failure to change attributes that are locked for a less privileged namespace; see mount_namespaces(7).
fn ignore_locked(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EPERM | libc::EINVAL)) => {
            tracing::debug!(%error, "the attributes of a mount are locked");
            Ok(())
        }
        other => other,
    }
}

fn share(
    mount: BorrowedFd<'_>,
    sharing: Sharing,
    with_all_below: bool,
    groups: &mut HashMap<u32, OwnedFd>,
) -> io::Result<()> {
    let set = |propagation| mounts::set_propagation(mount, propagation, with_all_below);
    let group = if sharing.shared == 0 { sharing.master } else { sharing.shared };
    let known = groups.get(&group).map(AsFd::as_fd);
    match (sharing, known) {
        (Sharing { unbindable: true, .. }, _) => set(Propagation::Unbindable),
        (Sharing { shared: 0, master: 0, .. }, _) => set(Propagation::Private),
        (Sharing { shared: 0, .. }, None) => {
            // As a clone of the job's mount, it receives the node's mount events if the job does.
            Ok(())
        }
        (_, Some(other)) => {
            mounts::set_propagation(mount, Propagation::Private, false)?;
            // Only mounts of the same file system can be peers; otherwise the mount gets its own peer group.
            if mounts::join_peer_group(other, mount).is_err() {
                return set(Propagation::Shared);
            }
            if sharing.shared == 0 { mounts::set_propagation(mount, Propagation::Slave, false) } else { Ok(()) }
        }
        (_, None) => {
            set(Propagation::Shared)?;
            groups.insert(sharing.shared, mount.try_clone_to_owned()?);
            Ok(())
        }
    }
}

/// Whether the mount point is in a newly created file system, and may therefore have to be created too.
fn is_in_new_file_system(mount: &Mount, before: &[Mount]) -> bool {
    let enclosing = before.iter().filter(|other| below(&mount.place, &other.place).is_some());
    let enclosing = enclosing.filter(|other| !matches!(other.shows, MountOrigin::SameAsAround));
    // The last of several mounts on one mount point covers the others.
    let enclosing = enclosing.enumerate().max_by_key(|(index, other)| (other.place.len(), *index));
    enclosing.is_some_and(|(_, other)| matches!(other.shows, MountOrigin::Own { .. }))
}

/// Creates a mount point and its parent directories, if they are missing.
pub(crate) fn create_mount_point(top: BorrowedFd<'_>, path: &[u8], is_file: bool) -> io::Result<()> {
    let exists = |path: &[u8]| {
        let path = CString::new(path).map_err(io::Error::other)?;
        match fd::status_at(top, &path, true) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    };
    if path.is_empty() {
        return Ok(());
    }
    let ends = path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at).chain([path.len()]);
    for end in ends {
        let part = &path[..end];
        if exists(part)? {
            continue;
        }
        if is_file && end == path.len() {
            let flags = libc::O_CREAT | libc::O_EXCL | libc::O_WRONLY;
            drop(fd::open_at(Some(top), os(part), flags, 0o644)?);
        } else {
            fd::make_directory_at(top, os(part), 0o755)?;
        }
    }
    Ok(())
}

/// The root directory of the calling thread.
pub(crate) fn root() -> io::Result<OwnedFd> {
    fd::open_at(None, os(b"/"), libc::O_PATH | libc::O_DIRECTORY, 0)
}
