//! The inode flags of chattr(1), from ioctl_iflags(2). Only regular files and directories have them.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::fs::IFlags;
use rustix::io::Errno;

/// `FS_IMMUTABLE_FL` and `FS_APPEND_FL`, which keep even root from changing or removing a file.
pub const PROTECTIVE: u32 = IFlags::IMMUTABLE.bits() | IFlags::APPEND.bits();

/// The flags of an open file; none if its file system has no flags.
///
/// # Errors
/// As `FS_IOC_GETFLAGS`.
pub fn get(file: BorrowedFd<'_>) -> io::Result<u32> {
    match rustix::fs::ioctl_getflags(file) {
        Err(Errno::NOTTY | Errno::OPNOTSUPP | Errno::INVAL | Errno::NOSYS) => Ok(0),
        flags => Ok(flags?.bits()),
    }
}

/// Replaces the flags of an open file.
///
/// # Errors
/// As `FS_IOC_SETFLAGS`.
pub fn set(file: BorrowedFd<'_>, flags: u32) -> io::Result<()> {
    Ok(rustix::fs::ioctl_setflags(file, IFlags::from_bits_retain(flags))?)
}

/// Runs `operation`. If it fails with `EPERM`, and some of the `files` have [`PROTECTIVE`] flags, runs it again without
/// these flags, and sets them again.
///
/// # Errors
/// Those of `operation`, and as [`set`].
pub fn overriding<T, F: AsFd>(
    files: impl FnOnce() -> Vec<F>,
    mut operation: impl FnMut() -> io::Result<T>,
) -> io::Result<T> {
    let refusal = match operation() {
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => error,
        result => return result,
    };
    let lift = |file: F| {
        let flags = get(file.as_fd()).ok().filter(|flags| flags & PROTECTIVE != 0)?;
        set(file.as_fd(), flags & !PROTECTIVE).ok().map(|()| (file, flags))
    };
    let lifted = Vec::from_iter(files().into_iter().filter_map(lift));
    if lifted.is_empty() {
        return Err(refusal);
    }
    let result = operation();
    let restored = Vec::from_iter(lifted.iter().map(|(file, flags)| set(file.as_fd(), *flags)));
    result.and_then(|value| restored.into_iter().collect::<io::Result<()>>().map(|()| value))
}
