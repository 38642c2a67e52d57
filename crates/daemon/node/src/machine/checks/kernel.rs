//! Checks of kernel features and devices.

use std::fs::OpenOptions;
use std::io::ErrorKind;

use api::{Finding, Prevented};

use super::Machine;

/// The namespaces that each job gets: the name in /proc/PID/ns, and the sysctl that limits their number.
const NAMESPACES: [(&str, &str); 5] = [
    ("mnt", "user/max_mnt_namespaces"),
    ("net", "user/max_net_namespaces"),
    ("uts", "user/max_uts_namespaces"),
    ("ipc", "user/max_ipc_namespaces"),
    ("pid", "user/max_pid_namespaces"),
];
/// A namespace limit below this may be exhausted by jobs and other programs.
const FEW_NAMESPACES: u64 = 100;

/// Pre-copy requires the kernel to track dirty pages.
pub(super) fn write_tracking(machine: &Machine) -> Vec<Finding> {
    if machine.abilities.tracks_writes {
        return Vec::new();
    }
    vec![Finding::new(
        format!("the kernel ({}) can't track dirty pages", machine.abilities.release),
        "all of a job's memory is copied while the job is paused, which takes about 0.5 s per gigabyte",
        "boot Linux 6.7 or later with CONFIG_USERFAULTFD=y and CONFIG_PROC_PAGE_MONITOR=y, or an older one with CONFIG_MEM_SOFT_DIRTY=y",
    )]
}

/// The shim handles a job's socket syscalls through seccomp user notifications.
pub(super) fn notifications(machine: &Machine) -> Vec<Finding> {
    let Some(actions) = machine.sysctl("kernel/seccomp/actions_avail") else {
        // If this is missing too, /proc/sys is not mounted and nothing can be concluded.
        if machine.sysctl("kernel/ostype").is_none() {
            return Vec::new();
        }
        return vec![no_notifications(machine, "seccomp filters")];
    };
    match actions.split_whitespace().any(|action| action == "user_notif") {
        true => Vec::new(),
        false => vec![no_notifications(machine, "seccomp notifications")],
    }
}

fn no_notifications(machine: &Machine, what: &str) -> Finding {
    Finding::new(
        format!("the kernel ({}) has no {what}", machine.abilities.release),
        "migd can't intercept a job's socket syscalls, so no job can run",
        "boot a kernel with CONFIG_SECCOMP_FILTER=y, Linux 6.7 or later",
    )
    .preventing(Prevented::Daemon)
}

/// The eBPF filter that drops spoofed packets matters only during a flood.
pub(super) fn flood_filter(machine: &Machine) -> Vec<Finding> {
    let Err(error) = &machine.abilities.bpf else { return Vec::new() };
    vec![Finding::new(
        format!("the kernel refuses eBPF programs ({error})"),
        "a flood of spoofed packets slows down a job's connections, because the kernel can't drop them early",
        "boot a kernel with CONFIG_BPF_SYSCALL=y, and give the daemon CAP_BPF",
    )]
}

/// Each job's packets come through a TUN device.
pub(super) fn tun(machine: &Machine) -> Vec<Finding> {
    let path = machine.dev.join("net/tun");
    let Err(error) = OpenOptions::new().read(true).write(true).open(&path) else { return Vec::new() };
    let remedy = match error.kind() {
        ErrorKind::PermissionDenied => "run migd as root; in a container, allow the device: --device /dev/net/tun",
        _ => "modprobe tun && echo tun > /etc/modules-load.d/tun.conf",
    };
    let what = format!("{} can't be opened ({error})", path.display());
    let why = "no job can be started or received, because each needs a TUN device for its packets";
    vec![Finding::new(what, why, remedy).preventing(Prevented::Daemon)]
}

/// A restored job reads its start times from a FUSE file system.
pub(super) fn fuse(machine: &Machine) -> Vec<Finding> {
    let path = machine.dev.join("fuse");
    let Err(error) = OpenOptions::new().read(true).write(true).open(&path) else { return Vec::new() };
    vec![Finding::new(
        format!("{} can't be opened ({error})", path.display()),
        "jobs with several processes are refused, because the processes would get other start times",
        "modprobe fuse && echo fuse > /etc/modules-load.d/fuse.conf; in a container, add: --device /dev/fuse",
    )]
}

/// Each job has namespaces of its own.
pub(super) fn namespaces(machine: &Machine) -> Vec<Finding> {
    let mut findings = Vec::new();
    if !machine.proc.join("self/ns").is_dir() {
        return findings;
    }
    for (kind, limit) in NAMESPACES {
        if std::fs::symlink_metadata(machine.proc.join("self/ns").join(kind)).is_err() {
            findings.push(
                Finding::new(
                    format!("the kernel ({}) has no {kind} namespaces", machine.abilities.release),
                    "no job can run, because each needs its own namespaces",
                    "boot a kernel with CONFIG_NAMESPACES=y and CONFIG_NET_NS=y, CONFIG_PID_NS=y, CONFIG_IPC_NS=y, CONFIG_UTS_NS=y",
                )
                .preventing(Prevented::Daemon),
            );
        } else if let Some(most) = machine.number(limit).filter(|most| *most < FEW_NAMESPACES) {
            let name = limit.replace('/', ".");
            let finding = Finding::new(
                format!("only {most} {kind} namespaces are allowed ({name})"),
                "each job needs one; at the limit, jobs can't be started or received",
                format!("sysctl -w {name}=10000 && echo {name}=10000 > /etc/sysctl.d/60-migd-{kind}.conf"),
            );
            findings.push(if most == 0 { finding.preventing(Prevented::Run) } else { finding });
        }
    }
    findings
}
