//! Programs that restrict the devices of a cgroup (Documentation/admin-guide/cgroup-v2.rst, "Device controller").

use std::io;
use std::os::fd::BorrowedFd;

use crate::bpf_loader;

/// Lets the processes of a cgroup open only the character devices with these major and minor numbers. `None` matches
/// every minor number. Any device node may still be created. This replaces the cgroup's earlier filter.
///
/// # Errors
/// As bpf(2).
pub fn filter_devices(cgroup: BorrowedFd<'_>, allowed: &[(u16, Option<u16>)]) -> io::Result<()> {
    let allowed = allowed.iter().map(|&(major, minor)| ([major.into(), minor.map_or(u32::MAX, u32::from)], true));
    bpf_loader!("device_filter").fill("allowed", allowed).load()?.program("filter_devices")?.attach_to_devices(cgroup)
}
