//! This node's etcd member, for a store that is replicated on the cluster's nodes ([`super::replicas`]).
//!
//! The member is a child process that stops and starts with the daemon. Its directory holds its data, its log, its
//! listening sockets, and the [`proxies`] to the other members.

pub mod proxies;

use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::Context;
use cluster_addr::store::etcd::{Replica, peer_url};

use crate::peer::Peers;
use crate::peer::protocol::EtcdEndpoint;
use crate::state_dir::write_json;
use proxies::{PeerProxies, socket};

/// The etcd server, from the Debian package `etcd-server`.
const PROGRAM: &str = "etcd";
/// The member's data directory.
const DATA: &str = "data";
/// The member's log, and the size above which it is deleted at the next start.
const LOG: &str = "etcd.log";
const LOG_MAX: u64 = 16 << 20;
/// The cached list of nodes with members, which is needed at startup, before the store can be read.
const KNOWN: &str = "members.json";

/// Nodes by name, with the addresses of their daemons.
pub type Daemons = BTreeMap<String, SocketAddr>;

/// Manages this node's etcd member, if it has one.
#[derive(Debug)]
pub struct EtcdMember {
    node: String,
    /// This daemon's peer address.
    daemon: SocketAddr,
    dir: PathBuf,
    peers: Arc<Peers>,
    held: Mutex<Held>,
}

#[derive(Debug, Default)]
struct Held {
    process: Option<Process>,
    proxies: PeerProxies,
}

#[derive(Debug)]
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        // These fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Whether etcd is in `PATH`.
pub fn is_installed() -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(PROGRAM).is_file())
}

impl EtcdMember {
    /// Creates the manager for a member whose files are in `dir`. Starts nothing.
    pub fn new(node: &str, daemon: SocketAddr, dir: PathBuf, peers: Arc<Peers>) -> Self {
        Self { node: node.to_owned(), daemon, dir, peers, held: Mutex::default() }
    }

    fn held(&self) -> MutexGuard<'_, Held> {
        self.held.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the member runs.
    pub fn runs(&self) -> bool {
        self.held().process.as_mut().is_some_and(|process| matches!(process.0.try_wait(), Ok(None)))
    }

    /// Whether this node has a member's data.
    pub fn has_data(&self) -> bool {
        self.dir.join(DATA).exists()
    }

    /// Starts the member again if it should run and doesn't.
    ///
    /// # Errors
    /// As [`EtcdMember::start`].
    pub fn restart_if_stopped(&self) -> anyhow::Result<()> {
        if self.runs() || !self.has_data() {
            return Ok(());
        }
        let path = self.dir.join(KNOWN);
        let known = fs::read(&path).with_context(|| format!("can't read {}", path.display()))?;
        let known = serde_json::from_slice(&known).with_context(|| format!("{} is damaged", path.display()))?;
        self.start(&known, &[])
    }

    /// Starts the member and the proxies to `daemons`. `others` are the members that it joins; if empty, it founds a
    /// new etcd cluster. etcd ignores `others` once the member has data.
    ///
    /// # Errors
    /// If the program can't be started.
    pub fn start(&self, daemons: &Daemons, others: &[Replica]) -> anyhow::Result<()> {
        self.set_members(daemons)?;
        let mut held = self.held();
        held.process = None;
        kill_leftover(&self.dir);
        // A killed member leaves its sockets behind, which would prevent the next one from binding them.
        for endpoint in [EtcdEndpoint::Members, EtcdEndpoint::Clients] {
            let _ = fs::remove_file(self.dir.join(socket(&self.node, endpoint)));
        }
        held.process = Some(Process(self.command(others)?.spawn().context("can't start etcd")?));
        Ok(())
    }

    fn command(&self, others: &[Replica]) -> io::Result<Command> {
        let own = &self.node;
        let names = others.iter().map(|replica| &replica.node).filter(|name| *name != own).chain([own]);
        let all: Vec<_> = names.map(|name| format!("{name}={}", peer_url(name))).collect();
        let log = self.dir.join(LOG);
        if fs::metadata(&log).is_ok_and(|log| log.len() > LOG_MAX) {
            fs::remove_file(&log)?;
        }
        let output = File::options().create(true).append(true).open(&log)?;
        let mut command = Command::new(PROGRAM);
        command.args(["--name", own, "--data-dir", DATA, "--initial-cluster", &all.join(",")]);
        command.args(["--initial-cluster-state", if others.is_empty() { "new" } else { "existing" }]);
        command.args(["--listen-peer-urls", &peer_url(own), "--initial-advertise-peer-urls", &peer_url(own)]);
        let clients = format!("unix://{}", socket(own, EtcdEndpoint::Clients));
        command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
        command.args(["--auto-compaction-mode", "periodic", "--auto-compaction-retention", "1h"]);
        // Generous timeouts, so that a busy machine isn't taken for a failed one.
        command.args(["--heartbeat-interval", "200", "--election-timeout", "2000"]);
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"ETCD_")) {
            command.env_remove(name);
        }
        command.current_dir(&self.dir).process_group(0);
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        Ok(command)
    }

    /// Updates the proxies and the cached member list to match `daemons`.
    ///
    /// # Errors
    /// If the member's directory can't be written.
    pub fn set_members(&self, daemons: &Daemons) -> anyhow::Result<()> {
        let failed = || format!("can't write in {}", self.dir.display());
        fs::create_dir_all(&self.dir).with_context(failed)?;
        if self.held().proxies.open(self, daemons).with_context(failed)? || !self.dir.join(KNOWN).exists() {
            write_json(&self.dir.join(KNOWN), daemons).with_context(failed)?;
        }
        Ok(())
    }

    /// Kills the member and deletes its files.
    ///
    /// # Errors
    /// If its files can't be removed.
    pub fn delete(&self) -> anyhow::Result<()> {
        *self.held() = Held::default();
        match fs::remove_dir_all(&self.dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("can't remove {}", self.dir.display()))
            }
            _ => Ok(()),
        }
    }
}

/// Kills a member that a previous daemon left running.
pub fn kill_leftover(dir: &Path) {
    if !dir.exists() {
        return;
    }
    for process in sys::proc::Proc::own().processes().unwrap_or_default() {
        let is_ours = || {
            let link = |name| fs::read_link(format!("/proc/{process}/{name}")).ok();
            link("cwd").is_some_and(|at| at == dir)
                && link("exe").is_some_and(|program| program.file_name() == Some(OsStr::new(PROGRAM)))
        };
        let Some(pid) = i32::try_from(process).ok().filter(|_| is_ours()).map(sys::Pid::from_raw) else { continue };
        // Check again after opening the pidfd, because the PID may have been reused.
        if let Ok(handle) = sys::process::pidfd_open(pid)
            && is_ours()
            && let Err(error) = sys::process::pidfd_send_signal(handle.as_fd(), nix::libc::SIGKILL)
        {
            tracing::warn!(%error, process, "can't kill the etcd member of a previous daemon");
        }
    }
}
