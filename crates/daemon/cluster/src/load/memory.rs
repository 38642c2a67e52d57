//! The memory that a node's jobs may use: the machine's, or less under a cgroup limit, as in a container.

use std::path::{Path, PathBuf};

use super::kernel_files::{numbers, read, value};

/// A node's memory in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Memory {
    pub total: u64,
    /// What can be allocated without swapping.
    pub available: u64,
}

/// The file names of a version of the memory controller.
#[derive(Debug)]
struct Controller {
    limit: &'static str,
    usage: &'static str,
    /// The keys of the page cache in `memory.stat`.
    cache: [&'static str; 2],
}

const V2: Controller =
    Controller { limit: "memory.max", usage: "memory.current", cache: ["active_file", "inactive_file"] };
const V1: Controller = Controller {
    limit: "memory.limit_in_bytes",
    usage: "memory.usage_in_bytes",
    cache: ["total_active_file", "total_inactive_file"],
};

/// The cgroups around the jobs that have less memory than the machine.
#[derive(Debug, Default)]
pub struct MemoryLimits(Vec<(PathBuf, &'static Controller)>);

impl MemoryLimits {
    /// Finds the limits. `service` is the cgroup that contains the jobs, if the daemon has one of its own within it.
    pub fn find(service: Option<&Path>) -> MemoryLimits {
        let own = read("/proc/self/cgroup").unwrap_or_default();
        let mounts = read("/proc/self/mountinfo").unwrap_or_default();
        let v2 = service.map(Path::to_owned).or_else(|| sys::proc::cgroup_directory(&own, &mounts));
        let machine = of_machine().total;
        let mut limits = Vec::new();
        for (group, controller) in [(v2, &V2), (host::cgroups::v1_memory_group(&own, &mounts), &V1)] {
            let groups = group.iter().flat_map(|group| group.ancestors());
            let limited = groups.filter(|group| controller.memory(group).is_some_and(|memory| memory.total < machine));
            limits.extend(limited.map(|group| (group.to_owned(), controller)));
        }
        MemoryLimits(limits)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn memory(&self) -> Memory {
        let limited = self.0.iter().filter_map(|(group, controller)| controller.memory(group));
        limited.fold(of_machine(), |least, other| Memory {
            total: least.total.min(other.total),
            available: least.available.min(other.available),
        })
    }
}

impl Controller {
    /// `None` if the cgroup has no limit.
    fn memory(&self, group: &Path) -> Option<Memory> {
        let number = |file| numbers::<u64>(&read(group.join(file))?).next();
        let (total, usage, stat) = (number(self.limit)?, number(self.usage)?, read(group.join("memory.stat"))?);
        let cache = self.cache.iter().filter_map(|key| value(&stat, key)).sum();
        Some(Memory { total, available: total.saturating_sub(usage.saturating_sub(cache)) })
    }
}

fn of_machine() -> Memory {
    let text = read("/proc/meminfo").unwrap_or_default();
    let bytes = |key| value(&text, key).unwrap_or(0) * 1024;
    Memory { total: bytes("MemTotal:"), available: bytes("MemAvailable:") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_page_cache_of_a_limited_cgroup_is_available() {
        let group = tempfile::tempdir().unwrap();
        let write = |file, text| std::fs::write(group.path().join(file), text).unwrap();
        write("memory.max", "max\n");
        write("memory.current", "900\n");
        write("memory.stat", "anon 600\nfile 300\nshmem 100\nactive_file 50\ninactive_file 150\n");
        assert_eq!(V2.memory(group.path()), None);
        write("memory.max", "1000\n");
        assert_eq!(MemoryLimits(vec![(group.path().into(), &V2)]).memory(), Memory { total: 1000, available: 300 });
    }
}
