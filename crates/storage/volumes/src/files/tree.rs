//! File access confined to a directory.
//!
//! Every path is resolved with `openat2(2)`, which guarantees that it stays beneath the directory and contains no
//! symbolic link, even if other programs modify the directory concurrently. A path that is too long for one call is
//! resolved in parts.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, ResolveFlags, Stat};
use rustix::io::Errno;

/// The extended attribute that identifies a copy ([`crate::Mark`]). It is never copied.
pub(crate) const MARK: &str = "trusted.migd.copy";
/// The same for a copy of a file outside the volumes.
pub(crate) const FILE_MARK: &str = "trusted.migd.file";
/// The prefix of the [`random_name`] of a [staged](is_staged) file.
pub(crate) const STAGED: &str = ".migd-cp-";
/// Longest list of extended attributes, and longest value (xattr(7)).
pub(crate) const ATTRIBUTE_MAX: usize = 64 << 10;
/// linux/limits.h. The longest path for one call, with its terminating zero.
const PATH_MAX: usize = 4096;
/// The limits of a path in a tree. The paths that lead to it take memory in proportion to the product of both.
const PATH_BYTES_MAX: usize = 64 << 10;
const DEPTH_MAX: usize = 4096;

/// An open directory, beneath which all paths are resolved.
#[derive(Debug)]
pub struct DirHandle {
    path: PathBuf,
    fd: OwnedFd,
}

