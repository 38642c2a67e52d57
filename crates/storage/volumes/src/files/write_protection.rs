//! Makes the next write through a mapping change a file's `ctime`.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use crate::files::status::Status;

/// The method of each file system, by its device.
#[derive(Default)]
pub(crate) struct WriteProtection(HashMap<u64, WriteTracking>);

/// When a file system updates the `ctime` for a write through a mapping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WriteTracking {
    /// At the first write after sync_file_range(2).
    AfterWriteback,
    /// At the first write after fdatasync(2): the pages belong to an underlying file system.
    AfterSync,
    /// Never, as on tmpfs. The last round reads all files.
    None,
}

impl WriteProtection {
    pub fn protect(&mut self, file: &File, status: &Status) -> io::Result<()> {
        match self.method(file, status)? {
            WriteTracking::AfterWriteback => sys::fs::extents::write_back(file.as_fd()),
            WriteTracking::AfterSync => file.sync_data(),
            WriteTracking::None => Ok(()),
        }
    }

    /// Whether a file can be protected.
    pub fn is_possible(&mut self, file: &File, status: &Status) -> io::Result<bool> {
        Ok(self.method(file, status)? != WriteTracking::None)
    }

    /// Whether protecting a file of this device has had no effect.
    pub fn has_failed(&self, device: u64) -> bool {
        self.0.get(&device) == Some(&WriteTracking::None)
    }

    fn method(&mut self, file: &File, status: &Status) -> io::Result<WriteTracking> {
        // linux/magic.h
        const EXT4_XFS_BTRFS_F2FS: [i64; 4] = [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010];
        const OVERLAY_ZFS_NFS: [i64; 3] = [0x794c_7630, 0x2fc1_2fc1, 0x6969];
        if let Some(known) = self.0.get(&status.device) {
            return Ok(*known);
        }
        Ok(*self.0.entry(status.device).or_insert(match rustix::fs::fstatfs(file)?.f_type {
            kind if EXT4_XFS_BTRFS_F2FS.contains(&kind) => WriteTracking::AfterWriteback,
            kind if OVERLAY_ZFS_NFS.contains(&kind) => WriteTracking::AfterSync,
            _ => WriteTracking::None,
        }))
    }
}
