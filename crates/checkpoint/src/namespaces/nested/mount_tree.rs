//! The mounts of a namespace, made of those that it has from the job.

use std::collections::HashMap;
use std::ffi::CString;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use sys::mounts::{self, Propagation};
use sys::{fds, libc};

use super::mountinfo::below;
use super::scan::os;
use super::{Mount, Sharing, Shown};
use crate::descriptors::namespace::enter_namespace;

/// Gives a namespace, which has a copy of the job's mounts, these. `own` has what shows file systems that only it has, by the index of the
/// mount.
pub(super) fn build(namespace: BorrowedFd<'_>, wanted: &[Mount], mut own: Vec<Option<OwnedFd>>) -> io::Result<()> {
    enter_namespace(namespace, libc::CLONE_NEWNS, || {
        let old = root()?;
        // All of them first: a mount may cover what a later one is a copy of.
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
            Some(new) => mounts::become_root(new.as_fd(), old.as_fd()),
            None => Ok(()),
        }
    })
}

fn describe(mount: &Mount, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("mounting {}: {error}", String::from_utf8_lossy(&mount.place)))
}

/// Copies what a mount shows of the job's, unless that is there already.
fn copy(mount: &Mount, is_root: bool, old: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    let Shown::Job { path, with_all_below, .. } = &mount.shows else { return Ok(None) };
    let path = path.strip_prefix(b"/").unwrap_or(path);
    if is_root && path.is_empty() && *with_all_below {
        return Ok(None);
    }
    match mounts::copy(old, path, *with_all_below) {
        // Something is locked to it, and there was nothing at the source.
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => mounts::copy(old, path, true),
        other => other,
    }
    .map(Some)
}

/// Mounts what was made for a mount. Returns it if it is to be the root. `before` are those that are there.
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
        Shown::SameAsAround => {
            // What this node has mounted may be something else.
            if let Ok(there) = fds::open_at(Some(top), os(at), libc::O_PATH | libc::O_NOFOLLOW, 0) {
                ignore_locked(mounts::set_attributes(there.as_fd(), mount.attributes))?;
            }
            return Ok(None);
        }
        Shown::Own { .. } => (false, [].as_slice(), mounts::Attributes::empty()),
        Shown::Job { with_all_below, without, added, .. } => (*with_all_below, without.as_slice(), *added),
    };
    let mounted = made.as_ref().map_or(old, AsFd::as_fd);
    if let Some(made) = &made {
        if !is_root && is_ours(mount, before) {
            make_place(top, at, mount.is_file)?;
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
        // This node may have nothing there.
        if let Err(error) = mounts::detach(mounted, path.strip_prefix(b"/").unwrap_or(path)) {
            tracing::debug!(%error, path = %String::from_utf8_lossy(gone), "a mount of this node stays visible in a sandbox");
        }
    }
    Ok(made.filter(|_| is_root))
}

/// Whoever has less rights than the owner of a mount can't change some attributes, and neither can we in his name: they are as they were.
fn ignore_locked(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if matches!(error.raw_os_error(), Some(libc::EPERM | libc::EINVAL)) => {
            tracing::debug!(%error, "attributes of a mount stay as they are");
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
            // It receives what the node mounts, as it did at the source, if the job does here.
            Ok(())
        }
        (_, Some(other)) => {
            mounts::set_propagation(mount, Propagation::Private, false)?;
            // Only mounts of one file system can be peers: others are on their own.
            if mounts::share_as(other, mount).is_err() {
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

/// Whether the place of a mount is in a file system that we have made, so that it may have to be made as well.
fn is_ours(mount: &Mount, before: &[Mount]) -> bool {
    let around = before.iter().filter(|other| below(&mount.place, &other.place).is_some());
    let around = around.filter(|other| !matches!(other.shows, Shown::SameAsAround));
    // Of those at one place the last covers the others.
    let around = around.enumerate().max_by_key(|(index, other)| (other.place.len(), *index));
    around.is_some_and(|(_, other)| matches!(other.shows, Shown::Own { .. }))
}

/// Makes the directory or file that something is to be mounted on, with all directories around it, if it isn't there.
pub(super) fn make_place(top: BorrowedFd<'_>, path: &[u8], is_file: bool) -> io::Result<()> {
    let is_there = |path: &[u8]| {
        let path = CString::new(path).map_err(io::Error::other)?;
        match fds::status_at(top, &path, true) {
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
        if is_there(part)? {
            continue;
        }
        if is_file && end == path.len() {
            let flags = libc::O_CREAT | libc::O_EXCL | libc::O_WRONLY;
            drop(fds::open_at(Some(top), os(part), flags, 0o644)?);
        } else {
            fds::make_directory_at(top, os(part), 0o755)?;
        }
    }
    Ok(())
}

/// The root directory of the calling thread.
pub(super) fn root() -> io::Result<OwnedFd> {
    fds::open_at(None, os(b"/"), libc::O_PATH | libc::O_DIRECTORY, 0)
}
