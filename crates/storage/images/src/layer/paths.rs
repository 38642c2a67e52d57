//! Path resolution inside an image's root.
//!
//! Symbolic links and `..` are interpreted here, as if the root were `/`. The kernel only opens paths without either,
//! with `RESOLVE_BENEATH` and `RESOLVE_NO_SYMLINKS`, so no mistake in this file can lead outside. `RESOLVE_IN_ROOT`
//! wouldn't do: unpacking needs the resolved path, and creates the missing target of a link.
//!
//! A *clean* path is relative to the root, has no empty, `.` or `..` components, and is empty for the root.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::fs::{self, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use crate::error::invalid_data;
use crate::limits::Limits;

/// As in Linux.
const MAX_SYMLINKS: usize = 40;
const MAX_DISPLAYED_BYTES: usize = 300;

/// An open directory and its clean path, which contains no symbolic link.
pub(super) struct Directory {
    pub fd: OwnedFd,
    pub path: Vec<u8>,
}

impl Directory {
    pub(super) fn child(&self, name: &[u8]) -> io::Result<Directory> {
        Ok(Directory { path: checked(join(&self.path, name))?, fd: open(self.fd.as_fd(), name)? })
    }
}

/// Creates a missing directory, given its parent and its name, or fails.
pub(super) type OnMissing<'a> = &'a mut dyn FnMut(BorrowedFd<'_>, &[u8]) -> io::Result<()>;

/// Removes `.` and `..` lexically, as other unpackers do with the names of entries.
pub(super) fn clean(path: &[u8]) -> io::Result<Vec<u8>> {
    let mut components = Vec::new();
    for component in path.split(|&byte| byte == b'/') {
        match component {
            b"" | b"." => {}
            b".." => drop(components.pop()),
            _ => components.push(component),
        }
    }
    checked(components.join(&b'/'))
}

/// The parent and the last component of a clean path.
pub(super) fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|&byte| byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (b"", path),
    }
}

pub(super) fn join(parent: &[u8], name: &[u8]) -> Vec<u8> {
    if parent.is_empty() { name.into() } else { [parent, b"/", name].concat() }
}

/// A path for a message: shortened, and without control characters.
pub(super) fn display(path: &[u8]) -> String {
    String::from_utf8_lossy(&path[..path.len().min(MAX_DISPLAYED_BYTES)]).escape_debug().to_string()
}

/// Opens the directory at a clean path, following symbolic links within the root.
pub(super) fn resolve(root: BorrowedFd<'_>, path: &[u8], on_missing: OnMissing<'_>) -> io::Result<Directory> {
    if let Ok(fd) = open(root, path) {
        return Ok(Directory { fd, path: path.into() });
    }
    let reversed = |path: &[u8]| path.rsplit(|&byte| byte == b'/').map(Vec::from).collect::<Vec<_>>();
    let reopen = |path: &[u8]| open(root, path).map(|fd| Directory { fd, path: path.into() });
    let mut pending = reversed(path);
    let mut current = reopen(b"")?;
    // Components below `current` that don't exist. They are created last, because a later `..` may cancel them.
    let mut missing = Vec::new();
    let mut symlinks = 0;
    while let Some(name) = pending.pop() {
        match &name[..] {
            b"" | b"." => {}
            b".." if missing.is_empty() => current = reopen(split(&current.path).0)?,
            b".." => drop(missing.pop()),
            _ if !missing.is_empty() => missing.push(name),
            _ => match fs::readlinkat(&current.fd, &name[..], Vec::new()) {
                Ok(target) => {
                    symlinks += 1;
                    if symlinks > MAX_SYMLINKS {
                        return Err(Errno::LOOP.into());
                    }
                    if target.as_bytes().starts_with(b"/") {
                        current = reopen(b"")?;
                    }
                    pending.extend(reversed(target.as_bytes()));
                }
                Err(Errno::NOENT) => missing.push(name),
                Err(Errno::INVAL) => current = current.child(&name)?,
                Err(errno) => return Err(errno.into()),
            },
        }
    }
    for name in missing {
        on_missing(current.fd.as_fd(), &name)?;
        current = current.child(&name)?;
    }
    Ok(current)
}

/// Opens a directory at a clean path below `base`, without following any symbolic link.
pub(super) fn open(base: BorrowedFd<'_>, path: &[u8]) -> rustix::io::Result<OwnedFd> {
    let path = if path.is_empty() { b"." } else { path };
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    fs::openat2(base, path, flags, Mode::empty(), ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS)
}

fn checked(path: Vec<u8>) -> io::Result<Vec<u8>> {
    let (bytes, depth) = (Limits::PATH_BYTES, Limits::PATH_DEPTH);
    if path.len() > bytes || path.split(|&byte| byte == b'/').count() > depth {
        return Err(invalid_data(format!("the path exceeds the limit of {bytes} bytes or {depth} components")));
    }
    Ok(path)
}