impl DirHandle {
    /// Opens a directory whose path contains no symbolic link.
    ///
    /// # Errors
    /// As openat2(2): ELOOP for a symbolic link.
    pub fn open(path: &Path) -> io::Result<DirHandle> {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let fd = rustix::fs::openat2(CWD, path, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?;
        Ok(DirHandle { path: path.to_owned(), fd })
    }

    /// Wraps an open directory. `path` is used in messages.
    pub(crate) fn of(fd: OwnedFd, path: PathBuf) -> DirHandle {
        DirHandle { path, fd }
    }

    /// Opens a directory beneath this one.
    pub(crate) fn descend(&self, path: &[u8]) -> io::Result<DirHandle> {
        Ok(DirHandle::of(self.open_beneath(path, OFlags::RDONLY | OFlags::DIRECTORY, 0)?, self.shown(path)))
    }

    /// The full path of an entry, for messages.
    pub fn shown(&self, path: &[u8]) -> PathBuf {
        if path.is_empty() { self.path.clone() } else { self.path.join(OsStr::from_bytes(path)) }
    }

    pub(crate) fn open_beneath(&self, path: &[u8], flags: OFlags, mode: u32) -> io::Result<OwnedFd> {
        check_length(path)?;
        let mut path: &[u8] = if path.is_empty() { b"." } else { path };
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
        let open = |above: &Option<OwnedFd>, path: &[u8], flags: OFlags, mode: u32| {
            let (above, flags) = (above.as_ref().unwrap_or(&self.fd), flags | OFlags::CLOEXEC | OFlags::NOFOLLOW);
            rustix::fs::openat2(above, path, flags, Mode::from_raw_mode(mode), resolve)
        };
        let mut above = None;
        while path.len() >= PATH_MAX {
            let slash = path[..PATH_MAX].iter().rposition(|byte| *byte == b'/').ok_or(Errno::NAMETOOLONG)?;
            above = Some(open(&above, &path[..slash], OFlags::PATH | OFlags::DIRECTORY, 0)?);
            path = &path[slash + 1..];
        }
        // Opening a FIFO must not block.
        let wait = if flags.contains(OFlags::PATH) { OFlags::empty() } else { OFlags::NONBLOCK };
        Ok(open(&above, path, flags | wait, mode)?)
    }

    /// Opens an entry's parent directory, and returns it with the entry's name.
    pub(crate) fn open_parent<'a>(&self, path: &'a [u8]) -> io::Result<(OwnedFd, &'a [u8])> {
        let (parent, name) = match path.iter().rposition(|byte| *byte == b'/') {
            Some(slash) => (&path[..slash], &path[slash + 1..]),
            None => (&[][..], path),
        };
        let name = if name.is_empty() { b"." } else { name };
        if name == b".." {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        Ok((self.open_beneath(parent, OFlags::PATH | OFlags::DIRECTORY, 0)?, name))
    }

    /// The status of an entry; `None` if it doesn't exist.
    ///
    /// # Errors
    /// As fstatat(2).
    pub fn status(&self, path: &[u8]) -> io::Result<Option<Stat>> {
        let found = self
            .open_parent(path)
            .and_then(|(folder, name)| Ok(rustix::fs::statat(&folder, name, AtFlags::SYMLINK_NOFOLLOW)?));
        match found {
            Ok(status) => Ok(Some(status)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Opens a regular file to read it, and to write it if `write` is set.
    ///
    /// # Errors
    /// As open(2).
    pub fn file(&self, path: &[u8], write: bool) -> io::Result<File> {
        let access = if write { OFlags::RDWR } else { OFlags::RDONLY };
        Ok(self.open_beneath(path, access | OFlags::NOCTTY, 0)?.into())
    }

    /// The sorted names in a directory.
    ///
    /// # Errors
    /// As readdir(3).
    pub fn names(&self, path: &[u8]) -> io::Result<Vec<Vec<u8>>> {
        let folder = self.open_beneath(path, OFlags::RDONLY | OFlags::DIRECTORY, 0)?;
        let mut names = Vec::new();
        for entry in Dir::new(folder)? {
            let entry = entry?;
            let name = entry.file_name().to_bytes();
            if name != b"." && name != b".." {
                names.push(name.to_vec());
            }
        }
        names.sort();
        Ok(names)
    }

    /// One extended attribute; `None` if there is none.
    ///
    /// # Errors
    /// As getxattr(2).
    pub fn attribute(&self, path: &[u8], attribute: &str) -> io::Result<Option<Vec<u8>>> {
        let (folder, name) = self.open_parent(path)?;
        let mut value = vec![0; ATTRIBUTE_MAX];
        match rustix::fs::lgetxattr(entry_path(&folder, name), attribute, &mut value[..]) {
            Ok(length) => {
                value.truncate(length);
                Ok(Some(value))
            }
            Err(Errno::NODATA | Errno::OPNOTSUPP | Errno::NOENT) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Removes an entry recursively.
    ///
    /// # Errors
    /// As unlink(2).
    pub fn remove(&self, path: &[u8]) -> io::Result<()> {
        // Each with whether its content has been removed. Recursion would overflow the stack in a deep tree.
        let mut waiting = vec![(path.to_vec(), false)];
        while let Some((path, is_emptied)) = waiting.pop() {
            let Some(existing) = self.status(&path)? else { continue };
            let is_directory = FileType::from_raw_mode(existing.st_mode) == FileType::Directory;
            if is_directory && !is_emptied {
                waiting.push((path.clone(), true));
                waiting.extend(self.names(&path)?.iter().map(|name| (join(&path, name), false)));
                continue;
            }
            self.unlink(&path, is_directory)?;
        }
        Ok(())
    }

    /// Removes a file or an empty directory, even if flags protect it.
    pub(crate) fn unlink(&self, path: &[u8], is_directory: bool) -> io::Result<()> {
        let (folder, name) = self.open_parent(path)?;
        let how = if is_directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        self.overriding_flags(&[path], || Ok(rustix::fs::unlinkat(&folder, name, how)?))
    }

    /// Runs `operation`, which adds, links, renames or removes these entries, even if they or their directories are
    /// immutable or append-only.
    pub(crate) fn overriding_flags<T>(
        &self,
        paths: &[&[u8]],
        operation: impl FnMut() -> io::Result<T>,
    ) -> io::Result<T> {
        let open = |path| {
            // Opening a device can have effects, so the type is checked first.
            let pinned = self.open_beneath(path, OFlags::PATH, 0).ok()?;
            let kind = FileType::from_raw_mode(rustix::fs::fstat(&pinned).ok()?.st_mode);
            (kind.is_file() || kind.is_dir()).then(|| File::open(proc_path(&pinned)).ok())?
        };
        let files = || paths.iter().flat_map(|path| [*path, parent(path)]).filter_map(open).collect();
        sys::fs::flags::overriding(files, operation)
    }
}

impl AsFd for DirHandle {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

/// As [`std::fs::remove_dir_all`], even if flags protect the directory or its content.
///
/// # Errors
/// As unlink(2).
pub fn remove_tree(path: &Path) -> io::Result<()> {
    match (std::fs::remove_dir_all(path), path.parent().zip(path.file_name())) {
        (Err(error), Some((above, name))) if error.kind() == io::ErrorKind::PermissionDenied => {
            DirHandle::of(File::open(above)?.into(), above.to_owned()).remove(name.as_bytes())
        }
        (removed, _) => removed,
    }
}

/// Builds a path for syscalls without a dirfd argument. The `l*xattr` calls don't follow its last component.
fn entry_path(folder: &OwnedFd, name: &[u8]) -> PathBuf {
    proc_path(folder).join(OsStr::from_bytes(name))
}

/// The link in /proc that leads to an open file.
pub(crate) fn proc_path(file: impl AsFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_fd().as_raw_fd()).into()
}

/// The path of an entry in a directory.
pub fn join(folder: &[u8], name: &[u8]) -> Vec<u8> {
    if folder.is_empty() { name.to_vec() } else { [folder, b"/", name].concat() }
}

/// Refuses a path that no tree may have.
pub(crate) fn check_length(path: &[u8]) -> io::Result<()> {
    let is_too_deep = || path.split(|byte| *byte == b'/').count() > DEPTH_MAX;
    if path.len() > PATH_BYTES_MAX || path.len() >= PATH_MAX && is_too_deep() {
        let message = format!("a path has over {PATH_BYTES_MAX} bytes or {DEPTH_MAX} components; shorten or remove it");
        return Err(io::Error::new(io::ErrorKind::InvalidFilename, message));
    }
    Ok(())
}

/// Generates a unique file name.
pub(crate) fn random_name(prefix: &str) -> io::Result<Vec<u8>> {
    let mut random = [0; 16];
    rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty())?;
    Ok(format!("{prefix}{:032x}", u128::from_ne_bytes(random)).into_bytes())
}

/// Whether an entry is a file that `migd cp` has yet to put in its place. No copy or archive of a tree has it.
pub(crate) fn is_staged(path: &[u8]) -> bool {
    let digits = last_name(path).strip_prefix(STAGED.as_bytes());
    digits.is_some_and(|digits| digits.len() == 32 && digits.iter().all(u8::is_ascii_hexdigit))
}

/// The path that an entry has after `from` is renamed to `to`; `None` if that doesn't affect it.
pub(crate) fn moved(path: &[u8], from: &[u8], to: &[u8]) -> Option<Vec<u8>> {
    is_within(path, from).then(|| [to, &path[from.len()..]].concat())
}

/// The path of the directory that contains an entry.
pub(crate) fn parent(path: &[u8]) -> &[u8] {
    &path[..path.iter().rposition(|byte| *byte == b'/').unwrap_or(0)]
}

/// The name of an entry in its directory.
pub(crate) fn last_name(path: &[u8]) -> &[u8] {
    path.rsplit(|byte| *byte == b'/').next().unwrap_or(path)
}

/// Whether `path` is `directory` or lies beneath it.
pub(crate) fn is_within(path: &[u8], directory: &[u8]) -> bool {
    directory.is_empty()
        || path.strip_prefix(directory).is_some_and(|rest| rest.first().is_none_or(|byte| *byte == b'/'))
}
