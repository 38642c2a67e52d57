//! Access, from outside the job, to the tmpfs mounts that its init created.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use checkpoint_model::error::{Error, Result};
use sys::namespaces::mounts::{self, Attributes};
use sys::{Pid, fd, libc};

use super::{PLACE, device, is_given, mounts_of};
use crate::enter::enter_kinds;
use crate::mountinfo::{Line, below};

/// `/dev/shm`, or a [`crate::mounts::Mount::tmpfs`].
#[derive(Debug)]
pub struct OwnTmpfs {
    /// Its mount point in the job.
    pub place: PathBuf,
    pub device: u64,
    /// A path to its root through the job's mount. A file opened below it appears with the job's path in
    /// `/proc/PID/maps`.
    pub mounted: PathBuf,
    /// A path to its root that hides submounts and doesn't update access times.
    pub top: PathBuf,
    /// The detached mount that `top` refers to.
    _bare: Option<OwnedFd>,
}

impl OwnTmpfs {
    /// Opens all tmpfs mounts of a job, `/dev/shm` first.
    pub fn all(init: Pid) -> Result<Vec<OwnTmpfs>> {
        let mounts = mounts_of(init);
        let is_inside = |mount: &Line| below(&mount.place, PLACE.as_bytes()).is_some_and(|rest| !rest.is_empty());
        let shm =
            device(init).map(|device| OwnTmpfs::open(init, Path::new(PLACE), device, mounts.iter().any(is_inside)));
        let given = mounts.iter().filter(|mount| is_given(mount)).map(|mount| {
            let device = libc::makedev(mount.device.0, mount.device.1);
            OwnTmpfs::open(init, Path::new(OsStr::from_bytes(&mount.place)), device, true)
        });
        let opened = shm.into_iter().chain(given).filter_map(io::Result::transpose).collect::<io::Result<_>>();
        opened.map_err(|error| Error::system("opening the job's tmpfs mounts", error))
    }

    /// Returns `None` if the job has mounted something over it, which is reported as an obstacle elsewhere.
    fn open(init: Pid, place: &Path, device: u64, needs_copy: bool) -> io::Result<Option<OwnTmpfs>> {
        let mounted = PathBuf::from(format!("/proc/{init}/root")).join(place.strip_prefix("/").unwrap_or(place));
        let mut own = OwnTmpfs { place: place.to_owned(), device, top: mounted.clone(), mounted, _bare: None };
        if !needs_copy {
            return Ok(Some(own));
        }
        let bare =
            enter_kinds(init, libc::CLONE_NEWNS, || match fd::open_at(None, place.as_os_str(), libc::O_PATH, 0) {
                Ok(root) if fd::status(root.as_fd())?.device == device => {
                    mounts::copy(root.as_fd(), b"", false).map(Some)
                }
                Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
                _ => Ok(None),
            })?;
        let Some(bare) = bare else { return Ok(None) };
        mounts::set_attributes(bare.as_fd(), Attributes::NO_ATIME | Attributes::NO_DEVICES)?;
        own.top = PathBuf::from(format!("/proc/self/fd/{}", bare.as_raw_fd()));
        Ok(Some(OwnTmpfs { _bare: Some(bare), ..own }))
    }

    /// Whether this is `/dev/shm`, whose image format has to stay readable by every release.
    pub fn is_shm(&self) -> bool {
        self.place == Path::new(PLACE)
    }
}
