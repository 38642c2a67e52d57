//! The lab of a benchmark, and the servers started in it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use sys::namespaces::netns::NetNamespace;
use tempfile::TempDir;

use crate::bridge::Bridge;
use crate::criu::{Criu, CriuMigration, CriuServer, Endpoints};
use crate::programs::Program;
use crate::stack::Stack;
use crate::stream::{Bulk, Direction, connect_within};
use crate::{pasta, procfs};
use api::{MigrationOutcome, MovePhase, Prediction, TcpEngine};
use lab::Shaping;
use lab::demo::Interrupt;
use lab::{Disks, Lab, Layout, Spec, Storage, remove_abandoned, require, unique_name};

/// Prefix of the names of benchmark labs; the PID follows.
const NAME: &str = "bench";
/// The node on which every server starts.
pub(crate) const SOURCE: &str = "A";
/// The node to which servers migrate.
pub(crate) const TARGET: &str = "B";
/// Startup timeout of a server. Filling gigabytes of memory takes several seconds.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// The nodes between which jobs migrate if node A only has the cluster store.
const BESIDE_THE_STORE: [&str; 2] = ["B", "C"];
/// The name of migd's pre-copy phase.
pub(crate) const PRECOPY: &str = "precopy";
/// How long a shim may remain on the source after a migration.
const VACATE_TIMEOUT: Duration = Duration::from_secs(60);
/// Host part of the smoltcp server's address on the lab's subnet, above those of the lab's members.
const SMOLTCP_HOST: u8 = 250;

/// The properties of a testbed.
#[derive(Debug, Clone, Default)]
pub(crate) struct Setup {
    /// The migd that the nodes run, instead of the current executable.
    pub(crate) binary: Option<PathBuf>,
    pub(crate) unencrypted: bool,
    /// Whether the cluster store is on a third node instead of the first source.
    pub(crate) separate_store: bool,
    pub(crate) disks: Disks,
    pub(crate) link: Shaping,
    /// The jobs' TCP engine, instead of the default.
    pub(crate) tcp: Option<TcpEngine>,
}

/// How a job is migrated.
#[derive(Debug, Clone)]
pub(crate) struct MoveOptions {
    /// Options of `migd move`.
    pub(crate) arguments: Vec<String>,
    /// A migration that takes longer is an error.
    pub(crate) time_limit: Duration,
}

/// A lab with a client, removed on drop.
pub(crate) struct Testbed {
    lab: Lab,
    /// The node on which jobs start, and the one to which they migrate first.
    nodes: [&'static str; 2],
    tcp: Option<TcpEngine>,
    interrupt: Interrupt,
    /// A working CRIU, or the reason why there is none.
    criu: Result<Criu, String>,
    /// Holds the servers' files. It is outside the lab's directory, which jobs can't see.
    files: TempDir,
}

impl Testbed {
    /// Creates the lab.
    pub(crate) fn create() -> anyhow::Result<Testbed> {
        Testbed::create_with(&Setup::default())
    }

    /// Creates a lab with unencrypted links.
    pub(crate) fn create_unencrypted() -> anyhow::Result<Testbed> {
        Testbed::create_with(&Setup { unencrypted: true, ..Setup::default() })
    }

    pub(crate) fn create_with(setup: &Setup) -> anyhow::Result<Testbed> {
        let interrupt = Interrupt::watch()?;
        remove_abandoned(NAME);
        let (nodes, count) = if setup.separate_store { (BESIDE_THE_STORE, 3) } else { ([SOURCE, TARGET], 2) };
        let mut spec = Spec { plain: setup.unencrypted, nodes: count, ..Spec::new(unique_name(NAME))? };
        if let Some(binary) = &setup.binary {
            spec.binary = binary.canonicalize().with_context(|| format!("can't find {}", binary.display()))?;
        }
        spec.storage = Storage::new(setup.disks).share(std::env::current_exe()?);
        let lab = Lab::up(&spec)?;
        lab.shape(setup.link, &std::env::current_exe()?)?;
        let files = tempfile::Builder::new().prefix("migd-bench").tempdir();
        let files = files.context("can't create a directory for the servers' files")?;
        Ok(Testbed { lab, nodes, tcp: setup.tcp, interrupt, criu: Criu::find(), files })
    }

    pub(crate) fn lab(&self) -> &Lab {
        &self.lab
    }

