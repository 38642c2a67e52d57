//! The lab as its operators and clients see it. They use it while a failure has the fixture.

use std::fs::File;
use std::process::{Child, Command, Output, Stdio};
use std::time::Instant;

use api::LifecycleRequest;
use host::lab_paths::LabNames;
use serde_json::Value;
use sys::namespaces::netns::NetNamespace;
use tests::Fixture;
use tests::fixture::{binary, text};

pub const NODES: [&str; 3] = ["A", "B", "C"];
/// A command that takes longer hangs.
const COMMAND_TIMEOUT: &str = "180s";
/// How many lines of each daemon's log a failed test prints.
const LOG_LINES: usize = 40;
const EVENTS: &str = "events --since 24h --filter event=failover --filter event=stale_start";

pub struct Cluster {
    pub names: LabNames,
    pub client: NetNamespace,
    pub replicas: usize,
    pub backup: String,
    /// The file with the output of [`Cluster::follow_events`].
    followed: String,
    began: Instant,
}

impl Cluster {
    pub fn of(fixture: &Fixture, replicas: usize) -> Cluster {
        let (names, backup) = (fixture.lab.names().clone(), fixture.path("backup"));
        Cluster {
            names,
            client: fixture.client(),
            replicas,
            backup,
            followed: fixture.path("events"),
            began: Instant::now(),
        }
    }

    pub fn log(&self, line: &str) {
        println!("{:7.2} {line}", self.began.elapsed().as_secs_f64());
    }

    /// Runs a command line without quotes, and logs it.
    pub fn migd(&self, node: &str, line: &str) -> Result<(), String> {
        self.logged(node, line, || self.query(node, line).map(drop))
    }

    /// Sends a request that only orchestrators send, and logs it.
    pub fn request(&self, node: &str, job: &str, request: LifecycleRequest) -> Result<(), String> {
        let (line, socket) = (format!("{job}: {request:?}"), self.names.state(node).join("control.sock"));
        let request = api::request::Lifecycle::new(job.to_owned(), request);
        self.logged(node, &line, || lab::call(&socket, &request).map(drop).map_err(|error| format!("{error:#}")))
    }

    /// As [`Cluster::request`], about something that no job uses.
    pub fn request_idle(&self, node: &str, request: api::IdleRequest) -> Result<(), String> {
        let (line, socket) = (format!("{request:?}"), self.names.state(node).join("control.sock"));
        let request = api::request::Idle::new(request);
        self.logged(node, &line, || lab::call(&socket, &request).map(drop).map_err(|error| format!("{error:#}")))
    }

    pub fn logged(&self, node: &str, line: &str, command: impl FnOnce() -> Result<(), String>) -> Result<(), String> {
        let (began, result) = (Instant::now(), command());
        let outcome = result.as_ref().err().map_or("ok", String::as_str);
        self.log(&format!("{node}: {line} ({:.1?}): {outcome}", began.elapsed()));
        result
    }

    /// Returns a command's result, or its error as JSON text.
    pub fn query(&self, node: &str, line: &str) -> Result<Value, String> {
        self.output(node, line).map(|output| serde_json::from_str(&output).unwrap_or_default())
    }

    /// Keeps the events that node A is about to lose with its power.
    pub fn follow_events(&self, fixture: &Fixture) -> Child {
        let mut command = fixture.migd("A", &["--json"]);
        command.args(EVENTS.split(' ')).arg("-f").stdout(File::create(&self.followed).expect("the test's directory"));
        command.stderr(Stdio::null()).spawn().expect("migd starts")
    }

    /// The events of jobs, some of them twice.
    pub fn events(&self) -> Result<Vec<api::Event>, String> {
        let lines = std::fs::read_to_string(&self.followed).unwrap_or_default() + &self.output("A", EVENTS)?;
        Ok(lines.lines().map(|line| serde_json::from_str(line).expect("an event")).collect())
    }

    /// Returns all that a command prints, whether or not it succeeds.
    pub fn said(&self, node: &str, line: &str) -> String {
        self.execute(node, line).1
    }

    fn output(&self, node: &str, line: &str) -> Result<String, String> {
        let (output, said) = self.execute(node, line);
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(said) }
    }

    /// A command line that is killed if it hangs.
    pub fn command(&self, node: &str, line: &str) -> Command {
        let mut command = Command::new("timeout");
        command.args(["--signal=KILL", COMMAND_TIMEOUT]).arg(binary());
        command.arg("--socket").arg(self.names.state(node).join("control.sock")).args(line.split_whitespace());
        command.current_dir("/").stdin(Stdio::null());
        command
    }

    fn execute(&self, node: &str, line: &str) -> (Output, String) {
        let output = self.command(node, &format!("--json {line}")).output().expect("migd starts");
        let said = Vec::from_iter((text(&output.stdout) + &text(&output.stderr)).split_whitespace()).join(" ");
        assert!(output.status.code().is_some() && !said.contains("panicked"), "`{line}` hangs or crashes: {said}");
        (output, said)
    }

    /// Runs a shell script with a node's files.
    pub fn sh(&self, node: &str, script: &str) -> Result<(), String> {
        let mut command = Command::new(binary());
        command.args(["lab", "exec", "--lab", self.names.lab(), node, "--", "sh", "-ec", script]);
        let output = command.output().expect("migd starts");
        output.status.success().then_some(()).ok_or_else(|| text(&output.stderr))
    }

    pub fn list(&self, node: &str, line: &str) -> Result<Vec<Value>, String> {
        self.query(node, line).map(|list| list.as_array().expect("a list").clone())
    }

    /// Gives a node the files that the jobs mount read-only, unless it is down.
    pub fn create_origins(&self, node: &str) {
        let _ = self.sh(node, "mkdir -p /srv/origin; cd /srv/origin; [ -e file ] || touch file; sync -f .");
    }

    pub fn back_up(&self) -> Result<(), String> {
        self.migd("A", &format!("cluster backup {}", self.backup))
    }

    /// Checks that all nodes see each other, and that the store has its replicas.
    pub fn check_whole(&self) -> Result<(), String> {
        NODES.iter().try_for_each(|node| {
            let nodes = self.list(node, "nodes")?;
            let count = |flag| nodes.iter().filter(|node| node[flag] == true).count();
            let is_whole = count("alive") == NODES.len() && count("directory") == self.replicas;
            is_whole.then_some(()).ok_or_else(|| format!("node {node} sees {}", Value::from(nodes)))
        })
    }

    pub fn daemon_log(&self, node: &str) -> String {
        text(&std::fs::read(self.names.state(node).join("daemon.log")).unwrap_or_default())
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in NODES.iter().filter(|_| std::thread::panicking()) {
            let log = self.daemon_log(node);
            let lines = Vec::from_iter(log.lines());
            println!("--- node {node}\n{}", lines[lines.len().saturating_sub(LOG_LINES)..].join("\n"));
        }
    }
}
