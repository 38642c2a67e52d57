//! The lab of a benchmark, and the servers started in it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use sys::namespaces::netns::NetNamespace;
use tempfile::TempDir;

use super::criu::{Criu, CriuMigration, CriuServer, Endpoints};
use super::programs::Program;
use super::stack::Stack;
use super::stream::connect_within;
use crate::demo::Interrupt;
use crate::{Lab, Moved, Spec, remove_abandoned, unique_name};
use api::{MovePhase, SocketPlacement};

/// Prefix of the names of benchmark labs; the PID follows.
const NAME: &str = "bench";
/// The node on which every server starts.
pub(super) const SOURCE: &str = "A";
/// The node to which servers migrate.
pub(super) const TARGET: &str = "B";
/// Startup timeout of a server. Filling gigabytes of memory takes several seconds.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Host part of the smoltcp server's address on the lab's subnet, above those of the lab's members.
const SMOLTCP_HOST: u8 = 250;

/// A lab with two nodes and a client, removed on drop.
pub(super) struct Testbed {
    lab: Lab,
    interrupt: Interrupt,
    /// A working CRIU, or the reason why there is none.
    criu: Result<Criu, String>,
    /// Holds the servers' files. It is outside the lab's directory, which jobs can't see.
    files: TempDir,
}

impl Testbed {
    /// Creates the lab.
    pub(super) fn create() -> anyhow::Result<Testbed> {
        Testbed::create_with(&Spec::new(unique_name(NAME))?)
    }

    /// Creates a lab with unencrypted links.
    pub(super) fn create_unencrypted() -> anyhow::Result<Testbed> {
        Testbed::create_with(&Spec { plain: true, ..Spec::new(unique_name(NAME))? })
    }

    /// Creates a lab that runs another migd binary. Its links are unencrypted, which every release supports.
    pub(super) fn create_with_binary(program: &Path) -> anyhow::Result<Testbed> {
        let binary = program.canonicalize().with_context(|| format!("can't find {}", program.display()))?;
        Testbed::create_with(&Spec { plain: true, binary, ..Spec::new(unique_name(NAME))? })
    }

    fn create_with(spec: &Spec) -> anyhow::Result<Testbed> {
        let interrupt = Interrupt::watch()?;
        remove_abandoned(NAME);
        let lab = Lab::up(spec)?;
        let files = tempfile::Builder::new().prefix("migd-bench").tempdir();
        let files = files.context("can't create a directory for the servers' files")?;
        Ok(Testbed { lab, interrupt, criu: Criu::find(), files })
    }

    /// The client's namespace.
    pub(super) fn client(&self) -> std::io::Result<NetNamespace> {
        self.lab.namespace("client1")
    }

    /// The namespace of a node.
    pub(super) fn node(&self, name: &str) -> std::io::Result<NetNamespace> {
        self.lab.namespace(name)
    }

    /// The reason why this stack can't be measured on this machine, if any.
    pub(super) fn unavailable(&self, stack: Stack) -> Option<String> {
        match stack {
            Stack::Criu => self.criu.as_ref().err().cloned(),
            Stack::Kernel | Stack::Migd | Stack::MigdMoved | Stack::HomeRouted | Stack::Smoltcp => None,
        }
    }

    /// The version of CRIU, if there is one that works.
    pub(super) fn criu_version(&self) -> Option<&str> {
        self.criu.as_ref().ok().map(|criu| criu.version.as_str())
    }

    /// Sleeps; fails if interrupted by a signal.
    pub(super) fn sleep(&self, duration: Duration) -> anyhow::Result<()> {
        self.interrupt.sleep(duration)
    }

