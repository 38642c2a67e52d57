//! Files and file systems: [`inodes`] and their metadata, [`extents`], [`leases`], and disk images on a
//! [`loop_device`].

pub mod extents;
pub mod inodes;
pub mod leases;
pub mod loop_device;
