//! Finds state that a migration changes, that the job shows signs of using, and whose loss puts no data at risk.
//!
//! The job keeps running, so a process or file that can't be read is skipped.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::fs;
use std::os::fd::AsFd;
use std::path::PathBuf;

use checkpoint_model::error::Result;
use checkpoint_model::job::TrackedProcess;
use checkpoint_sandbox::enter::visit;
use checkpoint_sandbox::namespaces::settings;
use checkpoint_sandbox::view::SandboxView;
use sys::net::netlink::Netlink;
use sys::{Pid, fd, libc};

use crate::obstacles::keys::{self, Key};

/// The tables of the sockets whose queues can't be read without emptying them.
const RAW_TABLES: [&str; 5] = ["net/raw", "net/raw6", "net/packet", "net/icmp", "net/icmp6"];

/// The namespaces that have sysctls.
const WITH_SYSCTLS: [(&str, i32); 2] = [("net", libc::CLONE_NEWNET), ("ipc", libc::CLONE_NEWIPC)];

/// The warnings for a job, one sentence each.
pub(crate) fn find(inside: &SandboxView, processes: &[TrackedProcess]) -> Result<Vec<String>> {
    let (mut networks, mut mounts) = (HashSet::new(), HashSet::from([sys::proc::namespace(inside.init, "mnt").ok()]));
    let (mut warnings, mut of_processes) = (Vec::new(), BTreeMap::<String, Vec<u32>>::new());
    let mut compared = HashSet::from(WITH_SYSCTLS.map(|(name, _)| sys::proc::namespace(inside.init, name).ok()));
    for &TrackedProcess { process, pid, .. } in processes {
        let mut warn = |text: String| of_processes.entry(text).or_default().push(process);
        for directory in notifying_directories(pid) {
            warn(format!("it gets no more signals for {} (F_NOTIFY); inotify watches migrate", directory.display()));
        }
        if mounts.insert(sys::proc::namespace(pid, "mnt").ok()) && namespace_names(pid) > namespace_names(inside.init) {
            warn("the names that it has given to namespaces (`ip netns`) are lost".to_owned());
        }
        for (_, kind) in WITH_SYSCTLS.iter().filter(|(name, _)| compared.insert(sys::proc::namespace(pid, name).ok())) {
            for name in settings::changed_in(pid, *kind).unwrap_or_default() {
                warn(format!("{name} returns to its default in the namespace that it has created"));
            }
        }
        if networks.insert(sys::proc::namespace(pid, "net").ok()) {
            warnings.extend(of_network(pid));
        }
    }
    warnings.extend(of_processes.iter().map(|(text, all)| match all.len() {
        1 => format!("process {}: {text}", all[0]),
        count => format!("process {} and {} more: {text}", all[0], count - 1),
    }));
    let users: BTreeSet<u32> =
        keys::of_users(inside)?.into_iter().filter(Key::is_for_programs).map(|key| key.user).collect();
    warnings.extend(users.iter().map(|user| {
        format!("the kernel keys of user {user} don't migrate; if the job uses them, add them again on the target")
    }));
    Ok(warnings)
}

fn of_network(pid: Pid) -> Vec<String> {
    let qdiscs = visit(pid, libc::CLONE_NEWNET, || Netlink::open()?.added_qdiscs()).unwrap_or_default();
    let qdiscs = BTreeSet::from_iter(qdiscs)
        .into_iter()
        .map(|kind| format!("the job's tc rules (qdisc {kind}) don't migrate; add them again with `migd exec`"));
    let ports = shared_ports(&(read(pid, "net/udp") + &read(pid, "net/udp6"))).into_iter().map(|port| {
        format!(
            "several sockets share UDP port {port}, and a peer may reach another one afterwards; that breaks sessions \
             that are tied to one socket, as in QUIC"
        )
    });
    // Each table begins with a heading.
    let has_raw = RAW_TABLES.iter().any(|table| read(pid, table).lines().nth(1).is_some());
    let raw = "packets that wait on the job's raw, packet or ping sockets can be dropped, as by a network";
    qdiscs.chain(ports).chain(has_raw.then(|| raw.to_owned())).collect()
}

/// The ports of the addresses to which several unconnected sockets are bound, from the text of `/proc/net/udp`.
fn shared_ports(table: &str) -> BTreeSet<u16> {
    let mut bound = HashSet::new();
    let shared = table.lines().filter_map(|line| {
        let mut words = line.split_ascii_whitespace().skip(1);
        let (local, remote) = (words.next()?, words.next()?);
        let port = u16::from_str_radix(local.split_once(':')?.1, 16).ok()?;
        (remote.ends_with(":0000") && !bound.insert(local)).then_some(port)
    });
    shared.collect()
}

/// The kernel doesn't list `F_NOTIFY` requests, but each makes the caller the owner of its descriptor.
fn notifying_directories(pid: Pid) -> BTreeSet<PathBuf> {
    let notifying = |entry: fs::DirEntry| {
        let path = fs::read_link(entry.path()).ok().filter(|path| path.is_absolute() && entry.path().is_dir())?;
        let directory = sys::process::fetch_descriptor(pid, entry.file_name().to_str()?.parse().ok()?).ok()?;
        fd::io_owner(directory.as_fd()).ok()?.map(|_| path)
    };
    fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten().filter_map(notifying).collect()
}

fn namespace_names(pid: Pid) -> usize {
    read(pid, "mountinfo").matches(" - nsfs ").count()
}

fn read(pid: Pid, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into_owned()
}