    /// Fails if a termination signal has arrived.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        self.interrupt.check()
    }

    /// Starts a program on node A, as a plain process or as a job called `name`, depending on the stack. The caller
    /// migrates it with [`Server::migrate`].
    pub(super) fn start(&self, stack: Stack, name: &str, program: Program) -> anyhow::Result<Server<'_>> {
        match stack {
            Stack::Kernel => self.start_plain(program),
            Stack::Smoltcp => self.start_smoltcp(program),
            Stack::Migd | Stack::MigdMoved => self.start_job(name, program, false),
            Stack::HomeRouted => self.start_job(name, program, true),
            Stack::Criu => self.start_for_criu(program),
        }
    }

    /// Starts a plain process with kernel TCP on node A.
    fn start_plain(&self, program: Program) -> anyhow::Result<Server<'_>> {
        let node = self.lab.layout().member(SOURCE).context("the lab has no node A")?;
        let child = self.spawn(&program.argv(self.files.path())?)?;
        Ok(Server { address: address(node.address, program), process: Process::Plain { _process: KillOnDrop(child) } })
    }

    /// Starts smoltcp's server on node A, at an address of its own.
    fn start_smoltcp(&self, program: Program) -> anyhow::Result<Server<'_>> {
        if program == Program::Redis {
            bail!("smoltcp has no socket API for unmodified programs");
        }
        let node = self.lab.layout().member(SOURCE).context("the lab has no node A")?;
        let [a, b, c, _] = node.address.octets();
        let host = Ipv4Addr::new(a, b, c, SMOLTCP_HOST);
        let own = std::env::current_exe().context("can't find the current executable")?.display().to_string();
        let child = self.spawn(&[own, "bench".into(), "smoltcp".into(), "--address".into(), host.to_string()])?;
        Ok(Server { address: address(host, program), process: Process::Plain { _process: KillOnDrop(child) } })
    }

    /// Starts a process on node A for CRIU to migrate.
    fn start_for_criu(&self, program: Program) -> anyhow::Result<Server<'_>> {
        let criu = self.criu.as_ref().map_err(|reason| anyhow::anyhow!("{reason}"))?;
        let node = self.lab.layout().member(SOURCE).context("the lab has no node A")?;
        let host = super::criu::address(node.address);
        let ends = Endpoints { source: self.node(SOURCE)?, target: self.node(TARGET)? };
        let server = CriuServer::start(criu, ends, host, &program.argv(self.files.path())?)?;
        Ok(Server { address: address(host, program), process: Process::Criu(Box::new(server)) })
    }

    fn spawn(&self, argv: &[String]) -> anyhow::Result<Child> {
        let mut command = Command::new(&argv[0]);
        command.args(&argv[1..]).stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
        let child = self.lab.namespace(SOURCE)?.run(|| command.spawn());
        child.with_context(|| format!("can't start {}", argv[0]))
    }

    /// Starts a job on node A.
    fn start_job(&self, name: &str, program: Program, home_routed: bool) -> anyhow::Result<Server<'_>> {
        let argv = program.argv(self.files.path())?;
        let argv: Vec<&str> = argv.iter().map(String::as_str).collect();
        let view = self.lab.run(SOURCE, name, &argv)?;
        let process = Process::Job { lab: &self.lab, name: name.to_owned(), node: SOURCE, home_routed };
        Ok(Server { address: address(view.address, program), process })
    }

    /// Waits until a client can connect.
    pub(super) fn wait_until_listening(&self, server: SocketAddr) -> anyhow::Result<()> {
        let connected = self.client()?.run(|| connect_within(server, STARTUP_TIMEOUT));
        connected.map(drop).with_context(|| format!("{server} does not accept connections"))
    }
}

fn address(host: Ipv4Addr, program: Program) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(host), program.port())
}

/// A server that is killed on drop.
pub(super) struct Server<'testbed> {
    address: SocketAddr,
    process: Process<'testbed>,
}

enum Process<'testbed> {
    Plain { _process: KillOnDrop },
    Job { lab: &'testbed Lab, name: String, node: &'static str, home_routed: bool },
    Criu(Box<CriuServer>),
}

/// The timings of a migration.
#[derive(Debug, Clone)]
pub(super) struct Migration {
    /// Just before its first step.
    pub(super) began: Instant,
    /// When its completion was reported.
    pub(super) ended: Instant,
    /// The downtime that migd or CRIU reports, in milliseconds.
    pub(super) downtime_ms: f64,
    /// Phase names and durations in milliseconds.
    pub(super) phases: Vec<(String, f64)>,
}

impl Server<'_> {
    /// The server's address, wherever it runs.
    pub(super) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Migrates the server to node B.
    ///
    /// # Errors
    /// When the migration fails, or the stack doesn't support migration.
    pub(super) fn migrate(&mut self) -> anyhow::Result<Migration> {
        match &mut self.process {
            Process::Plain { .. } => bail!("a plain process can't be migrated"),
            Process::Job { lab, name, node, home_routed } => {
                let sockets = if *home_routed { SocketPlacement::Home } else { SocketPlacement::Along };
                let Moved { summary, began, ended } = lab.move_job_with(name, node, TARGET, sockets)?;
                *node = TARGET;
                let phase = |phase: MovePhase| (phase.name, milliseconds(phase.duration_us));
                Ok(Migration {
                    began,
                    ended,
                    downtime_ms: milliseconds(summary.downtime_us),
                    phases: summary.phases.into_iter().map(phase).collect(),
                })
            }
            Process::Criu(server) => {
                let CriuMigration { began, ended, phases } = server.migrate()?;
                Ok(Migration { began, ended, downtime_ms: (ended - began).as_secs_f64() * 1e3, phases })
            }
        }
    }
}

/// A process that is killed when this value is dropped.
pub(super) struct KillOnDrop(pub(super) Child);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        // Both fail only if the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn milliseconds(us: u64) -> f64 {
    Duration::from_micros(us).as_secs_f64() * 1e3
}

impl Drop for Server<'_> {
    fn drop(&mut self) {
        // The kill fails only if the server has already exited; removing the lab cleans up anything left.
        match &mut self.process {
            Process::Job { lab, name, node, .. } => {
                let _ = lab.kill(node, name);
            }
            // These are killed by their own `Drop`.
            Process::Plain { .. } | Process::Criu(_) => {}
        }
    }
}
