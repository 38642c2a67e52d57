//! Offsets of open directories.
//!
//! An offset is a cookie that is specific to the file system: ext4 uses hashes and ends at `i64::MAX`, XFS uses
//! positions in the directory's blocks, and tmpfs uses a counter. Only the start and the end are portable.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use sys::{fd, libc};

use crate::scan::ScannedFile;

/// The end on ext4, and beyond the end on most others.
const LAST_OFFSET: i64 = i64::MAX;
/// Buffer size for one entry with the longest name.
const ONE_ENTRY_BYTES: usize = 512;

/// Whether the job has read an open directory to its end. Doesn't change its offset.
pub(crate) fn is_at_end(seen: &ScannedFile) -> io::Result<bool> {
    match seen.info()?.position {
        0 => Ok(false),
        LAST_OFFSET => Ok(true),
        offset => {
            let own = fd::reopen(seen.file()?.as_fd(), libc::O_RDONLY | libc::O_DIRECTORY)?;
            Ok(ends_at(own.as_fd(), offset))
        }
    }
}

/// Moves to the end of a directory, which was at `offset` in the source's file system.
pub(crate) fn seek_to_end(directory: BorrowedFd<'_>, offset: i64) -> io::Result<()> {
    // If ext4's first read is at the end, it misses a later seek to the start and reports an empty directory.
    fd::read_directory(directory, &mut [0; ONE_ENTRY_BYTES])?;
    if ends_at(directory, offset) || ends_at(directory, LAST_OFFSET) {
        return Ok(());
    }
    fd::seek(directory, 0)?;
    let mut buffer = vec![0; 64 << 10];
    while fd::read_directory(directory, &mut buffer)? > 0 {}
    Ok(())
}

/// Seeks, and returns whether the file system accepts the offset and has no entry after it.
fn ends_at(directory: BorrowedFd<'_>, offset: i64) -> bool {
    let read = fd::seek(directory, offset).and_then(|()| fd::read_directory(directory, &mut [0; ONE_ENTRY_BYTES]));
    matches!(read, Ok(0))
}
