//! Counts the resources that a lab holds.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde::Serialize;

use crate::procfs;
use crate::testbed::Testbed;

/// Growth that is not a leak. Each arena of malloc fills once, and pools and the clients' connections vary.
const SLACK_KB: u64 = 16 << 10;
const SLACK_IN_USE: u64 = 4;
/// A daemon's pool for a peer grows from one connection to four, as requests happen to overlap. So does the peer's.
const SLACK_PER_PEER: u64 = 2 * 3;
/// The older half of the history of migrations, which appears after thousands of them. Only its size counts.
const ROTATED_HISTORY: &str = "migrations.jsonl.1";
/// The content of files in /proc/net, their names, and the lines in their headers.
const NETWORK_TABLES: [(&str, &str, u64); 3] =
    [("interfaces", "dev", 2), ("IPv4 routes", "route", 1), ("IPv6 routes", "ipv6_route", 0)];

/// A resource at the start and at the end.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Count {
    pub(super) name: String,
    pub(super) before: u64,
    pub(super) after: u64,
    #[serde(skip)]
    slack: u64,
}

impl Count {
    pub(super) fn leaks(&self) -> bool {
        self.after > self.before + self.slack
    }
}

/// The name, count and tolerated growth of each resource.
#[derive(Debug, Default)]
pub(super) struct Census(Vec<(String, u64, u64)>);

impl Census {
    pub(super) fn take(testbed: &Testbed) -> anyhow::Result<Census> {
        let lab = testbed.lab();
        let name = lab.names().lab();
        let mut census = Census::default();
        census.add("lab: processes", lab.count_processes() as u64, 0);
        census.add("lab: cgroups", lab.cgroup().map_or(0, |root| usage(&root).directories), 0);
        for (node, pid) in lab.daemons() {
            let (tcp, others) = split_tcp(pid);
            census.add_process(&format!("daemon {node}"), pid, others, name);
            census.add(&format!("daemon {node}: TCP sockets"), tcp, SLACK_PER_PEER * (lab.daemons().len() as u64 - 1));
            census.add(&format!("daemon {node}: children"), procfs::children(pid).len() as u64, 0);
            for (what, file, header_lines) in NETWORK_TABLES {
                let table =
                    testbed.node(node)?.run(|| Ok(lines(&format!("/proc/thread-self/net/{file}"), |_| true)))?;
                census.add(&format!("node {node}: {what}"), table.saturating_sub(header_lines), 0);
            }
            let state = usage(&lab.names().state(node));
            census.add(&format!("node {node}: state files"), state.files + state.directories, 0);
            census.add(&format!("node {node}: state, kB"), state.bytes >> 10, SLACK_KB);
            for shim in testbed.shims(node) {
                census.add_process("shim", shim, descriptors(shim).len() as u64, name);
                for (pid, role) in procfs::descendants(shim).into_iter().zip(["init", "job"]) {
                    census.add_process(role, pid, descriptors(pid).len() as u64, name);
                    census.add(
                        &format!("{role}: mappings"),
                        lines(&format!("/proc/{pid}/maps"), |_| true),
                        SLACK_IN_USE,
                    );
                }
            }
        }
        Ok(census)
    }

    pub(super) fn compare(&self, later: &Census) -> Vec<Count> {
        let count = |(name, after, slack): &(String, u64, u64)| {
            let before = self.0.iter().find(|(known, ..)| known == name).map_or(0, |(_, before, _)| *before);
            Count { name: name.clone(), before, after: *after, slack: *slack }
        };
        later.0.iter().map(count).collect()
    }

    fn add_process(&mut self, role: &str, pid: u32, descriptors: u64, lab: &str) {
        let [memory_kb, threads] = procfs::values(pid, "status", ["RssAnon", "Threads"]);
        self.add(&format!("{role}: anonymous memory, kB"), memory_kb, SLACK_KB);
        self.add(&format!("{role}: threads"), threads, SLACK_IN_USE);
        self.add(&format!("{role}: file descriptors"), descriptors, SLACK_IN_USE);
        let is_not_of_another_lab = |line: &str| !line.contains("/migd-") || line.contains(lab);
        self.add(&format!("{role}: mounts"), lines(&format!("/proc/{pid}/mountinfo"), is_not_of_another_lab), 0);
    }

    fn add(&mut self, name: &str, count: u64, slack: u64) {
        self.0.push((name.to_owned(), count, slack));
    }
}

/// What a process's descriptors refer to.
fn descriptors(pid: u32) -> Vec<PathBuf> {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    entries.filter_map(|entry| fs::read_link(entry.path()).ok()).collect()
}

/// Counts a process's IPv4 TCP sockets, and its other descriptors.
fn split_tcp(pid: u32) -> (u64, u64) {
    let table = fs::read_to_string(format!("/proc/{pid}/net/tcp")).unwrap_or_default();
    let inodes = table.lines().filter_map(|line| line.split_ascii_whitespace().nth(9));
    let sockets = BTreeSet::from_iter(inodes.map(|inode| PathBuf::from(format!("socket:[{inode}]"))));
    let (tcp, others): (Vec<_>, Vec<_>) = descriptors(pid).into_iter().partition(|it| sockets.contains(it));
    (tcp.len() as u64, others.len() as u64)
}

fn lines(path: &str, wanted: impl Fn(&str) -> bool) -> u64 {
    fs::read_to_string(path).map_or(0, |text| text.lines().filter(|line| wanted(line)).count() as u64)
}

#[derive(Default)]
struct Usage {
    directories: u64,
    files: u64,
    bytes: u64,
}

/// The content of a directory tree, without the daemon's log, which is the journal on a real node.
fn usage(directory: &Path) -> Usage {
    let mut total = Usage { directories: 1, ..Usage::default() };
    for entry in
        fs::read_dir(directory).into_iter().flatten().flatten().filter(|entry| entry.file_name() != "daemon.log")
    {
        let Ok(metadata) = entry.metadata() else { continue };
        let part = if metadata.is_dir() {
            usage(&entry.path())
        } else {
            Usage { directories: 0, files: (entry.file_name() != ROTATED_HISTORY).into(), bytes: metadata.len() }
        };
        total.directories += part.directories;
        total.files += part.files;
        total.bytes += part.bytes;
    }
    total
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rotated_history_adds_bytes_but_no_file() {
        let state = tempfile::tempdir().unwrap();
        for name in ["migrations.jsonl", "migrations.jsonl.1", "other.1"] {
            fs::write(state.path().join(name), "12345").unwrap();
        }
        let Usage { files, bytes, .. } = usage(state.path());
        assert_eq!((files, bytes), (2, 15));
    }
}
