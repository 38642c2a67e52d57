//! Files and file systems: [`inodes`] and their metadata, [`extents`], [`leases`], disk images on a [`loop_device`],
//! [`overlay`] mounts and their [`anonymous_device`], [`opens`] of a file, [`usage`], and changes as
//! [`fanotify`] and [`tracepoints`] report them.

pub mod anonymous_device;
pub mod extents;
pub mod fanotify;
pub mod inodes;
pub mod leases;
pub mod loop_device;
pub mod opens;
pub mod overlay;
pub mod tracepoints;
pub mod usage;
