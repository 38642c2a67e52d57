//! This node's etcd member, for a store that is replicated on the cluster's nodes (`daemon_cluster::replication::replicas`).
//!
//! The member is a child process that stops and starts with the daemon. Its directory holds its data, its log, its
//! listening sockets, and the [`proxies`] to the other members.

pub mod program;
pub(crate) mod proxies;
pub mod salvage;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use cluster_addr::store::etcd::{Replica, peer_url};
use parking_lot::{Mutex, MutexGuard};

use crate::machine;
use crate::peer::Peers;
use crate::peer::protocol::EtcdEndpoint;
use crate::peer::protocol::etcd::{EtcdReport, Version};
use crate::task::boxed;
use program::DATA;
use proxies::{PeerProxies, socket};

/// The member's log, and the size above which it is deleted at the next start.
const LOG: &str = "etcd.log";
const LOG_MAX: u64 = 16 << 20;
/// The cached list of nodes with members, which is needed at startup, before the store can be read.
const KNOWN: &str = "members.json";
/// The directory of the temporary member of [`salvage`].
const COPY: &str = "copy";
/// After this time, a member counts as running well, and the exit of its predecessor is no longer reported.
const STABLE_AFTER: Duration = Duration::from_secs(15);
/// How long the requests in progress get after SIGTERM, and how long the member may then take to exit.
const REQUESTS_TIMEOUT: Duration = Duration::from_millis(200);
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Nodes by name, with the addresses of their daemons.
pub type Daemons = BTreeMap<String, SocketAddr>;

/// The etcd that a starting member belongs to.
#[derive(Debug, Clone, Copy)]
pub enum Start<'a> {
    /// A new one, of which it is the first member.
    Found,
    /// That of these members. etcd ignores the list once the member has data.
    Join(&'a [Replica]),
    /// That of its data, without the other members.
    Alone,
}

/// Manages this node's etcd member, if it has one.
#[derive(Debug)]
pub struct EtcdMember {
    node: String,
    /// This daemon's peer address.
    daemon: SocketAddr,
    dir: PathBuf,
    peers: Arc<Peers>,
    held: Mutex<Held>,
    installed: Mutex<Option<Installed>>,
    problem: Mutex<Option<String>>,
    created_ms: u64,
    /// Whether the daemon is stopping, so that the member must not start again.
    is_stopping: AtomicBool,
}

#[derive(Debug, Default)]
struct Held {
    process: Option<Process>,
    proxies: PeerProxies,
    /// Why the last process exited.
    exit: Option<String>,
}

/// The program in `PATH`, as last examined.
#[derive(Debug, Clone, Copy)]
struct Installed {
    /// The file's inode number and change time, by which an upgrade is noticed.
    file: (u64, i64),
    version: Option<Version>,
}

#[derive(Debug)]
struct Process {
    child: Child,
    started: Instant,
    version: Option<Version>,
}

impl Drop for Process {
    fn drop(&mut self) {
        // These fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl EtcdMember {
    /// Creates the manager for a member whose files are in `dir`. Starts nothing.
    pub(crate) fn new(node: &str, daemon: SocketAddr, dir: PathBuf, peers: Arc<Peers>) -> Self {
        Self {
            node: node.to_owned(),
            daemon,
            dir,
            peers,
            held: Mutex::default(),
            installed: Mutex::default(),
            problem: Mutex::default(),
            created_ms: api::unix_ms(),
            is_stopping: AtomicBool::new(false),
        }
    }

    /// The member's state. A process that has exited is replaced by the reason.
    fn held(&self) -> MutexGuard<'_, Held> {
        let mut held = lock(&self.held);
        if let Some(Ok(Some(status))) = held.process.as_mut().map(|process| process.child.try_wait()) {
            let reason = status.code().and_then(|_| program::exit_reason(&self.dir.join(LOG)));
            let exit = format!("etcd exited ({status}){}", reason.map(|text| format!(": {text}")).unwrap_or_default());
            if held.exit.as_ref() != Some(&exit) {
                tracing::warn!(log = %self.dir.join(LOG).display(), "{exit}");
            }
            (held.process, held.exit) = (None, Some(exit));
        }
        held
    }

