//! Checks of the daemon's privileges, resource limits and systemd unit.

use api::{Finding, Prevented};

use super::Machine;

/// The capabilities needed to run and migrate jobs, with their numbers in linux/capability.h.
const CAPABILITIES: [(&str, u32); 6] = [
    ("CAP_SETGID", 6),
    ("CAP_SETUID", 7),
    ("CAP_NET_ADMIN", 12),
    ("CAP_NET_RAW", 13),
    ("CAP_SYS_PTRACE", 19),
    ("CAP_SYS_ADMIN", 21),
];
/// CAP_SYS_RESOURCE, which allows raising a hard limit.
const RESOURCE: u32 = 24;
/// An ordinary server can exhaust a limit on open files below this.
const FEW_FILES: u64 = 16_384;

pub(super) fn capabilities(machine: &Machine) -> Vec<Finding> {
    let Some(effective) = effective(machine) else { return Vec::new() };
    let missing: Vec<_> =
        CAPABILITIES.iter().filter(|(_, bit)| effective & (1 << bit) == 0).map(|(name, _)| *name).collect();
    if missing.is_empty() {
        return Vec::new();
    }
    let remedy = "run it as root (sudo); in a unit, remove User=, CapabilityBoundingSet= and PrivateUsers=; in a container, \
                  use --privileged";
    let what = format!("migd lacks {}", missing.join(", "));
    let why = "it can't create the network devices, namespaces and processes of jobs";
    vec![Finding::new(what, why, remedy).preventing(Prevented::Daemon)]
}

fn effective(machine: &Machine) -> Option<u64> {
    u64::from_str_radix(&machine.status("CapEff")?, 16).ok()
}

/// Each job has a seccomp filter, which a tracer can't suspend if it has one itself (ptrace(2),
/// PTRACE_O_SUSPEND_SECCOMP).
pub(super) fn system_call_filter(machine: &Machine) -> Vec<Finding> {
    if machine.status("Seccomp").is_none_or(|mode| mode == "0") {
        return Vec::new();
    }
    let remedy = "in the daemon's unit, remove the settings that install a filter (SystemCallFilter=, \
     RestrictAddressFamilies=, RestrictNamespaces=, LockPersonality=, MemoryDenyWriteExecute=, \
     ProtectKernelModules=, ProtectClock= and so on), then: systemctl daemon-reload && systemctl restart \
     migd; in a container: --security-opt seccomp=unconfined";
    vec![
        Finding::new(
            "migd itself runs under a seccomp filter",
            "the kernel then doesn't let it trace jobs as a migration requires, and jobs started under the \
             filter must be restarted",
            remedy,
        )
        .preventing(Prevented::Move),
    ]
}

pub(super) fn open_files(machine: &Machine) -> Vec<Finding> {
    let limits = machine.proc("self/limits").unwrap_or_default();
    let line = limits.lines().find_map(|line| line.strip_prefix("Max open files"));
    let most = line.and_then(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok());
    let can_raise = effective(machine).is_some_and(|mask| mask & (1 << RESOURCE) != 0);
    let most = match machine.number("fs/nr_open").filter(|_| can_raise) {
        Some(raised) => Some(raised),
        None => most,
    };
    let Some(most) = most.filter(|most| *most < FEW_FILES) else { return Vec::new() };
    let remedy = match can_raise {
        true => "sysctl -w fs.nr_open=1048576 && echo fs.nr_open=1048576 >> /etc/sysctl.d/60-migd.conf",
        false => {
            "in the daemon's unit: LimitNOFILE=1048576; in a shell, before the daemon is started: ulimit -Hn 1048576"
        }
    };
    let why = "each connection of a job needs a file descriptor, so a busy server refuses clients";
    vec![Finding::new(format!("migd can open only {most} files"), why, remedy)]
}

/// Jobs run in the daemon's systemd service and must outlive the daemon.
pub(super) fn service(machine: &Machine) -> Vec<Finding> {
    let Some(unit) = &machine.unit else { return Vec::new() };
    let name = &unit.name;
    let mut findings = Vec::new();
    let mut judge = |property: &str, good: &[&str], why: &str, setting: &str| {
        let Some(value) = unit.property(property).filter(|value| !value.is_empty() && !good.contains(value)) else {
            return;
        };
        let file = format!("/etc/systemd/system/{name}.d/{}.conf", property.to_lowercase());
        let remedy = format!(
            "mkdir -p /etc/systemd/system/{name}.d && printf '[Service]\\n{setting}\\n' > {file} && systemctl daemon-reload"
        );
        findings.push(Finding::new(format!("{name} has {property}={value}"), why, remedy));
    };
    let why = "when the daemon is stopped or restarted, systemd kills all jobs";
    judge("KillMode", &["process", "none"], why, "KillMode=process");
    let why = "when one job runs out of memory, systemd kills the daemon and all other jobs";
    judge("OOMPolicy", &["continue"], why, "OOMPolicy=continue");
    findings
}