    /// The node on which jobs start.
    pub(crate) fn first_node(&self) -> &'static str {
        self.nodes[0]
    }

    /// The directory for the servers' files.
    pub(crate) fn files(&self) -> &Path {
        self.files.path()
    }

    /// The PIDs of all daemons.
    pub(crate) fn daemons(&self) -> Vec<u32> {
        self.lab.daemons().map(|(_, pid)| pid).collect()
    }

    /// The PIDs of the shims on a node.
    pub(crate) fn shims(&self, node: &str) -> Vec<u32> {
        self.lab.daemons().filter(|(name, _)| *name == node).flat_map(|(_, pid)| procfs::shims(pid)).collect()
    }

    /// Waits until a node has no shim.
    pub(crate) fn wait_until_vacated(&self, node: &str) -> anyhow::Result<()> {
        let began = Instant::now();
        while !self.shims(node).is_empty() {
            ensure!(began.elapsed() < VACATE_TIMEOUT, "node {node} still has a shim");
            self.sleep(Duration::from_millis(10))?;
        }
        Ok(())
    }

    /// The bytes that a node's uplink has sent.
    pub(crate) fn sent_bytes(&self, node: &str) -> anyhow::Result<u64> {
        let devices = self.node(node)?.run(|| std::fs::read_to_string("/proc/thread-self/net/dev"))?;
        let counters = devices.lines().find_map(|line| line.trim_start().strip_prefix("eth0:"));
        Ok(counters.and_then(|line| line.split_ascii_whitespace().nth(8)).context("no uplink")?.parse()?)
    }

    /// The rate in MB/s of a new kernel TCP connection on the path of the first migration, including its slow start.
    pub(crate) fn plain_tcp_mb_s(&self, interval: Duration) -> anyhow::Result<f64> {
        let sender = self.start_plain(Program::Peer)?;
        let stream = Bulk::start(&self.node(self.nodes[1])?, sender.address, Direction::Send, 1)?;
        stream.wait_for_data()?;
        Ok(stream.measure(interval)? * 1e3 / 8.0)
    }

    /// The nodes' own `migd` as a client of a node's daemon. Only the command line works with every release.
    fn migd(&self, node: &str) -> Command {
        let mut command = Command::new(self.lab.binary());
        command.arg("--socket").arg(self.lab.control(node)).stdin(Stdio::null());
        command
    }

