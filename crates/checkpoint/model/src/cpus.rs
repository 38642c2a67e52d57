//! Sets of CPU numbers.
//!
//! Allocators such as TCMalloc size an array once by the CPUs that Linux lists as [possible](POSSIBLE), and index it by
//! the current CPU's number. So a job keeps its possible CPUs from its start until its exit, and runs on no others.

use std::collections::BTreeSet;
use std::{fmt, fs};

use serde::{Deserialize, Serialize};

/// The file with the CPUs that can ever be online.
pub const POSSIBLE: &str = "/sys/devices/system/cpu/possible";

/// A set of CPUs. It is displayed in the list format of cpuset(7), such as `0-3,8`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CpuSet(BTreeSet<u32>);

impl CpuSet {
    /// Reads one of the kernel's lists; `None` if it is missing or empty.
    pub fn read(path: &str) -> Option<CpuSet> {
        CpuSet::parse(&fs::read_to_string(path).ok()?)
    }

    fn parse(list: &str) -> Option<CpuSet> {
        let range = |text: &str| {
            let (first, last) = text.split_once('-').unwrap_or((text, text));
            Some(first.parse::<u16>().ok()?..=last.parse().ok()?)
        };
        let ranges = list.trim().split(',').map(range).collect::<Option<Vec<_>>>()?;
        Some(ranges.into_iter().flatten().map(u32::from).collect())
    }

    pub fn contains(&self, cpu: u32) -> bool {
        self.0.contains(&cpu)
    }

    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn intersection(&self, other: &CpuSet) -> CpuSet {
        CpuSet(&self.0 & &other.0)
    }

    /// Those of the node's possible CPUs that are in this set; `None` if all are.
    pub fn part_of_node(&self) -> Option<CpuSet> {
        CpuSet::read(POSSIBLE).filter(|node| !node.0.is_subset(&self.0)).map(|node| node.intersection(self))
    }

    /// Those of these CPUs that the calling thread may run on.
    pub fn usable(&self) -> Vec<u32> {
        let mut own = sys::process::affinity(sys::process::CALLER).unwrap_or_default();
        own.retain(|cpu| self.contains(*cpu));
        own
    }
}

impl FromIterator<u32> for CpuSet {
    fn from_iter<T: IntoIterator<Item = u32>>(cpus: T) -> CpuSet {
        CpuSet(cpus.into_iter().collect())
    }
}

impl fmt::Display for CpuSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cpus = Vec::from_iter(&self.0);
        let ranges = cpus.chunk_by(|one, next| **next - **one == 1).map(|range| match range {
            [first, .., last] => format!("{first}-{last}"),
            single => single.iter().map(ToString::to_string).collect(),
        });
        f.write_str(&Vec::from_iter(ranges).join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_read_and_written_as_by_the_kernel() {
        assert_eq!(CpuSet::parse("0-2,5\n"), Some(CpuSet::from_iter([0, 1, 2, 5])));
        for list in ["0", "0-1", "0-3,8,10-8191"] {
            assert_eq!(CpuSet::parse(list).unwrap().to_string(), list);
        }
        for list in ["\n", "0-", "x", "0-4000000000"] {
            assert_eq!(CpuSet::parse(list), None, "{list}");
        }
    }
}
