//! A lab for one test.
//!
//! Its nodes have separate disks, unless the test asks for others. The fixture's directory, the checkout and the `migd`
//! under test are shared storage: all nodes and the test see them under the same path.

use std::io::{Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use api::{Exit, JobView, SocketPlacement, request};
use lab::{Lab, Moved, call};
use sys::namespaces::netns::NetNamespace;

use crate::processes;
use crate::wait::{Poll, eventually, wait_or_explain};

/// A redis without persistence that listens on [`REDIS_PORT`] of all its addresses.
pub const REDIS: [&str; 10] =
    ["redis-server", "--port", "6379", "--bind", "0.0.0.0", "::", "--protected-mode", "no", "--save", ""];
/// Where [`REDIS`] listens.
pub const REDIS_PORT: u16 = 6379;

/// A lab and a temporary directory, from a [`Setup`](crate::Setup). Both are removed on drop.
#[derive(Debug)]
pub struct Fixture {
    /// The lab. It is the first field, so that it is dropped before the directory.
    pub lab: Lab,
    /// A directory that the test and the jobs of all nodes share.
    pub directory: tempfile::TempDir,
}

impl Fixture {
    /// Starts a node's stopped daemon, and waits until it has joined its cluster and all nodes see each other.
    /// [`Lab::restart_daemon`] returns earlier, when the daemon still refuses most commands.
    ///
    /// # Panics
    /// When that fails, with the logs.
    pub fn rejoin(&mut self, node: &str) {
        self.lab.restart_daemon(node).unwrap_or_else(|error| panic!("{error:#}"));
        let members = &self.lab.layout().nodes;
        let sees_all = |name: &str| {
            call(&self.lab.control(name), &request::Nodes::new())
                .is_ok_and(|list| list.nodes.iter().filter(|seen| seen.alive).count() == members.len())
        };
        eventually(|| {
            let status = call(&self.lab.control(node), &request::Status::new());
            let has_joined = status.is_ok_and(|status| status.cluster.is_some());
            if has_joined && members.iter().all(|member| sees_all(&member.name)) {
                return Ok(());
            }
            Err(format!("node {node} has not rejoined its cluster\n{}", self.state_logs()))
        });
    }

    /// Runs a shell script (`sh -e`) with a node's files and network, and returns its standard output.
    ///
    /// # Panics
    /// When the script fails.
    pub fn sh(&self, node: &str, script: &str) -> String {
        let output = self.try_sh(node, script);
        let (out, errors) = (text(&output.stdout), text(&output.stderr));
        assert!(output.status.success(), "{script:?} on node {node}: {}\n{out}{errors}", output.status);
        out
    }

    /// As [`Fixture::sh`] for a script that may fail.
    ///
    /// # Panics
    /// When the node is down.
    #[must_use]
    pub fn try_sh(&self, node: &str, script: &str) -> Output {
        let mut command = Command::new("sh");
        command.args(["-ec", script]).current_dir("/");
        self.lab.inside(node, || command.output()).unwrap_or_else(|error| panic!("sh on node {node}: {error}"))
    }

    /// Waits until a directory whose volume has left a node has been renamed there, and returns its new path.
    ///
    /// # Panics
    /// When that doesn't happen.
    pub fn await_retirement(&self, node: &str, directory: &str) -> String {
        let retired = format!("{directory}.migd-stale");
        self.wait_until("the stale directory is retired", || self.file_on(node, &retired).exists());
        retired
    }

    /// The path under which the test sees a node's file, until the node reboots.
    ///
    /// # Panics
    /// When the node is down.
    #[must_use]
    pub fn file_on(&self, node: &str, path: impl AsRef<Path>) -> PathBuf {
        let root = self.lab.root_of(node).unwrap_or_else(|error| panic!("{error:#}"));
        root.join(path.as_ref().strip_prefix("/").expect("an absolute path"))
    }

    /// Simulates a power failure and a reboot of a node, as [`Lab::reboot`].
    ///
    /// # Panics
    /// When the node doesn't come back.
    pub fn reboot(&mut self, node: &str) {
        self.lab.reboot(node).unwrap_or_else(|error| panic!("{error:#}\n{}", self.state_logs()));
    }

    /// A path in the test's directory, as text.
    ///
    /// # Panics
    /// When the path is not UTF-8.
    #[must_use]
    pub fn path(&self, name: &str) -> String {
        self.directory.path().join(name).to_str().expect("a UTF-8 path").to_owned()
    }

    /// Starts a job on a node.
    ///
    /// # Panics
    /// When that fails, with the reason.
    #[must_use]
    pub fn run(&self, node: &str, name: &str, argv: &[&str]) -> JobView {
        self.lab.run(node, name, argv).unwrap_or_else(|error| panic!("{error:#}"))
    }

    /// Starts a server on node A and waits until it accepts connections from the client.
    ///
    /// # Panics
    /// On timeout, with the job's output.
    #[must_use]
    pub fn serve(&self, name: &str, argv: &[&str], port: u16) -> SocketAddr {
        let job = self.run("A", name, argv);
        let server = SocketAddr::new(IpAddr::V4(job.address), port);
        self.wait_until_it_serves(name, server);
        server
    }

    /// Starts a redis called `redis` on node A, as [`Fixture::serve`].
    ///
    /// # Panics
    /// When it does not serve in time.
    #[must_use]
    pub fn serve_redis(&self) -> SocketAddr {
        let server = self.serve("redis", &REDIS, REDIS_PORT);
        // Its IPv6 listener follows the IPv4 one, and it responds only when it has both.
        let mut stream = self.connect(server).expect("redis listens");
        stream.write_all(b"PING\r\n").and_then(|()| stream.read_exact(&mut [0; 7])).expect("redis responds");
        server
    }

    /// Waits until `server` accepts connections from the client.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_until_it_serves(&self, name: &str, server: SocketAddr) {
        let poll = Poll::start();
        while let Err(error) = self.connect(server) {
            assert!(poll.pause(), "{name} does not serve {server}: {error}\n{}", self.logs("A", name));
        }
    }

    /// Opens a TCP connection from the client's namespace.
    ///
    /// # Errors
    /// As connect(2).
    pub fn connect(&self, server: SocketAddr) -> std::io::Result<TcpStream> {
        let stream = self.client().run(|| TcpStream::connect_timeout(&server, Duration::from_secs(3)))?;
        // Far longer than any migration: a timeout means that the connection is lost.
        stream.set_read_timeout(Some(Duration::from_secs(20)))?;
        stream.set_write_timeout(Some(Duration::from_secs(20)))?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }

    /// Migrates a job with its sockets.
    ///
    /// # Panics
    /// When the migration fails, with the reason and the last lines of the logs.
    pub fn move_job(&self, name: &str, from: &str, to: &str) -> Moved {
        self.lab.move_job(name, from, to).unwrap_or_else(|error| panic!("{error:#}\n{}", self.state_logs()))
    }

    /// Migrates a job and leaves its sockets on its home node.
    ///
    /// # Panics
    /// As [`Fixture::move_job`].
    pub fn move_process(&self, name: &str, from: &str, to: &str) -> Moved {
        let moved = self.lab.move_job_with(name, from, to, SocketPlacement::Home);
        moved.unwrap_or_else(|error| panic!("{error:#}\n{}", self.state_logs()))
    }

    /// Migrates a job from A to B and back, `times` times, and calls `check` after each migration.
    ///
    /// # Panics
    /// When a migration fails or `check` panics.
    pub fn back_and_forth(&self, name: &str, times: usize, mut check: impl FnMut(&Moved)) {
        for _ in 0..times {
            check(&self.move_job(name, "A", "B"));
            check(&self.move_job(name, "B", "A"));
        }
    }

    /// The PID of a node's daemon.
    ///
    /// # Panics
    /// When it doesn't run.
    #[must_use]
    pub fn daemon(&self, node: &str) -> u32 {
        let state = self.lab.names().state(node);
        let found = processes::with_argument(|argument| argument == state.as_os_str().as_encoded_bytes());
        *found.first().unwrap_or_else(|| panic!("node {node} has no daemon"))
    }

    /// The PIDs of the processes that guard a node's volumes while its daemon is down.
    #[must_use]
    pub fn deputies(&self, node: &str) -> Vec<u32> {
        let volumes = self.lab.names().state(node).join("volumes");
        processes::with_argument(|argument| argument == volumes.as_os_str().as_encoded_bytes())
    }

    /// The PIDs of the shims on a node.
    ///
    /// # Panics
    /// When /proc can't be read.
    #[must_use]
    pub fn shims(&self, node: &str) -> Vec<u32> {
        let jobs = self.lab.names().state(node).join("jobs");
        let jobs = jobs.to_str().expect("a UTF-8 path").as_bytes().to_owned();
        processes::with_argument(|argument| argument.starts_with(&jobs))
    }

    /// Waits until a node has no shims. After a migration the kernel takes a while to free their memory.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_until_empty(&self, node: &str) {
        let poll = Poll::start();
        while !self.shims(node).is_empty() {
            assert!(poll.pause(), "a shim stays on {node}\n{}", self.state_logs());
        }
    }

    /// The client's namespace.
    ///
    /// # Panics
    /// When it is gone.
    #[must_use]
    pub fn client(&self) -> NetNamespace {
        self.lab.namespace("client1").expect("the client's namespace")
    }

    /// The client's address.
    ///
    /// # Panics
    /// When the lab has no client.
    #[must_use]
    pub fn client_address(&self) -> Ipv4Addr {
        self.lab.layout().member("client1").expect("the lab has a client").address
    }

    /// Starts a process outside migd in the client's namespace. It is killed when the returned value is dropped.
    ///
    /// # Panics
    /// When it does not start.
    #[must_use]
    pub fn start_in_client(&self, argv: &[&str]) -> Process {
        let mut command = Command::new(argv[0]);
        command.args(&argv[1..]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let child = self.client().run(|| command.spawn());
        Process(Some(child.unwrap_or_else(|error| panic!("{}: {error}", argv[0]))))
    }

    /// The `migd` command for a node.
    #[must_use]
    pub fn migd(&self, node: &str, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.arg("--socket").arg(self.lab.control(node)).args(arguments);
        command
    }

    /// Runs `migd` for a node. The command may fail.
    ///
    /// # Panics
    /// When it doesn't start.
    #[must_use]
    pub fn try_migd(&self, node: &str, arguments: &[&str]) -> Output {
        self.migd(node, arguments).output().expect("migd starts")
    }

    /// Runs `migd` for a node and returns its standard output.
    ///
    /// # Panics
    /// When it fails.
    #[must_use]
    pub fn migd_output(&self, node: &str, arguments: &[&str]) -> String {
        let output = self.try_migd(node, arguments);
        assert!(output.status.success(), "migd {arguments:?}: {}\n{}", output.status, text(&output.stderr));
        text(&output.stdout)
    }

    /// A job's output, or the error of `migd logs`.
    #[must_use]
    pub fn logs(&self, node: &str, job: &str) -> String {
        match self.migd(node, &["logs", job]).output() {
            Ok(Output { stdout, stderr, .. }) => text(&stdout) + &text(&stderr),
            Err(error) => error.to_string(),
        }
    }

    /// A job as node A lists it.
    ///
    /// # Panics
    /// When it isn't listed.
    #[must_use]
    pub fn job(&self, name: &str) -> JobView {
        let jobs = self.lab.jobs("A").unwrap_or_else(|error| panic!("{error:#}"));
        jobs.into_iter().find(|job| job.name == name).unwrap_or_else(|| panic!("{name} is not listed"))
    }

    /// As [`wait_until`](crate::wait::wait_until), with the logs in its message.
    #[track_caller]
    pub fn wait_until(&self, what: &str, holds: impl FnMut() -> bool) {
        wait_or_explain(|| format!("timed out waiting until {what}\n{}", self.state_logs()), holds);
    }

    /// Waits until a job has written something that contains `words`.
    ///
    /// # Panics
    /// When it does not in time.
    pub fn wait_for_log(&self, node: &str, job: &str, words: &str) {
        let poll = Poll::start();
        loop {
            let logs = self.logs(node, job);
            if logs.contains(words) {
                return;
            }
            assert!(poll.pause(), "{job} did not write {words:?}: {logs}\n{}", self.state_logs());
        }
    }

    /// Waits until a job has exited on any node, and returns its exit status.
    ///
    /// # Panics
    /// When it does not in time.
    #[must_use]
    pub fn wait_for_end(&self, name: &str) -> Exit {
        let poll = Poll::start();
        loop {
            let job = self.job(name);
            if let Some(exit) = job.exit {
                return exit;
            }
            assert!(poll.pause(), "{name} does not end: {job:?}\n{}", self.state_logs());
        }
    }

    /// The last lines of the daemon and shim logs of nodes A and B, for the message of a failed test.
    #[must_use]
    pub fn state_logs(&self) -> String {
        let mut all = String::new();
        for node in ["A", "B"] {
            let root = self.lab.names().state(node);
            let mut files = vec![root.join("daemon.log")];
            let jobs = std::fs::read_dir(root.join("jobs")).into_iter().flatten().flatten();
            files.extend(jobs.map(|job| job.path().join("shim.log")));
            for file in files {
                let content = std::fs::read_to_string(&file).unwrap_or_default();
                let lines: Vec<_> = content.lines().collect();
                let end = lines[lines.len().saturating_sub(15)..].join("\n  ");
                all += &format!("--- {}\n  {end}\n", file.display());
            }
        }
        all
    }
}

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct Process(Option<Child>);