    /// Runs a command to its end. After `time_limit` it is left to end with the lab.
    fn finish(&self, mut command: Command, time_limit: Duration) -> anyhow::Result<Output> {
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || sender.send(command.output()));
        let began = Instant::now();
        loop {
            if let Ok(output) = receiver.recv_timeout(Duration::from_millis(100)) {
                let output = output.context("can't run migd")?;
                ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
                return Ok(output);
            }
            self.check()?;
            ensure!(began.elapsed() < time_limit, "not finished after {} s", time_limit.as_secs());
        }
    }

    /// The client's namespace.
    pub(crate) fn client(&self) -> std::io::Result<NetNamespace> {
        self.lab.namespace("client1")
    }

    /// The namespace of a node.
    pub(crate) fn node(&self, name: &str) -> std::io::Result<NetNamespace> {
        self.lab.namespace(name)
    }

    /// The reason why this stack can't be measured on this machine, if any.
    pub(crate) fn unavailable(&self, stack: Stack) -> Option<String> {
        match stack {
            Stack::Criu => self.criu.as_ref().err().cloned(),
            Stack::MigdKernel => self.lab.kernel_tcp_obstacle(self.nodes[0]),
            Stack::Bridge => require("nft", "nftables").err().map(|error| error.to_string()),
            Stack::Pasta => require("pasta", "passt").err().map(|error| error.to_string()),
            Stack::Kernel | Stack::Migd | Stack::MigdMoved | Stack::MigdOther | Stack::HomeRouted | Stack::Smoltcp => {
                None
            }
        }
    }

    /// The version of CRIU, if there is one that works.
    pub(crate) fn criu_version(&self) -> Option<&str> {
        self.criu.as_ref().ok().map(|criu| criu.version.as_str())
    }

    /// Sleeps; fails if interrupted by a signal.
    pub(crate) fn sleep(&self, duration: Duration) -> anyhow::Result<()> {
        self.interrupt.sleep(duration)
    }

    /// Fails if a termination signal has arrived.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        self.interrupt.check()
    }

    /// Starts a program on node A, as a plain process or as a job called `name`, depending on the stack. The caller
    /// migrates it with [`Server::migrate`].
    pub(crate) fn start(&self, stack: Stack, name: &str, program: Program) -> anyhow::Result<Server<'_>> {
        match stack {
            Stack::Kernel => self.start_plain(program),
            Stack::Smoltcp => self.start_smoltcp(program),
            Stack::Migd | Stack::MigdMoved | Stack::HomeRouted | Stack::MigdKernel => {
                self.start_job(stack, name, program)
            }
            Stack::Criu => self.start_for_criu(program),
            Stack::Pasta => self.start_behind_pasta(program),
            Stack::Bridge => self.start_behind_bridge(program),
            Stack::MigdOther => {
                let argv = program.argv(self.files.path())?;
                self.start_command(name, &[], &argv.iter().map(String::as_str).collect::<Vec<_>>(), program.port())
            }
        }
    }

    /// Starts a plain process with kernel TCP on the first node.
    fn start_plain(&self, program: Program) -> anyhow::Result<Server<'_>> {
        let node = self.lab.layout().member(self.nodes[0]).context("the lab lacks its first node")?;
        let child = self.spawn(&program.argv(self.files.path())?)?;
        Ok(Server {
            address: address(node.address, program),
            process: Process::Plain { _processes: vec![KillOnDrop(child)], _bridge: None },
        })
    }

    /// Starts a plain process in a namespace of its own, and pasta on node A.
    fn start_behind_pasta(&self, program: Program) -> anyhow::Result<Server<'_>> {
        let node = self.lab.layout().member(SOURCE).context("the lab has no node A")?;
        let start = |argv| self.spawn_listener(argv, program.port());
        let server = start(pasta::isolated(program.argv(self.files.path())?))?;
        let relay = start(pasta::relay(server.0.id(), node.address, Layout::gateway(0).0, program.port()))?;
        // pasta listens before the server's namespace is reachable. It doesn't retransmit a SYN that is lost then.
        let (began, mut probes) = (Instant::now(), Vec::new());
        while !pasta::has_connection(server.0.id(), program.port())? {
            ensure!(began.elapsed() < STARTUP_TIMEOUT, "pasta relays no connection");
            probes.push(self.client()?.run(|| connect_within(address(node.address, program), STARTUP_TIMEOUT))?);
            self.sleep(Duration::from_millis(100))?;
        }
        Ok(Server {
            address: address(node.address, program),
            process: Process::Plain { _processes: vec![relay, server], _bridge: None },
        })
    }

    /// Starts a plain process in a namespace of its own, and publishes its port on node A.
    fn start_behind_bridge(&self, program: Program) -> anyhow::Result<Server<'_>> {
        let address = address(self.lab.layout().member(SOURCE).context("the lab has no node A")?.address, program);
        let server = self.spawn_listener(pasta::isolated(program.argv(self.files.path())?), program.port())?;
        let bridge = Bridge::create(self.node(SOURCE)?, server.0.id(), address)?;
        Ok(Server { address, process: Process::Plain { _processes: vec![server], _bridge: Some(bridge) } })
    }

    /// Starts a process, and waits until a socket listens on `port` in its namespace.
    fn spawn_listener(&self, argv: Vec<String>, port: u16) -> anyhow::Result<KillOnDrop> {
        let (mut process, began) = (KillOnDrop(self.spawn(&argv)?), Instant::now());
        while !pasta::is_listening(process.0.id(), port).unwrap_or(false) {
            ensure!(process.0.try_wait()?.is_none(), "{} has exited", argv.join(" "));
            ensure!(began.elapsed() < STARTUP_TIMEOUT, "{} does not listen", argv.join(" "));
            self.sleep(Duration::from_millis(5))?;
        }
        Ok(process)
    }

    /// Starts smoltcp's server on node A, at an address of its own.
    fn start_smoltcp(&self, program: Program) -> anyhow::Result<Server<'_>> {
        if matches!(program, Program::Redis | Program::Iperf3) {
            bail!("smoltcp has no socket API for unmodified programs");
        }
        let node = self.lab.layout().member(SOURCE).context("the lab has no node A")?;
        let [a, b, c, _] = node.address.octets();
        let host = Ipv4Addr::new(a, b, c, SMOLTCP_HOST);
        let own = std::env::current_exe().context("can't find the current executable")?.display().to_string();
        let child = self.spawn(&[own, "bench".into(), "smoltcp".into(), "--address".into(), host.to_string()])?;
        Ok(Server {
            address: address(host, program),
            process: Process::Plain { _processes: vec![KillOnDrop(child)], _bridge: None },
        })
    }

    /// Starts a process on node A for CRIU to migrate.
    fn start_for_criu(&self, program: Program) -> anyhow::Result<Server<'_>> {
        let criu = self.criu.as_ref().map_err(|reason| anyhow::anyhow!("{reason}"))?;
        let node = self.lab.layout().member(SOURCE).context("the lab has no node A")?;
        let host = crate::criu::address(node.address);
        let ends = Endpoints { source: self.node(SOURCE)?, target: self.node(TARGET)? };
        let server = CriuServer::start(criu, ends, host, &program.argv(self.files.path())?)?;
        Ok(Server { address: address(host, program), process: Process::Criu(Box::new(server)) })
    }

    fn spawn(&self, argv: &[String]) -> anyhow::Result<Child> {
        let mut command = Command::new(&argv[0]);
        command.args(&argv[1..]).stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
        let child = self.node(self.nodes[0])?.run(|| command.spawn());
        child.with_context(|| format!("can't start {}", argv[0]))
    }

    /// Starts a job on the first node.
    fn start_job(&self, stack: Stack, name: &str, program: Program) -> anyhow::Result<Server<'_>> {
        let argv = program.argv(self.files.path())?;
        let argv: Vec<&str> = argv.iter().map(String::as_str).collect();
        let tcp = if stack == Stack::MigdKernel { Some(TcpEngine::Kernel) } else { self.tcp };
        let view = self.lab.run_defined(self.nodes[0], name, &argv, |job| job.tcp = tcp)?;
        let home_routed = stack == Stack::HomeRouted;
        let process = Process::Job { testbed: self, name: name.to_owned(), nodes: self.nodes, home_routed };
        Ok(Server { address: address(view.address, program), process })
    }

    /// Starts a job on the first node, with options of `migd run`.
    pub(crate) fn start_command(
        &self,
        name: &str,
        options: &[&str],
        argv: &[&str],
        port: u16,
    ) -> anyhow::Result<Server<'_>> {
        let mut command = self.migd(self.nodes[0]);
        command.args(["run", "--detach", "--name", name, "--workdir", "/"]).args(options);
        command.args(self.tcp.map(|engine| format!("--tcp={engine}"))).arg("--").args(argv);
        self.finish(command, STARTUP_TIMEOUT)?;
        let view = self.lab.jobs(self.nodes[0])?.into_iter().find(|job| job.name == name).context("the job is gone")?;
        let process = Process::Job { testbed: self, name: name.to_owned(), nodes: self.nodes, home_routed: false };
        Ok(Server { address: SocketAddr::new(view.address.into(), port), process })
    }

    /// Waits until a client can connect.
    pub(crate) fn wait_until_listening(&self, server: SocketAddr) -> anyhow::Result<()> {
        let connected = self.client()?.run(|| connect_within(server, STARTUP_TIMEOUT));
        connected.map(drop).with_context(|| format!("{server} does not accept connections"))
    }
}