    /// Looks for the program, and runs it for its version if it is new and `needs_version`.
    #[boxed]
    pub async fn examine_program(&self, needs_version: bool) {
        let found = program::find().and_then(|path| Some((fs::metadata(&path).ok()?, path)));
        let known = *lock(&self.installed);
        let installed = match found.map(|(file, path)| ((file.ino(), file.ctime()), path)) {
            None => None,
            Some((file, _)) if !needs_version => Some(Installed { file, version: None }),
            Some((file, _)) if known.is_some_and(|known| known.file == file && known.version.is_some()) => known,
            Some((file, path)) => Some(Installed { file, version: program::version(&path).await }),
        };
        *lock(&self.installed) = installed;
    }

    /// Whether [`EtcdMember::examine_program`] has found the program.
    pub fn is_installed(&self) -> bool {
        lock(&self.installed).is_some()
    }

    /// The state that other nodes need to choose and check the replicas.
    pub fn report(&self) -> EtcdReport {
        let held = self.held();
        let is_stable = held.process.as_ref().is_some_and(|process| process.started.elapsed() > STABLE_AFTER);
        EtcdReport {
            version: held.process.as_ref().and_then(|process| process.version).or_else(|| self.installed_version()),
            daemon_started_ms: self.created_ms,
            exit: held.exit.clone().filter(|_| !is_stable),
            problem: lock(&self.problem).clone(),
        }
    }

    fn installed_version(&self) -> Option<Version> {
        lock(&self.installed).and_then(|installed| installed.version)
    }

    /// Sets [`EtcdReport::problem`], and returns whether it has changed.
    pub fn set_problem(&self, problem: Option<String>) -> bool {
        std::mem::replace(&mut *lock(&self.problem), problem.clone()) != problem
    }

    /// Whether the member runs.
    pub fn runs(&self) -> bool {
        self.held().process.is_some()
    }

    /// How long the member's process has been running.
    pub fn running_time(&self) -> Option<Duration> {
        self.held().process.as_ref().map(|process| process.started.elapsed())
    }

    /// Whether the member has a write-ahead log, by which etcd recognizes a member that has joined. The data directory
    /// also exists after a failed attempt.
    pub fn has_data(&self) -> bool {
        let mut files = fs::read_dir(self.dir.join(DATA).join("member/wal")).into_iter().flatten().flatten();
        files.any(|file| file.path().extension().is_some_and(|extension| extension == "wal"))
    }

    /// Whether there is anything for [`EtcdMember::delete`] to delete.
    pub fn has_files(&self) -> bool {
        self.dir.exists()
    }

    /// Removes the copy of [`salvage`] that a killed daemon has left.
    pub fn remove_leftover_copy(&self) {
        program::kill_leftover(&self.dir.join(COPY));
        // Usually there is none.
        let _ = fs::remove_dir_all(self.dir.join(COPY));
    }

    /// Starts the member again if it should run and doesn't.
    ///
    /// # Errors
    /// As [`EtcdMember::start`].
    pub fn restart_if_stopped(&self) -> anyhow::Result<()> {
        if self.runs() || !self.has_data() || self.is_stopping.load(Ordering::SeqCst) {
            return Ok(());
        }
        let path = self.dir.join(KNOWN);
        let known = fs::read(&path).with_context(|| format!("can't read {}", path.display()))?;
        let known = serde_json::from_slice(&known).with_context(|| format!("{} is damaged", path.display()))?;
        self.start(&known, Start::Join(&[]))
    }

    /// Starts the member and the proxies to `daemons`.
    ///
    /// # Errors
    /// If the program can't be started.
    pub fn start(&self, daemons: &Daemons, start: Start<'_>) -> anyhow::Result<()> {
        self.set_members(daemons)?;
        let mut held = self.held();
        if self.is_stopping.load(Ordering::SeqCst) {
            bail!("the daemon is stopping");
        }
        held.process = None;
        program::kill_leftover(&self.dir);
        // A killed member leaves its sockets behind, which would prevent the next one from binding them.
        for endpoint in [EtcdEndpoint::Members, EtcdEndpoint::Clients] {
            let _ = fs::remove_file(self.dir.join(socket(&self.node, endpoint)));
        }
        let spawned = self.command(start).and_then(|mut command| command.spawn()).context("can't start etcd");
        let child = spawned.inspect_err(|error| held.exit = Some(format!("{error:#}")))?;
        held.process = Some(Process { child, started: Instant::now(), version: self.installed_version() });
        Ok(())
    }

