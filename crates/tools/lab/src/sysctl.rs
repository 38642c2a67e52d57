//! The network sysctls of a lab's namespaces.

use std::{fs, io};

/// Whether the kernel has IPv6.
pub(super) fn has_ipv6() -> bool {
    std::path::Path::new("/proc/sys/net/ipv6").exists()
}

/// Checks that each of this many nodes can have a neighbour entry for each other one. All namespaces share the kernel's
/// tables, and packets are dropped when one is full.
pub(super) fn check_neighbour_limit(nodes: usize) -> anyhow::Result<()> {
    // Only the initial namespace has the setting.
    let limit = fs::read_to_string("/proc/sys/net/ipv4/neigh/default/gc_thresh3").ok();
    match limit.and_then(|limit| limit.trim().parse::<usize>().ok()) {
        Some(limit) if limit < nodes * (nodes - 1) => anyhow::bail!(
            "{nodes} nodes need more than this machine's {limit} neighbour entries; raise the limit: sysctl \
             net.ipv4.neigh.default.gc_thresh2={0} net.ipv4.neigh.default.gc_thresh3={0}",
            nodes * nodes * 4
        ),
        _ => Ok(()),
    }
}

/// Sets sysctls in the calling thread's network namespace. IPv6 sysctls are skipped on a kernel without IPv6.
pub fn set_all(settings: &[(&str, &str)]) -> io::Result<()> {
    for (name, value) in settings {
        let path = format!("/proc/sys/net/{name}");
        match fs::write(&path, value) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && name.starts_with("ipv6/") => {}
            Err(error) => return Err(io::Error::new(error.kind(), format!("{path}: {error}"))),
            Ok(()) => {}
        }
    }
    Ok(())
}