fn address(host: Ipv4Addr, program: Program) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(host), program.port())
}

/// A server that is killed on drop.
pub(crate) struct Server<'testbed> {
    address: SocketAddr,
    process: Process<'testbed>,
}

enum Process<'testbed> {
    Plain {
        _processes: Vec<KillOnDrop>,
        _bridge: Option<Bridge>,
    },
    /// The first of `nodes` runs the job.
    Job {
        testbed: &'testbed Testbed,
        name: String,
        nodes: [&'static str; 2],
        home_routed: bool,
    },
    Criu(Box<CriuServer>),
}

/// The timings of a migration.
#[derive(Debug, Clone)]
pub(crate) struct Migration {
    /// Just before its first step.
    pub(crate) began: Instant,
    /// When its completion was reported.
    pub(crate) ended: Instant,
    /// The downtime that migd or CRIU reports, in milliseconds.
    pub(crate) downtime_ms: f64,
    /// Phase names and durations in milliseconds.
    pub(crate) phases: Vec<(String, f64)>,
    /// The bytes sent in the pre-copy phase, if there was one.
    pub(crate) precopy_bytes: Option<u64>,
    /// The bytes that migd sent in the pause.
    pub(crate) paused_bytes: Option<u64>,
    /// The rate of migd's phase that sent the most.
    pub(crate) bulk_mb_s: Option<f64>,
}