    fn command(&self, start: Start<'_>) -> io::Result<Command> {
        let own = &self.node;
        let others = if let Start::Join(others) = start { others } else { &[] };
        let names = others.iter().map(|replica| &replica.node).filter(|name| *name != own).chain([own]);
        let all: Vec<_> = names.map(|name| format!("{name}={}", peer_url(name))).collect();
        let log = self.dir.join(LOG);
        if fs::metadata(&log).is_ok_and(|log| log.len() > LOG_MAX) {
            fs::remove_file(&log)?;
        }
        let output = File::options().create(true).append(true).open(&log)?;
        let mut command = program::command(Path::new(program::NAME));
        command.args(["--name", own, "--data-dir", DATA, "--initial-cluster", &all.join(",")]);
        command.args(["--initial-cluster-state", if matches!(start, Start::Found) { "new" } else { "existing" }]);
        command.args(matches!(start, Start::Alone).then_some("--force-new-cluster"));
        command.args(["--listen-peer-urls", &peer_url(own), "--initial-advertise-peer-urls", &peer_url(own)]);
        let clients = format!("unix://{}", socket(own, EtcdEndpoint::Clients));
        command.args(["--listen-client-urls", &clients, "--advertise-client-urls", &clients]);
        command.args(["--auto-compaction-mode", "periodic", "--auto-compaction-retention", "1h"]);
        // Generous timeouts, so that a busy machine isn't taken for a failed one. With pre-vote, a member that was cut
        // off doesn't force an election when it returns.
        command.args(["--heartbeat-interval", "200", "--election-timeout", "2000", "--pre-vote"]);
        command.current_dir(&self.dir).process_group(0).stdout(output.try_clone()?).stderr(output);
        Ok(command)
    }

    /// Sends SIGTERM to the member, and never starts it again. It exits once its clients have disconnected.
    pub(crate) async fn terminate(&self) {
        self.is_stopping.store(true, Ordering::SeqCst);
        let Some(process) = self.pidfd() else { return };
        // This fails only if the process has just exited.
        let _ = sys::process::pidfd_send_signal(process.as_fd(), nix::libc::SIGTERM);
        tokio::time::sleep(REQUESTS_TIMEOUT).await;
    }

    /// After [`EtcdMember::terminate`], blocks until the member has exited, and kills it if that takes too long.
    pub fn wait_for_exit(&self) {
        if self.pidfd().is_some_and(|process| !machine::wait_for_exit(process.as_fd(), Instant::now() + EXIT_TIMEOUT)) {
            tracing::warn!("the etcd member did not exit in time, and is killed");
        }
        lock(&self.held).process = None;
        self.remove_leftover_copy();
    }

    fn pidfd(&self) -> Option<std::os::fd::OwnedFd> {
        let mut held = lock(&self.held);
        let child = &mut held.process.as_mut()?.child;
        // The PID of a child that was reaped may have been reused.
        let pid = matches!(child.try_wait(), Ok(None)).then(|| child.id().try_into().ok())??;
        sys::process::pidfd_open(sys::Pid::from_raw(pid)).ok()
    }

    /// Updates the proxies and the cached member list to match `daemons`.
    ///
    /// # Errors
    /// If the member's directory can't be written.
    pub fn set_members(&self, daemons: &Daemons) -> anyhow::Result<()> {
        let failed = || format!("can't write in {}", self.dir.display());
        fs::create_dir_all(&self.dir).with_context(failed)?;
        if self.held().proxies.open(self, daemons).with_context(failed)? || !self.dir.join(KNOWN).exists() {
            host::durable::replace(&self.dir.join(KNOWN), host::json::to_string_pretty(daemons)?.as_bytes())
                .and_then(|()| host::durable::sync_entry(&self.dir))
                .with_context(failed)?;
        }
        Ok(())
    }

    /// Kills the member and deletes its files.
    ///
    /// # Errors
    /// If its files can't be removed.
    pub fn delete(&self) -> anyhow::Result<()> {
        self.kill_and_remove(&self.dir)
    }

    /// Kills the member and deletes its data, so that it doesn't start again. Its other files remain.
    ///
    /// # Errors
    /// If the data can't be removed.
    pub fn delete_data(&self) -> anyhow::Result<()> {
        self.kill_and_remove(&self.dir.join(DATA))
    }

    fn kill_and_remove(&self, dir: &Path) -> anyhow::Result<()> {
        *self.held() = Held::default();
        program::kill_leftover(&self.dir);
        match fs::remove_dir_all(dir) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("can't remove {}", dir.display()))
            }
            _ => Ok(()),
        }
    }
}
