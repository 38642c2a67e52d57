//! The files of a tmpfs, opened through the mounts of one process. `/proc/PID/maps` shows the path by which a file was
//! opened, and a container has other paths than the job.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use checkpoint_model::image::layout::{Backing, ProcessLayout};
use checkpoint_sandbox::mountinfo;
use sys::{Pid, fd, libc};

use crate::mapping::ObjectFiles;

/// Replaces those of the job's objects that a process sees under a name.
pub(crate) struct Reopened<'a, T> {
    originals: &'a T,
    /// By the object's ID, and whether the file is writable.
    files: BTreeMap<(u32, bool), Option<OwnedFd>>,
}

impl<'a, T: ObjectFiles> Reopened<'a, T> {
    /// Opens the objects in `layout` for the process `stub`, which must be in its mount namespace.
    pub fn new(originals: &'a T, layout: &ProcessLayout, init: Option<Pid>, stub: Pid) -> Self {
        let table = |pid| mountinfo::read(pid).unwrap_or_default();
        let tables = LazyCell::new(|| [init.unwrap_or(stub), stub].map(table));
        let identity = |file: BorrowedFd<'_>| fd::status(file).ok().map(|status| (status.device, status.inode));
        let reopen = |original: BorrowedFd<'_>, writable: bool| {
            let in_job = fs::read_link(format!("/proc/self/fd/{}", original.as_raw_fd())).ok()?;
            let own = mountinfo::translate_path(&tables[0], &tables[1], in_job.as_os_str().as_bytes())?;
            let path = [format!("/proc/{stub}/root").as_bytes(), &own].concat();
            let found = fd::open_at(None, OsStr::from_bytes(&path), libc::O_PATH, 0).ok()?;
            (identity(found.as_fd())? == identity(original)?).then_some(())?;
            fd::reopen(found.as_fd(), if writable { libc::O_RDWR } else { libc::O_RDONLY }).ok()
        };
        let mut files = BTreeMap::new();
        for area in &layout.areas {
            if let Backing::Object { id, writable, .. } = area.backing {
                files.entry((id, writable)).or_insert_with(|| reopen(originals.file(id, writable)?, writable));
            }
        }
        Reopened { originals, files }
    }
}

impl<T: ObjectFiles> ObjectFiles for Reopened<'_, T> {
    fn file(&self, id: u32, writable: bool) -> Option<BorrowedFd<'_>> {
        let own = self.files.get(&(id, writable)).and_then(Option::as_ref);
        own.map(AsFd::as_fd).or_else(|| self.originals.file(id, writable))
    }

    fn segment(&self, id: u32) -> Option<(i32, u64)> {
        self.originals.segment(id)
    }
}
