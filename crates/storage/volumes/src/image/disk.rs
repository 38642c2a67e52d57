//! The free space of a disk, and the thresholds at which it counts as low or full.

use std::io;
use std::path::Path;

const MARGIN_MAX_BYTES: u64 = 64 << 20;
const LOW_MAX_BYTES: u64 = 1 << 30;

/// The usage of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskUsage {
    /// Its size.
    pub total_bytes: u64,
    /// Its free space, without that reserved for root.
    pub available_bytes: u64,
    /// Its free space, including all reserved blocks.
    pub(crate) free_bytes: u64,
    pub(crate) is_in_memory: bool,
    has_inodes: bool,
}

impl DiskUsage {
    /// The usage of the file system that contains `path`.
    ///
    /// # Errors
    /// As statfs(2); [`io::ErrorKind::Unsupported`] if the file system reports no size.
    pub fn of(path: &Path) -> io::Result<DiskUsage> {
        // linux/magic.h
        const TMPFS_MAGIC: i64 = 0x0102_1994;
        let found = rustix::fs::statfs(path)?;
        if found.f_blocks == 0 {
            return Err(io::ErrorKind::Unsupported.into());
        }
        let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize.unsigned_abs());
        Ok(DiskUsage {
            total_bytes: bytes(found.f_blocks),
            available_bytes: bytes(found.f_bavail),
            free_bytes: bytes(found.f_bfree),
            is_in_memory: found.f_type == TMPFS_MAGIC,
            has_inodes: found.f_files == 0 || found.f_ffree > 0,
        })
    }

    /// Whether it has no inode left, or next to no space that a managed volume may use.
    pub fn is_full(&self) -> bool {
        self.lacks(self.margin_bytes() + self.margin_bytes() / 16)
    }

    /// Whether it has no room for a new file of this size.
    pub fn lacks(&self, bytes: u64) -> bool {
        !self.has_inodes || self.available_bytes < bytes
    }

    /// Whether it is full or nearly full.
    pub fn is_low(&self) -> bool {
        self.is_full() || self.available_bytes < self.low_bytes()
    }

    /// The space that managed volumes leave free.
    pub(crate) fn margin_bytes(&self) -> u64 {
        MARGIN_MAX_BYTES.min(self.total_bytes / 64)
    }

    pub(crate) fn low_bytes(&self) -> u64 {
        LOW_MAX_BYTES.min(self.total_bytes / 10)
    }
}
