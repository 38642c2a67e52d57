//! Limits what a compressed archive expands to.
//!
//! A few kilobytes can stand for terabytes of zeros or of repeated entries, which would fill no disk and take hours. So
//! each entry counts with its size in the plain archive, and is refused at its header if the sum exceeds the free space.
//! A plain archive has no such limit, since its sender pays for every byte.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::os::fd::BorrowedFd;

use rustix::fs::StatVfsMountFlags;

use crate::files::status::Status;

/// The least that an entry takes: an inode on the disk, or its place in a collection.
const ENTRY_BYTES: u64 = 256;
/// The memory for the entries that are completed only at the end of the archive.
const MEMORY_BYTES: u64 = 1 << 30;

pub(super) struct Budget {
    is_limited: bool,
    /// By device: the space that was free at its first use, less the entries since.
    space_bytes: HashMap<u64, u64>,
    memory_bytes: u64,
}

impl Budget {
    pub fn new(is_limited: bool) -> Budget {
        Budget { is_limited, space_bytes: HashMap::new(), memory_bytes: MEMORY_BYTES }
    }

    /// Counts an entry on the file system of `place`.
    pub fn take_space(&mut self, place: BorrowedFd<'_>, bytes: u64) -> io::Result<()> {
        if !self.is_limited {
            return Ok(());
        }
        let left = match self.space_bytes.entry(Status::of(place)?.device) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => unknown.insert(free_bytes(place)?),
        };
        let Some(rest) = left.checked_sub(bytes.saturating_add(ENTRY_BYTES)) else {
            let message = format!(
                "it has {bytes} bytes after decompression, and {left} are left; \
                 zeros count unless tar --sparse omits them"
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, message));
        };
        *left = rest;
        Ok(())
    }

    /// Counts an entry that stays in memory.
    pub fn take_memory(&mut self, bytes: usize) -> io::Result<()> {
        if self.is_limited {
            let excess = || io::Error::other("the archive has too many entries; decompress it in a pipe");
            self.memory_bytes = self.memory_bytes.checked_sub(bytes as u64 + ENTRY_BYTES).ok_or_else(excess)?;
        }
        Ok(())
    }
}

/// There is no limit for a file system that reports no size, or whose writes fail for a better reason.
pub(super) fn free_bytes(place: BorrowedFd<'_>) -> io::Result<u64> {
    let found = rustix::fs::fstatvfs(place)?;
    let has_limit = found.f_blocks > 0 && !found.f_flag.contains(StatVfsMountFlags::RDONLY);
    Ok(if has_limit { found.f_bavail.saturating_mul(found.f_frsize) } else { u64::MAX })
}
