//! The flags of chattr(1) that a copy keeps.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::IFlags;
use sys::fs::flags::{self, PROTECTIVE};

use super::tree::DirHandle;

/// The other flags describe a file's layout, or depend on the features and projects of one file system.
const COPIED: u32 = PROTECTIVE
    | IFlags::NODUMP.bits()
    | IFlags::NOATIME.bits()
    | IFlags::SYNC.bits()
    | IFlags::DIRSYNC.bits()
    | IFlags::SECURE_REMOVAL.bits()
    | IFlags::UNRM.bits()
    | IFlags::COMPRESSED.bits()
    | IFlags::NOTAIL.bits()
    | IFlags::TOPDIR.bits()
    | IFlags::NOCOW.bits();

/// Runs `operation`, which renames or removes the directories at `paths`, even if they are immutable or append-only.
///
/// # Errors
/// Those of `operation`.
pub fn overriding_flags<T>(paths: &[&Path], operation: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    flags::overriding(|| paths.iter().filter_map(|path| DirHandle::open(path).ok()).collect(), operation)
}

/// The flags of an open file that its copies get.
pub(crate) fn read(file: &File) -> io::Result<u32> {
    Ok(flags::get(file.as_fd())? & COPIED)
}

/// Removes a file's protection, and returns its other flags.
pub(crate) fn lift(file: &File) -> io::Result<u32> {
    let present = flags::get(file.as_fd())?;
    if present & PROTECTIVE != 0 {
        flags::set(file.as_fd(), present & !PROTECTIVE)?;
    }
    Ok(present & !PROTECTIVE)
}

/// Calls `change` while the file has no protection, and then gives it those of the `wanted` flags that its file system has.
pub(crate) fn set_after(file: &File, wanted: u32, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let mut present = lift(file)?;
    change()?;
    let all = present & !COPIED | wanted & COPIED;
    if all == present || flags::set(file.as_fd(), all).is_ok() {
        return Ok(());
    }
    // No flag of an immutable file can change, so that one comes last.
    let differing = all ^ present;
    let bits = (0..u32::BITS).map(|shift| 1 << shift).filter(|bit| *bit != IFlags::IMMUTABLE.bits());
    for bit in bits.chain([IFlags::IMMUTABLE.bits()]).filter(|bit| differing & bit != 0) {
        match flags::set(file.as_fd(), present ^ bit) {
            Ok(()) => present ^= bit,
            Err(error) if matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::InvalidInput) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
