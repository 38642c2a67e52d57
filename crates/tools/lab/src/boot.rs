//! Booting a node that has its own disk, and entering it afterwards.
//!
//! The node's log service keeps its mount namespace alive, so the node's files stay as they are while its daemon is
//! restarted. The service's PID is in the lab's directory.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader};
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use anyhow::{Context, bail};
use host::lab_paths::LabNames;
use sys::namespaces::netns::NetNamespace;

use super::disks::{Storage, namespace};
use super::layout::{Kind, Layout, Member};
use super::processes;

/// A node that has its own disk and is running.
#[derive(Debug)]
pub(super) struct Booted {
    pid: u32,
    mounts: File,
    network: NetNamespace,
}

impl Booted {
    /// Finds a node's namespaces. `None` if the node's processes have been killed, or if it has no disk of its own.
    pub(super) fn find(names: &LabNames, node: &str) -> Option<Booted> {
        let pid = fs::read_to_string(pid_file(names, node)).ok()?.parse().ok()?;
        let mounts = File::open(format!("/proc/{pid}/ns/mnt")).ok()?;
        let network = NetNamespace::open(format!("/proc/{pid}/ns/net").as_ref()).ok()?;
        // The PID may belong to another process by now.
        let marker = fs::read_to_string(format!("/proc/{pid}/root{}", namespace::marker(names).display())).ok()?;
        (marker == node).then_some(Booted { pid, mounts, network })
    }

    /// The host path of the node's root directory.
    pub(super) fn root(&self) -> PathBuf {
        format!("/proc/{}/root", self.pid).into()
    }

    /// Moves the calling thread into the node's namespaces. The working directory is kept if it exists on the node, and
    /// is `/` otherwise.
    pub(super) fn enter(&self) -> io::Result<()> {
        let directory = std::env::current_dir();
        self.network.enter()?;
        sys::namespaces::unshare_fs()?;
        sys::namespaces::enter_namespaces(self.mounts.as_fd(), libc::CLONE_NEWNS)?;
        let _ = directory.and_then(std::env::set_current_dir);
        Ok(())
    }
}

/// Creates the mount namespace of a node whose disk is mounted, and returns the log service once that is ready.
pub(super) fn boot(
    binary: &Path,
    names: &LabNames,
    layout: &Layout,
    storage: &Storage,
    node: &Member,
) -> anyhow::Result<Child> {
    // A reboot replaces a node's network namespace, and another node must not keep the old one alive.
    let networks = layout.members().filter(|member| member.kind != Kind::Node || *member == node);
    // A cloud's entry hook changes the routes in the switch's namespace.
    let networks: Vec<_> = networks.map(|member| member.namespace.as_str()).chain([layout.switch.as_str()]).collect();
    let mut command = Command::new(binary);
    command.args(["lab", "syslog"]).current_dir("/").process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
    processes::mark(&mut command, names, &node.name);
    let mut start = || {
        namespace::create(names, &node.name, storage, &networks)?;
        command.spawn().with_context(|| format!("can't start {}", binary.display()))
    };
    let mut service = NetNamespace::open_named(&node.namespace)?.run(|| Ok(start()))??;
    let mut line = String::new();
    BufReader::new(service.stdout.take().expect("it is piped")).read_line(&mut line)?;
    if line.is_empty() {
        let output = service.wait_with_output()?;
        bail!("the log service exited ({}): {}", output.status, String::from_utf8_lossy(&output.stderr).trim());
    }
    fs::write(pid_file(names, &node.name), service.id().to_string())?;
    Ok(service)
}

/// Fails if called inside a node that has its own disk, because the host's mounts can't be changed from there.
pub(super) fn require_outside(names: &LabNames, command: &str) -> anyhow::Result<()> {
    if let Ok(node) = fs::read_to_string(namespace::marker(names)) {
        bail!("`migd lab {command}` can't run inside node {node}; run it outside `migd lab exec`");
    }
    Ok(())
}

fn pid_file(names: &LabNames, node: &str) -> PathBuf {
    names.root().join(format!("{node}.pid"))
}
