//! A container's statistics, from its own view of its cgroup.

use std::collections::HashMap;
use std::fs;

use containerd_shim::protos::cgroups_v2::metrics::Metrics;

/// The statistics of the container with this main process.
pub fn read(pid: i32) -> Metrics {
    let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/root/sys/fs/cgroup/{file}")).unwrap_or_default();
    let number = |file| read(file).trim().parse().ok();
    let (cpu, memory, processes) = (read("cpu.stat"), read("memory.stat"), read("cgroup.procs"));
    let (cpu, memory) = (fields(&cpu), fields(&memory));
    let get = |fields: &HashMap<&str, u64>, name| fields.get(name).copied().unwrap_or(0);

    let mut metrics = Metrics::new();
    let own = metrics.cpu.mut_or_insert_default();
    [own.usage_usec, own.user_usec, own.system_usec, own.nr_periods, own.nr_throttled, own.throttled_usec] =
        ["usage_usec", "user_usec", "system_usec", "nr_periods", "nr_throttled", "throttled_usec"]
            .map(|it| get(&cpu, it));
    let own = metrics.memory.mut_or_insert_default();
    [own.anon, own.file, own.inactive_file, own.pgfault, own.pgmajfault] =
        ["anon", "file", "inactive_file", "pgfault", "pgmajfault"].map(|name| get(&memory, name));
    // A node with cgroup v1 has no memory controller here.
    own.usage = number("memory.current").unwrap_or_else(|| processes.lines().map(resident_bytes).sum());
    own.usage_limit = number("memory.max").unwrap_or(u64::MAX);
    metrics.pids.mut_or_insert_default().current = number("pids.current").unwrap_or(processes.lines().count() as u64);
    metrics
}

fn resident_bytes(pid: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
    fields(&text).get("Pss:").map_or(0, |kilobytes| kilobytes << 10)
}

/// Parses lines with a name and a number.
fn fields(text: &str) -> HashMap<&str, u64> {
    let lines = text.lines().map(str::split_whitespace);
    lines.filter_map(|mut words| Some((words.next()?, words.next()?.parse().ok()?))).collect()
}
