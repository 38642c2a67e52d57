//! A job's resource limits.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A job's resource limits; `None` means unlimited.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limits {
    /// Memory, in bytes.
    #[serde(default)]
    pub memory_bytes: Option<u64>,
    /// CPU time, in thousandths of a CPU.
    #[serde(default)]
    pub milli_cpus: Option<u64>,
    /// Processes and threads.
    #[serde(default)]
    pub pids: Option<u64>,
}

impl Limits {
    /// The cgroup controllers that these limits need.
    pub fn controllers(&self) -> impl Iterator<Item = &'static str> {
        let needed = [
            ("memory", self.memory_bytes.is_some()),
            ("cpu", self.milli_cpus.is_some()),
            ("pids", self.pids.is_some()),
        ];
        needed.into_iter().filter_map(|(name, is_needed)| is_needed.then_some(name))
    }
}

impl fmt::Display for Limits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let memory = self.memory_bytes.map(|bytes| format!("{} MB of memory", bytes >> 20));
        let cpus = self.milli_cpus.map(|share| format!("{}.{:03} CPUs", share / 1000, share % 1000));
        let pids = self.pids.map(|pids| format!("{pids} processes and threads"));
        f.write_str(&[memory, cpus, pids].into_iter().flatten().collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_displayed_and_name_their_controllers() {
        let limits = Limits { memory_bytes: Some(1 << 30), milli_cpus: Some(1500), pids: None };
        assert_eq!(limits.to_string(), "1024 MB of memory, 1.500 CPUs");
        assert_eq!(limits.controllers().collect::<Vec<_>>(), ["memory", "cpu"]);
    }
}
