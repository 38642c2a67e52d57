//! Converts the return value of a C call into a `Result`. These functions read errno, so use them directly after the
//! call.

use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

/// For a call that returns an integer, or -1 with errno set.
pub(crate) fn check(result: impl Into<i64>) -> io::Result<i64> {
    let result = result.into();
    if result < 0 { Err(io::Error::last_os_error()) } else { Ok(result) }
}

/// For a call that returns a byte count, or -1 with errno set.
#[inline]
pub(crate) fn counted(result: isize) -> io::Result<usize> {
    usize::try_from(result).map_err(|_| io::Error::last_os_error())
}

/// For a call that returns a new file descriptor, or -1 with errno set.
pub(crate) fn owned(result: impl Into<i64>) -> io::Result<OwnedFd> {
    let number = check(result)?;
    let number = RawFd::try_from(number).map_err(|_| io::Error::from_raw_os_error(libc::EBADF))?;
    // SAFETY: the kernel has just created this fd for the caller, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}
