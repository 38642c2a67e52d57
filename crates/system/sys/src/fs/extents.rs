//! A file's blocks on its disk: preallocated extents, and writeback of dirty pages.

use std::io;
use std::ops::Range;
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::errno::check;

// linux/fs.h, linux/fiemap.h
const FS_IOC_FIEMAP: libc::Ioctl = 0xc020_660b;
const FIEMAP_EXTENT_LAST: u32 = 0x1;
const FIEMAP_EXTENT_UNWRITTEN: u32 = 0x800;
/// Extents per request.
const BATCH: usize = 64;

/// `struct fiemap_extent`.
#[repr(C)]
#[derive(Clone, Copy, Default)]
struct Extent {
    logical: u64,
    physical: u64,
    length: u64,
    reserved64: [u64; 2],
    flags: u32,
    reserved: [u32; 3],
}

/// `struct fiemap` with room for its extents.
#[repr(C)]
struct Map {
    start: u64,
    length: u64,
    flags: u32,
    mapped: u32,
    count: u32,
    reserved: u32,
    extents: [Extent; BATCH],
}

/// The byte ranges that fallocate(2) has reserved and that are still unwritten, including those beyond the end of the
/// file. Empty if the file system doesn't report extents.
///
/// # Errors
/// As ioctl_fiemap(2).
pub fn preallocated(file: BorrowedFd<'_>) -> io::Result<Vec<Range<u64>>> {
    list(file, 0..u64::MAX, FIEMAP_EXTENT_UNWRITTEN)
}

/// The byte ranges that have blocks and overlap `range`. Empty if the file system doesn't report extents.
///
/// # Errors
/// As ioctl_fiemap(2).
pub fn allocated(file: BorrowedFd<'_>, range: Range<u64>) -> io::Result<Vec<Range<u64>>> {
    list(file, range, 0)
}

/// The merged extents in a range that have all these flags.
fn list(file: BorrowedFd<'_>, Range { mut start, end }: Range<u64>, flags: u32) -> io::Result<Vec<Range<u64>>> {
    let mut ranges: Vec<Range<u64>> = Vec::new();
    while start < end {
        let extents = [Extent::default(); BATCH];
        let mut map =
            Map { start, length: end - start, flags: 0, mapped: 0, count: BATCH as u32, reserved: 0, extents };
        // SAFETY: the kernel writes the header of `map` and at most `count` extents after it.
        match check(unsafe { libc::ioctl(file.as_raw_fd(), FS_IOC_FIEMAP, &raw mut map) }) {
            Err(error) if matches!(error.raw_os_error(), Some(libc::EOPNOTSUPP | libc::ENOTTY)) => return Ok(ranges),
            result => result?,
        };
        let found = &map.extents[..BATCH.min(map.mapped as usize)];
        for extent in found.iter().filter(|extent| extent.flags & flags == flags) {
            match ranges.last_mut() {
                Some(last) if last.end == extent.logical => last.end += extent.length,
                _ => ranges.push(extent.logical..extent.logical + extent.length),
            }
        }
        match found.last() {
            Some(last) if last.flags & FIEMAP_EXTENT_LAST == 0 => start = last.logical + last.length,
            _ => break,
        }
    }
    Ok(ranges)
}

/// Starts writing a file's dirty pages to the disk.
///
/// # Errors
/// As sync_file_range(2).
pub fn start_writeback(file: BorrowedFd<'_>) -> io::Result<()> {
    sync_range(file, libc::SYNC_FILE_RANGE_WRITE)
}

/// Writes a file's dirty pages and waits for them, without a journal commit or a cache flush. This write-protects the
/// pages in all mappings.
///
/// # Errors
/// As sync_file_range(2).
pub fn write_back(file: BorrowedFd<'_>) -> io::Result<()> {
    sync_range(file, libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WRITE | libc::SYNC_FILE_RANGE_WAIT_AFTER)
}

fn sync_range(file: BorrowedFd<'_>, flags: libc::c_uint) -> io::Result<()> {
    // SAFETY: the call takes only integers.
    check(unsafe { libc::sync_file_range(file.as_raw_fd(), 0, 0, flags) }).map(drop)
}
