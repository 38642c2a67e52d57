//! Checks of sysctls.

use api::{Finding, Prevented};

use super::Machine;

/// Usage at or above this percentage of a limit is reported.
const NEARLY: u64 = 90;

/// A command that sets a parameter now and at each boot.
pub fn set(name: &str, value: &str) -> String {
    format!("sysctl -w {name}={value} && echo {name}={value} >> /etc/sysctl.d/60-migd.conf")
}

pub(super) fn ptrace(machine: &Machine) -> Vec<Finding> {
    if machine.sysctl("kernel/yama/ptrace_scope").as_deref() != Some("3") {
        return Vec::new();
    }
    vec![
        Finding::new(
            "no process may trace another (kernel.yama.ptrace_scope is 3)",
            "jobs can't migrate to or from this node, because migd dumps and restores them with ptrace",
            "remove the setting from /etc/sysctl.conf and /etc/sysctl.d, and reboot: grep -r ptrace_scope /etc/sysctl.*",
        )
        .preventing(Prevented::Move),
    ]
}

/// Both processes and threads use up PIDs.
pub(super) fn pid_usage(machine: &Machine) -> Vec<Finding> {
    let Some(most) = machine.number("kernel/pid_max") else { return Vec::new() };
    // Format: three load averages, runnable/total threads, and the last PID.
    let load = machine.proc("loadavg").unwrap_or_default();
    let threads = load.split_whitespace().nth(3).and_then(|of| of.split_once('/')?.1.parse::<u64>().ok()).unwrap_or(0);
    if threads < most / 100 * NEARLY {
        return Vec::new();
    }
    vec![Finding::new(
        format!("{threads} of {most} PIDs are in use (kernel.pid_max)"),
        "at the limit, no program can start a process or thread, and no job can migrate to this node",
        set("kernel.pid_max", "4194304"),
    )]
}

pub(super) fn files(machine: &Machine) -> Vec<Finding> {
    // Format: allocated file handles, zero, and the limit.
    let numbers = machine.sysctl("fs/file-nr").unwrap_or_default();
    let numbers: Vec<u64> = numbers.split_whitespace().filter_map(|number| number.parse().ok()).collect();
    let [open, _, most] = numbers[..] else { return Vec::new() };
    if open < most / 100 * NEARLY {
        return Vec::new();
    }
    vec![Finding::new(
        format!("{open} of {most} files of the machine are open (fs.file-max)"),
        "at the limit, jobs can't accept connections, because each needs a file",
        set("fs.file-max", "9223372036854775807"),
    )]
}
