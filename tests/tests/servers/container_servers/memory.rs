//! The peak memory of a command, of its descendants, and of the daemon that works for it.

use std::fs;
use std::process::{Child, ExitStatus};
use std::time::Duration;

/// The kernel keeps each process's peak, so a sample misses only the last interval of a process.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

/// Peaks of the resident set size, in megabytes.
#[derive(Default)]
pub struct Peaks {
    pub command_mb: f64,
    /// The command's descendants that ran at the same time, such as skopeo.
    pub descendants_mb: f64,
    /// The growth of the daemon and its descendants.
    pub daemon_mb: f64,
}

/// Starts a command, and samples the memory until it exits.
pub fn watch(daemon: u32, start: impl FnOnce() -> Child) -> (ExitStatus, Peaks) {
    // proc_pid_clear_refs(5): this resets the peak to the current size.
    fs::write(format!("/proc/{daemon}/clear_refs"), "5").expect("the daemon runs");
    let of_daemon = || peak_mb(daemon) + descendants_mb(daemon);
    let before_mb = of_daemon();
    let mut child = start();
    let command = child.id();
    std::thread::scope(|scope| {
        let waiter = scope.spawn(move || child.wait().expect("the command's status"));
        let mut peaks = Peaks::default();
        while !waiter.is_finished() {
            peaks.command_mb = peaks.command_mb.max(peak_mb(command));
            peaks.descendants_mb = peaks.descendants_mb.max(descendants_mb(command));
            peaks.daemon_mb = peaks.daemon_mb.max(of_daemon() - before_mb);
            std::thread::sleep(SAMPLE_INTERVAL);
        }
        (waiter.join().expect("the waiter doesn't panic"), peaks)
    })
}

/// Zero for a process that has exited.
fn peak_mb(pid: u32) -> f64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let kib = status.lines().find_map(|line| line.strip_prefix("VmHWM:")?.trim().strip_suffix(" kB")?.parse().ok());
    kib.unwrap_or(0.0) * 1024.0 / 1e6
}

fn descendants_mb(pid: u32) -> f64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let children: String =
        threads.filter_map(|thread| fs::read_to_string(thread.path().join("children")).ok()).collect();
    children.split_whitespace().flat_map(str::parse).map(|child| peak_mb(child) + descendants_mb(child)).sum()
}
