//! Finds state that a migration changes, that the job shows signs of using, and whose loss puts no data at risk.
//!
//! The job keeps running, so a process or file that can't be read is skipped.

use std::collections::{BTreeSet, HashSet};
use std::fs;

use checkpoint_model::job::TrackedProcess;
use sys::Pid;

/// The warnings for a job, one sentence each.
pub(crate) fn find(processes: &[TrackedProcess]) -> Vec<String> {
    let mut networks = HashSet::new();
    let pids = processes.iter().map(|process| process.pid);
    pids.filter(|pid| networks.insert(sys::proc::namespace(*pid, "net").ok())).flat_map(of_network).collect()
}

fn of_network(pid: Pid) -> impl Iterator<Item = String> {
    shared_ports(&(read(pid, "net/udp") + &read(pid, "net/udp6"))).into_iter().map(|port| {
        format!(
            "several sockets share UDP port {port}, and a peer may reach another one afterwards; that breaks sessions \
             that are tied to one socket, as in QUIC"
        )
    })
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

fn read(pid: Pid, file: &str) -> String {
    String::from_utf8_lossy(&fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default()).into_owned()
}
