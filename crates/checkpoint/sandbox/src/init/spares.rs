//! Spare mounts of procfs and sysfs, which let a job's sandboxes mount their own.
//!
//! In a user namespace, Linux mounts a new `/proc` or `/sys` only if the mount namespace already has one in which no
//! file is covered. migd covers files in both. So a job has one more mount of each, with nothing on it. It lies in the
//! mount that the job's own covers, where no path leads, and is part of every copy of the namespace.
//!
//! A container has no spares: the same rule keeps it from mounting a `/proc` or `/sys` without its masks.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use sys::namespaces::mounts::{self, Attributes};

/// The mount point of a spare. Both file systems have this directory, so a program that examines each path in its mount
/// table finds this one too.
const DIRECTORY: &[u8] = b"bus";

/// Mounts a spare in the mount of that kind at `place`, which the caller covers next.
pub(super) fn mount(kind: &str, place: &str, attributes: Attributes) -> io::Result<()> {
    let spare = mounts::make(kind, kind.as_bytes(), b"")?;
    mounts::set_attributes(spare.as_fd(), attributes)?;
    mounts::attach(spare.as_fd(), File::open(place)?.as_fd(), DIRECTORY)
}
