//! A container's statistics, from its cgroup. What that lacks is summed up over its processes.
//!
//! Nothing is read through the container's root, where the container could put any file.

use std::collections::HashMap;
use std::fs;
use std::path::Path;

use containerd_shim::protos::cgroups_v2::metrics::Metrics;

/// The unit of the times in proc_pid_stat(5).
const TICK_USEC: u64 = 10_000;

/// The statistics of the container with this main process.
pub fn read(pid: i32) -> Metrics {
    // Without cgroups for its jobs, a daemon leaves them in its own.
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    let is_own = |path: &&str| path.contains("/jobs/") || path.contains("/migd_");
    let cgroup = groups.lines().find_map(|line| line.strip_prefix("0::/")).filter(is_own);
    let cgroup = super::cgroups::root().zip(cgroup).map(|(root, path)| root.join(path));
    let read = |file: &str| cgroup.as_ref().and_then(|it| fs::read_to_string(it.join(file)).ok()).unwrap_or_default();
    let number = |file| read(file).trim().parse().ok();
    let (cpu, memory) = (read("cpu.stat"), read("memory.stat"));
    let (cpu, memory) = (fields(&cpu), fields(&memory));
    let get = |fields: &HashMap<&str, u64>, name| fields.get(name).copied().unwrap_or(0);

    let mut metrics = Metrics::new();
    let own = metrics.cpu.mut_or_insert_default();
    own.usage_usec = cpu.get("usage_usec").copied().unwrap_or_else(|| sum(pid, "stat", ticks) * TICK_USEC);
    [own.user_usec, own.system_usec, own.nr_periods, own.nr_throttled, own.throttled_usec] =
        ["user_usec", "system_usec", "nr_periods", "nr_throttled", "throttled_usec"].map(|name| get(&cpu, name));
    let own = metrics.memory.mut_or_insert_default();
    own.usage =
        number("memory.current").unwrap_or_else(|| sum(pid, "smaps_rollup", |it| get(&fields(it), "Pss:") << 10));
    own.usage_limit = number("memory.max").unwrap_or(u64::MAX);
    [own.anon, own.file, own.inactive_file, own.pgfault, own.pgmajfault] =
        ["anon", "file", "inactive_file", "pgfault", "pgmajfault"].map(|name| get(&memory, name));
    metrics.pids.mut_or_insert_default().current = number("pids.current").unwrap_or_else(|| sum(pid, "comm", |_| 1));
    metrics
}

/// Sums up a figure in one file of each of the container's processes.
fn sum(main: i32, file: &str, figure: impl Fn(&str) -> u64) -> u64 {
    let namespace = |process: &Path| fs::read_link(process.join("ns/mnt")).ok();
    let Some(own) = namespace(Path::new(&format!("/proc/{main}"))) else { return 0 };
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let processes = entries.filter(|entry| namespace(&entry.path()).as_ref() == Some(&own));
    processes.filter_map(|process| fs::read_to_string(process.path().join(file)).ok()).map(|text| figure(&text)).sum()
}

/// The CPU time of a process and of the children that it has reaped.
fn ticks(stat: &str) -> u64 {
    let after_name = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
    after_name.skip(11).take(4).filter_map(|ticks| ticks.parse::<u64>().ok()).sum()
}

/// Parses lines with a name and a number.
fn fields(text: &str) -> HashMap<&str, u64> {
    let lines = text.lines().map(str::split_whitespace);
    lines.filter_map(|mut words| Some((words.next()?, words.next()?.parse().ok()?))).collect()
}
