//! Files and file systems: [`inodes`], their metadata and [`flags`], [`extents`], [`leases`], disk images on a [`loop_device`],
//! [`overlay`] mounts and their [`anonymous_device`], [`opens`] of a file, [`usage`], and changes as
//! [`fanotify`], [`named_events`] and [`tracepoints`] report them.

pub mod anonymous_device;
pub mod extents;
pub mod fanotify;
pub mod flags;
pub mod inodes;
pub mod leases;
pub mod loop_device;
pub mod named_events;
pub mod opens;
pub mod overlay;
pub mod tracepoints;
pub mod usage;

/// Whether a file system of this `f_type` of statfs(2) is in memory or on a disk that no other machine mounts.
pub fn is_local(file_system: i64) -> bool {
    // linux/magic.h: ext4, XFS, Btrfs, F2FS, ZFS, tmpfs and overlayfs.
    [0xef53, 0x5846_5342, 0x9123_683e, 0xf2f5_2010, 0x2fc1_2fc1, 0x0102_1994, 0x794c_7630].contains(&file_system)
}