impl Server<'_> {
    /// The server's address, wherever it runs.
    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// The node of a job, or else the node on which the server started.
    pub(crate) fn node(&self) -> &'static str {
        if let Process::Job { nodes, .. } = self.process { nodes[0] } else { SOURCE }
    }

    /// The anonymous and shared memory of a job.
    pub(crate) fn memory_bytes(&self) -> Option<u64> {
        let Process::Job { testbed, nodes, .. } = self.process else { return None };
        let processes = testbed.shims(nodes[0]).into_iter().flat_map(procfs::descendants);
        Some(
            processes.flat_map(|pid| procfs::values(pid, "smaps_rollup", ["Pss_Anon", "Pss_Shmem"])).sum::<u64>() << 10,
        )
    }

    /// The prediction of a dry run for a job, if it makes one.
    pub(crate) fn predict(&self, options: &MoveOptions) -> Option<Prediction> {
        let Process::Job { testbed, name, nodes: [from, to], .. } = &self.process else { return None };
        let mut command = testbed.migd(from);
        command.args(["move", name, to, "--json", "--dry-run"]).args(&options.arguments);
        let output = testbed.finish(command, options.time_limit).ok()?;
        let check: serde_json::Value = serde_json::from_slice(&output.stdout).ok()?;
        serde_json::from_value(check["prediction"].clone()).ok()
    }

    /// Migrates the server to the other node.
    ///
    /// # Errors
    /// When the migration fails, or the stack doesn't support migration.
    pub(crate) fn migrate(&mut self) -> anyhow::Result<Migration> {
        self.migrate_with(&MoveOptions { arguments: Vec::new(), time_limit: Duration::MAX })
    }

    /// As [`Server::migrate`]. CRIU ignores the options.
    pub(crate) fn migrate_with(&mut self, options: &MoveOptions) -> anyhow::Result<Migration> {
        match &mut self.process {
            Process::Plain { .. } => bail!("a plain process can't be migrated"),
            Process::Job { testbed, name, nodes, home_routed } => {
                let mut command = testbed.migd(nodes[0]);
                command.args(["move", name, nodes[1], "--json"]).args(&options.arguments);
                command.args(home_routed.then_some("--sockets=home"));
                let began = Instant::now();
                let output = testbed.finish(command, options.time_limit).context("the migration failed")?;
                let ended = Instant::now();
                let MigrationOutcome::Moved(summary) = serde_json::from_slice(&output.stdout)? else {
                    bail!("the job has not moved: {}", String::from_utf8_lossy(&output.stdout));
                };
                nodes.reverse();
                let bulk = summary.phases.iter().max_by_key(|phase| phase.bytes);
                let phase = |phase: MovePhase| (phase.name, milliseconds(phase.duration_us));
                Ok(Migration {
                    began,
                    ended,
                    downtime_ms: milliseconds(summary.downtime_us),
                    precopy_bytes: summary.phases.iter().find(|phase| phase.name == PRECOPY).map(|phase| phase.bytes),
                    paused_bytes: Some(summary.freeze_bytes),
                    bulk_mb_s: bulk.map(|phase| phase.bytes as f64 / phase.duration_us as f64),
                    phases: summary.phases.into_iter().map(phase).collect(),
                })
            }
            Process::Criu(server) => {
                let CriuMigration { began, ended, phases } = server.migrate()?;
                Ok(Migration {
                    began,
                    ended,
                    downtime_ms: (ended - began).as_secs_f64() * 1e3,
                    phases,
                    precopy_bytes: None,
                    paused_bytes: None,
                    bulk_mb_s: None,
                })
            }
        }
    }
}

/// A process that is killed when this value is dropped.
pub(crate) struct KillOnDrop(pub(crate) Child);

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
            Process::Job { testbed, name, nodes, .. } => {
                let _ = testbed.lab.kill(nodes[0], name);
            }
            // These are killed by their own `Drop`.
            Process::Plain { .. } | Process::Criu(_) => {}
        }
    }
}
