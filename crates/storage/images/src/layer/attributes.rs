//! A file's owner, mode, time and extended attributes.
//!
//! They are set in that order, because chown(2) clears the set-user-ID bit and `security.capability`. The access time
//! is set to the modification time.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, Gid, Mode, Timespec, Timestamps, Uid};

use crate::xattrs::{self, Xattrs};

pub(super) struct Attributes {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
    pub mtime: Timespec,
    pub xattrs: Xattrs,
}

impl Attributes {
    pub(super) fn of(entry: &tar_reader::Entry) -> Attributes {
        let &tar_reader::Entry { uid, gid, mode, mtime, .. } = entry;
        Attributes { uid, gid, mode, mtime, xattrs: entry.xattrs.clone() }
    }

    /// The attributes of a root directory for which no layer has an entry.
    pub(super) fn of_new_root() -> Attributes {
        Attributes { uid: 0, gid: 0, mode: 0o755, mtime: Timespec { tv_sec: 0, tv_nsec: 0 }, xattrs: Xattrs::new() }
    }

    pub(super) fn read(path: &Path) -> io::Result<Attributes> {
        let metadata = path.symlink_metadata()?;
        Ok(Attributes {
            uid: metadata.uid(),
            gid: metadata.gid(),
            mode: metadata.mode() & 0o7777,
            mtime: Timespec { tv_sec: metadata.mtime(), tv_nsec: metadata.mtime_nsec() },
            xattrs: xattrs::read(path)?,
        })
    }

    /// Sets the attributes of an open directory. `clear` removes its other extended attributes.
    pub(super) fn apply_to_open(&self, directory: BorrowedFd<'_>, clear: bool) -> io::Result<()> {
        self.apply(directory, b".", false, clear)
    }

    /// Sets the attributes of a new regular file, which is open as `file` and is `name` in `parent`.
    pub(super) fn apply_to_file(
        &self,
        file: BorrowedFd<'_>,
        parent: BorrowedFd<'_>,
        name: &[u8],
        clear: bool,
    ) -> io::Result<()> {
        fs::fchown(file, Some(Uid::from_raw(self.uid)), Some(Gid::from_raw(self.gid)))?;
        fs::fchmod(file, Mode::from_raw_mode(self.mode))?;
        set_time(file, self.mtime)?;
        self.apply_xattrs(parent, name, clear)
    }

    /// Sets the attributes of `name` in `parent`. `is_symlink` must be right, because chmod(2) follows links.
    pub(super) fn apply(&self, parent: BorrowedFd<'_>, name: &[u8], is_symlink: bool, clear: bool) -> io::Result<()> {
        let (uid, gid) = (Uid::from_raw(self.uid), Gid::from_raw(self.gid));
        fs::chownat(parent, name, Some(uid), Some(gid), AtFlags::SYMLINK_NOFOLLOW)?;
        if !is_symlink {
            fs::chmodat(parent, name, Mode::from_raw_mode(self.mode), AtFlags::empty())?;
        }
        fs::utimensat(parent, name, &timestamps(self.mtime), AtFlags::SYMLINK_NOFOLLOW)?;
        self.apply_xattrs(parent, name, clear)
    }

    fn apply_xattrs(&self, parent: BorrowedFd<'_>, name: &[u8], clear: bool) -> io::Result<()> {
        if !clear && self.xattrs.is_empty() {
            return Ok(());
        }
        // Linux has setxattrat(2) only since 6.13.
        let path = PathBuf::from(format!("/proc/self/fd/{}", parent.as_raw_fd())).join(OsStr::from_bytes(name));
        if clear {
            xattrs::clear(&path)?;
        }
        xattrs::add(&path, &self.xattrs)
    }
}

pub(super) fn time(file: BorrowedFd<'_>) -> io::Result<Timespec> {
    let status = fs::fstat(file)?;
    Ok(Timespec { tv_sec: status.st_mtime, tv_nsec: status.st_mtime_nsec.cast_signed() })
}

pub(super) fn set_time(file: BorrowedFd<'_>, mtime: Timespec) -> io::Result<()> {
    Ok(fs::futimens(file, &timestamps(mtime))?)
}

fn timestamps(mtime: Timespec) -> Timestamps {
    Timestamps { last_access: mtime, last_modification: mtime }
}