impl From<Child> for Process {
    fn from(child: Child) -> Process {
        Process(Some(child))
    }
}

impl Process {
    /// Waits until it exits and returns its output.
    ///
    /// # Panics
    /// When its output can't be read.
    #[must_use]
    pub fn output(mut self) -> Output {
        let child = self.0.take().expect("it is taken only here");
        child.wait_with_output().expect("its output")
    }

    /// Its PID.
    ///
    /// # Panics
    /// Never: only `output`, which consumes `self`, takes the child.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.0.as_ref().expect("it is taken only by `output`").id()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(mut child) = self.0.take() {
            // Both fail only if it has already exited.
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

/// The `migd` that is tested.
///
/// # Panics
/// When there is none.
#[must_use]
pub fn binary() -> PathBuf {
    let named = std::env::var_os("MIGD_BINARY").map(PathBuf::from);
    let path = named.unwrap_or_else(|| profile_directory().join("migd"));
    assert!(path.is_file(), "{} is not there; build it (make quick) or name it in MIGD_BINARY", path.display());
    path
}

/// The directory of the Cargo profile that has built the test, such as target/debug.
pub(crate) fn profile_directory() -> PathBuf {
    let test = std::env::current_exe().expect("the path of the test");
    test.ancestors().find(|directory| directory.join("build").is_dir()).expect("Cargo has built the test").to_owned()
}

/// Bytes as text, for messages.
#[must_use]
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
