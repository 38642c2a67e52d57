//! What the kernel and its devices offer.

use std::fs::OpenOptions;
use std::io::ErrorKind;

use api::{Finding, Prevented};

use super::Machine;

/// Kinds of namespaces that each job gets: the name in /proc/PID/ns, and the parameter that limits their number.
const NAMESPACES: [(&str, &str); 5] = [
    ("mnt", "user/max_mnt_namespaces"),
    ("net", "user/max_net_namespaces"),
    ("uts", "user/max_uts_namespaces"),
    ("ipc", "user/max_ipc_namespaces"),
    ("pid", "user/max_pid_namespaces"),
];
/// Fewer namespaces than this may be used up by jobs and other programs.
const FEW_NAMESPACES: u64 = 100;

/// Memory is copied while a job runs, so the kernel must say which pages were written meanwhile.
pub(super) fn write_tracking(machine: &Machine) -> Vec<Finding> {
    if machine.abilities.tracks_writes {
        return Vec::new();
    }
    vec![Finding::new(
        format!("the kernel ({}) doesn't say which memory a process writes", machine.abilities.release),
        "all memory of a job is copied while the job stands still, some 0.5 s a gigabyte",
        "boot Linux 6.7 or later with CONFIG_USERFAULTFD=y and CONFIG_PROC_PAGE_MONITOR=y, or an older one with CONFIG_MEM_SOFT_DIRTY=y",
    )]
}

/// A job's control calls on sockets are answered by migd.
pub(super) fn notifications(machine: &Machine) -> Vec<Finding> {
    let Some(actions) = machine.sysctl("kernel/seccomp/actions_avail") else {
        // Without the directory there is no /proc/sys to speak of.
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
        "migd can't answer the system calls with which a job makes connections, so no job could run",
        "boot a kernel with CONFIG_SECCOMP_FILTER=y, Linux 6.7 or later",
    )
    .preventing(Prevented::Daemon)
}

/// Only needed under attack.
pub(super) fn flood_filter(machine: &Machine) -> Vec<Finding> {
    let Err(error) = &machine.abilities.bpf else { return Vec::new() };
    vec![Finding::new(
        format!("the kernel refuses eBPF programs ({error})"),
        "a flood of forged packets slows a job's connections down, because the kernel can't drop these packets",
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
    let why = "no job could be started or received, because each gets a TUN device for its packets";
    vec![Finding::new(what, why, remedy).preventing(Prevented::Daemon)]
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
                    "no job could run, because each has namespaces of its own",
                    "boot a kernel with CONFIG_NAMESPACES=y and CONFIG_NET_NS=y, CONFIG_PID_NS=y, CONFIG_IPC_NS=y, CONFIG_UTS_NS=y",
                )
                .preventing(Prevented::Daemon),
            );
        } else if let Some(most) = machine.number(limit).filter(|most| *most < FEW_NAMESPACES) {
            let name = limit.replace('/', ".");
            let finding = Finding::new(
                format!("only {most} {kind} namespaces are allowed ({name})"),
                "each job takes one; when there are no more, jobs can't be started or received",
                format!("sysctl -w {name}=10000 && echo {name}=10000 > /etc/sysctl.d/60-migd-{kind}.conf"),
            );
            findings.push(if most == 0 { finding.preventing(Prevented::Run) } else { finding });
        }
    }
    findings
}
