//! Files that must not be opened, because that would break a write lease.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use sys::fs::leases::WriteLeases;

use super::status::Status;

/// A snapshot of the files that have write leases on this machine.
#[derive(Debug, Default)]
pub(crate) struct Leases(WriteLeases);

impl Leases {
    pub fn read() -> Leases {
        Leases(WriteLeases::read())
    }

    /// Fails for a file that must not be opened.
    pub fn check(&self, status: &Status) -> io::Result<()> {
        match self.0.contains(status.device, status.inode) {
            true => Err(io::Error::other(
                "it has a write lease, which reading it would break; have the program release the lease",
            )),
            false => Ok(()),
        }
    }
}

/// Whether opening a file would break a lease.
pub fn has_write_lease(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| WriteLeases::read().contains(file.dev(), file.ino()))
}
