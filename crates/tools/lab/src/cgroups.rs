//! The cgroups of a lab's daemons. Each is delegated as systemd would for a service, so that jobs can have resource
//! limits.
//!
//! If cgroup v2 is missing or read-only, the lab runs without cgroups and `migd run` rejects limits.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use host::lab_paths::LabNames;

use crate::resources::Allotment;

/// The controllers that resource limits need.
const CONTROLLERS: [&str; 3] = ["memory", "cpu", "pids"];
/// How long killed processes may take to leave their cgroup.
const EMPTY_TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(10);

/// The lab's top-level cgroup.
pub(super) fn root(names: &LabNames) -> Option<PathBuf> {
    let mount = sys::mountinfo::read("self").ok()?.into_iter().find(|mount| mount.kind == "cgroup2")?;
    Some(mount.path().join(format!("migd-{}", names.lab())))
}

/// Creates the cgroup of a node's daemon, and returns the path of its `cgroup.procs`.
pub(super) fn create(names: &LabNames, node: &str) -> Option<PathBuf> {
    let make = |root: &Path| {
        let group = root.join(node);
        let daemon = group.join("daemon");
        fs::create_dir_all(&daemon)?;
        for parent in root.parent().into_iter().chain([root]) {
            for controller in CONTROLLERS {
                // Fails for controllers that are bound to a cgroup v1 hierarchy.
                let _ = fs::write(parent.join("cgroup.subtree_control"), format!("+{controller}"));
            }
        }
        rustix::fs::setxattr(&group, "trusted.delegate", b"1", rustix::fs::XattrFlags::empty())?;
        io::Result::Ok(daemon.join("cgroup.procs"))
    };
    make(&root(names)?).ok()
}

/// Limits a node's memory, after [`create`]. Returns the `cgroup.procs` of another cgroup that the daemon must join.
pub(super) fn limit_memory(names: &LabNames, node: &str, allotment: &Allotment) -> anyhow::Result<Option<PathBuf>> {
    let Some(bytes) = allotment.memory_bytes.map(|bytes| bytes.to_string()) else { return Ok(None) };
    let limit = || {
        if let Some(group) = allotment.v1_group.as_ref().map(|lab| lab.join(node)) {
            fs::create_dir_all(&group)?;
            fs::write(group.join("memory.limit_in_bytes"), &bytes)?;
            fs::write(group.join("memory.swappiness"), "0")?;
            return Ok(Some(group.join("cgroup.procs")));
        }
        let group = root(names).ok_or(io::ErrorKind::NotFound)?.join(node);
        // A kernel without swap accounting lacks the file.
        let _ = fs::write(group.join("memory.swap.max"), "0");
        fs::write(group.join("memory.max"), &bytes).map(|()| None)
    };
    limit()
        .with_context(|| format!("can't limit the memory of node {node}; --memory needs the cgroup memory controller"))
}

/// Removes the cgroups of a lab whose processes have been killed.
pub(super) fn remove(names: &LabNames) -> io::Result<()> {
    root(names).into_iter().chain(Allotment::load(names).v1_group).try_for_each(|root| remove_when_empty(&root))
}

/// Removes the cgroups of a node whose processes have been killed.
pub(super) fn remove_node(names: &LabNames, node: &str) -> io::Result<()> {
    root(names).map_or(Ok(()), |root| remove_when_empty(&root.join(node)))
}

fn remove_when_empty(group: &Path) -> io::Result<()> {
    let (mut deadline, mut fewest) = (Instant::now(), usize::MAX);
    loop {
        // A shim counts as a zombie while its net thread still waits for its turn to remove a TUN device.
        let left = count_threads(group);
        if left < fewest {
            (deadline, fewest) = (Instant::now() + EMPTY_TIMEOUT, left);
        }
        match remove_below(group) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            Err(error) if error.kind() == io::ErrorKind::ResourceBusy && Instant::now() < deadline => {
                std::thread::sleep(POLL);
            }
            done => return done,
        }
    }
}

/// The threads in a cgroup v2 and below it.
fn count_threads(group: &Path) -> usize {
    let own = fs::read_to_string(group.join("cgroup.threads")).unwrap_or_default().lines().count();
    let entries = fs::read_dir(group).into_iter().flatten().flatten();
    let below = entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()));
    own + below.map(|entry| count_threads(&entry.path())).sum::<usize>()
}

fn remove_below(group: &Path) -> io::Result<()> {
    for entry in fs::read_dir(group)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            remove_below(&entry.path())?;
        }
    }
    fs::remove_dir(group)
}
