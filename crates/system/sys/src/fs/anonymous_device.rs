//! Chooses the device number of a file system that has no block device.
//!
//! Linux gives such a file system the lowest free minor number of major 0. So all lower ones are taken by empty file
//! systems for the duration of the mount.

use std::fs::{File, TryLockError};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use super::{loop_device, usage};
use crate::namespaces::{self, mounts};

/// How many numbers are taken between two checks, each of which searches all file systems.
const BATCH: usize = 64;
/// How often to mount, if other processes release lower numbers at that moment.
const ATTEMPTS: usize = 16;
/// A stopped process must not block all others.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Calls `mount`, which mounts a new file system on `target`, so that it gets this `st_dev` if that is free.
///
/// # Errors
/// Those of `mount`, and as umount(2).
pub fn mount_as(device: u64, target: &Path, mount: impl Fn() -> io::Result<()>) -> io::Result<()> {
    let _alone = lock();
    let mut fillers = Vec::new();
    for _ in 0..ATTEMPTS {
        if !fill_below(device, &mut fillers) {
            break;
        }
        mount()?;
        if target.metadata()?.dev() == device {
            return Ok(());
        }
        namespaces::detach(target)?;
    }
    drop(fillers);
    mount()
}

/// Keeps the next mount from taking any of these ascending numbers, as far as they are among the `reach` lowest free
/// ones. Dropping the result frees them.
#[must_use]
pub fn hold(devices: impl IntoIterator<Item = u64>, reach: usize) -> Vec<OwnedFd> {
    let mut fillers = (0..reach).map_while(|_| mounts::make_superblock("ramfs", b"none", b"").ok());
    let mut lower = Vec::new();
    let take = |device| {
        while !exists(device) {
            lower.push(fillers.next()?);
        }
        lower.pop()
    };
    devices.into_iter().filter(|device| !exists(*device)).filter_map(take).collect()
}

/// Whether a file system has this `st_dev`. The numbers of Btrfs subvolumes and of overlays' layers aren't found.
#[must_use]
pub fn is_taken(device: u64) -> bool {
    let _alone = lock();
    exists(device)
}

/// Makes `device` the lowest free number, and returns whether that was possible.
fn fill_below(device: u64, fillers: &mut Vec<OwnedFd>) -> bool {
    while !exists(device) && fillers.len() <= libc::minor(device) as usize {
        for _ in 0..BATCH {
            let Ok(filler) = mounts::make_superblock("ramfs", b"none", b"") else { return false };
            fillers.push(filler);
        }
    }
    exists(device)
        && (0..BATCH).any(|_| {
            drop(fillers.pop());
            !exists(device)
        })
}

fn exists(device: u64) -> bool {
    !usage::free(device).is_err_and(|error| error.kind() == io::ErrorKind::InvalidInput)
}

/// Excludes other processes' fillers, by a lock on a file that the machine has once and that users can't open.
fn lock() -> Option<File> {
    let (file, deadline) = (File::open(loop_device::CONTROL).ok()?, Instant::now() + LOCK_TIMEOUT);
    while matches!(file.try_lock(), Err(TryLockError::WouldBlock)) && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(5));
    }
    Some(file)
}
