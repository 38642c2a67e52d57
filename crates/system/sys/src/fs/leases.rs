//! Write leases (fcntl(2)). Opening a leased file breaks the lease and signals its holder, which by default kills it.

use std::collections::HashSet;

/// The files of this machine that have a write lease, by device and inode number.
#[derive(Debug, Default)]
pub struct WriteLeases(HashSet<(u64, u64)>);

impl WriteLeases {
    /// Reads `/proc/locks`, which waits for an RCU grace period: some milliseconds.
    pub fn read() -> Self {
        Self::parse(&std::fs::read_to_string("/proc/locks").unwrap_or_default())
    }

    /// Whether the file with this `st_dev` and `st_ino` has a write lease.
    pub fn contains(&self, device: u64, inode: u64) -> bool {
        self.0.contains(&(device, inode))
    }

    /// Whether this inode number has a write lease on any device. On Btrfs, `/proc/locks` and stat(2) report different
    /// device numbers.
    pub fn may_contain(&self, inode: u64) -> bool {
        self.0.iter().any(|&(_, leased)| leased == inode)
    }

    fn parse(locks: &str) -> Self {
        let file = |line: &str| {
            let words: Vec<&str> = line.split_ascii_whitespace().collect();
            let [_, "LEASE", _, "WRITE", _, file, ..] = words[..] else { return None };
            let mut numbers = file.split(':');
            let mut hex = || u32::from_str_radix(numbers.next()?, 16).ok();
            let device = libc::makedev(hex()?, hex()?);
            Some((device, numbers.next()?.parse().ok()?))
        };
        Self(locks.lines().filter_map(file).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_write_leases_count() {
        let leases = WriteLeases::parse(
            "1: LEASE  ACTIVE    WRITE 1234 fe:01:5678 0 EOF\n\
             2: LEASE  ACTIVE    READ 1234 fe:01:11 0 EOF\n\
             3: POSIX  ADVISORY  WRITE 1234 fe:01:12 0 EOF\n",
        );
        assert_eq!(leases.0, HashSet::from([(libc::makedev(0xfe, 1), 5678)]));
    }
}
