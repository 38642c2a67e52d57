//! Write leases (fcntl(2)). Opening a leased file breaks the lease and signals its holder, which by default kills it.

use std::collections::HashSet;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use crate::status::Status;

/// The files of this machine that have a write lease, by device and inode number.
#[derive(Debug, Default)]
pub(crate) struct Leases(HashSet<(u64, u64)>);

impl Leases {
    pub fn read() -> Leases {
        // "1: LEASE  ACTIVE    WRITE 1234 fe:01:5678 0 EOF"
        let file = |line: &str| {
            let words: Vec<&str> = line.split_ascii_whitespace().collect();
            let [_, "LEASE", _, "WRITE", _, file, ..] = words[..] else { return None };
            let mut numbers = file.split(':');
            let mut hex = || u32::from_str_radix(numbers.next()?, 16).ok();
            let device = rustix::fs::makedev(hex()?, hex()?);
            Some((device, numbers.next()?.parse().ok()?))
        };
        Leases(std::fs::read_to_string("/proc/locks").unwrap_or_default().lines().filter_map(file).collect())
    }

    /// Fails for a file that must not be opened.
    pub fn check(&self, status: &Status) -> io::Result<()> {
        match self.0.contains(&(status.device, status.inode)) {
            true => Err(io::Error::other(
                "it has a write lease, which reading it would break; have the program release the lease",
            )),
            false => Ok(()),
        }
    }
}

/// Whether opening a file would break a lease.
pub fn has_write_lease(path: &Path) -> bool {
    path.metadata().is_ok_and(|file| Leases::read().0.contains(&(file.dev(), file.ino())))
}
