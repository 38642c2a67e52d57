//! Starts the daemons of a lab's nodes and waits for them.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::DirBuilderExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use sys::namespaces::netns::NetNamespace;

use super::boot::Booted;
use super::layout::{Layout, Member};
use super::resources::Allotment;
use super::{Lab, call, cgroups, network, processes};
use api::request;
use host::lab_paths::LabNames;

/// The environment variable with which tests set the default TCP engine of all nodes.
const TCP_VARIABLE: &str = "MIGD_TEST_TCP";
/// Startup timeout of a daemon. It normally needs tens of milliseconds.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL: Duration = Duration::from_millis(10);
/// Number of log lines included in an error.
const LOG_LINES: usize = 20;
/// The file in the lab's directory whose presence makes the daemons serve metrics.
const METRICS_FILE: &str = "metrics";

impl Lab {
    /// Restarts the daemons so that each serves Prometheus metrics at its node's address, on the default port.
    ///
    /// # Errors
    /// When this value did not start the daemons, or one doesn't start again.
    pub fn serve_metrics(&mut self) -> anyhow::Result<()> {
        std::fs::write(self.names.root().join(METRICS_FILE), "")?;
        for node in self.layout.nodes.clone() {
            self.kill_daemon(&node.name)?;
            self.restart_daemon(&node.name)?;
        }
        wait_until_all_known(self)
    }
}

/// A daemon that this process started.
#[derive(Debug)]
pub(super) struct Daemon {
    pub(super) node: String,
    child: Child,
    log: PathBuf,
}

impl Daemon {
    /// Starts the daemon of the node with this index. The first node creates the cluster, and the others join it.
    ///
    /// `binary` may be an earlier release, so it gets only options that release 0.4 knows.
    pub(super) fn start(
        binary: &Path,
        names: &LabNames,
        layout: &Layout,
        index: usize,
        booted: Option<&Booted>,
        entry_hook: Option<String>,
        is_open: bool,
    ) -> anyhow::Result<Daemon> {
        let member = &layout.nodes[index];
        let state = names.state(&member.name);
        let made = std::fs::DirBuilder::new().recursive(true).mode(0o700).create(&state);
        made.with_context(|| format!("can't create {}", state.display()))?;
        let log = state.join("daemon.log");
        let output = File::options().create(true).append(true).open(&log);
        let output = output.with_context(|| format!("can't write {}", log.display()))?;
        let allotment = Allotment::load(names);
        let groups = [cgroups::create(names, &member.name), cgroups::limit_memory(names, &member.name, &allotment)?];
        // The daemon inspects its cgroups at startup, so a shell joins each of them before exec.
        let mut words: Vec<OsString> = Vec::new();
        for group in groups.into_iter().flatten() {
            words.extend(["sh".into(), "-c".into(), "echo 0 > \"$0\" && exec \"$@\"".into(), group.into()]);
        }
        words.push(binary.into());
        let mut command = Command::new(&words[0]);
        command.args(&words[1..]);
        command.arg("daemon").arg("--name").arg(&member.name).arg("--state").arg(&state);
        command.arg("--listen").arg(Layout::peer(member).to_string()).arg("--uplink").arg("eth0");
        match layout.nodes.first() {
            Some(first) if index > 0 => command.arg("--join").arg(Layout::peer(first).to_string()),
            _ => command
                .arg("--create")
                .arg("--prefix")
                .arg(&layout.prefix)
                .arg("--prefix")
                .arg(layout.prefix6.to_string()),
        };
        // Benchmarks and tests also start the previous release, which would reject the option --open.
        command.envs(is_open.then_some(("MIGD_OPEN_CLUSTER", "true")));
        if let Some(url) = layout.store_url() {
            command.arg("--store").arg(url);
        }
        command.args(entry_hook.map(|hook| format!("--entry-hook={hook}")));
        command.args(std::env::var(TCP_VARIABLE).ok().map(|engine| format!("--tcp={engine}")));
        if names.root().join(METRICS_FILE).exists() {
            command.arg(format!("--metrics-listen={}", member.address));
        }
        processes::mark(&mut command, names, &member.name);
        command.env_remove("MIGD_SOCKET").current_dir("/").process_group(0);
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let spawn = || {
            allotment.enter_cpus(index)?;
            booted.map_or(Ok(()), Booted::enter).and_then(|()| command.spawn())
        };
        let child = NetNamespace::open_named(&member.namespace)
            .and_then(|namespace| namespace.run(spawn))
            .with_context(|| format!("can't start {} in {}", binary.display(), member.namespace))?;
        Ok(Daemon { node: member.name.clone(), child, log })
    }

    pub(super) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Kills the process (SIGKILL) and reaps it.
    pub(super) fn kill(mut self) {
        // Both fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// An error with the end of the daemon's log.
    fn failure(&self, what: &str) -> anyhow::Error {
        let log = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<_> = log.lines().collect();
        let end = lines[lines.len().saturating_sub(LOG_LINES)..].join("\n  ");
        anyhow::anyhow!("the daemon of node {} {what}; the end of {}:\n  {end}", self.node, self.log.display())
    }
}

/// Waits until a daemon serves its control socket.
pub(super) fn wait_until_ready(daemon: &mut Daemon, names: &LabNames) -> anyhow::Result<()> {
    let control = names.state(&daemon.node).join("control.sock");
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        if let Ok(status) = call(&control, &request::Status::new())
            && status.pid == daemon.pid()
        {
            return Ok(());
        }
        if let Some(status) = daemon.child.try_wait()? {
            return Err(daemon.failure(&format!("exited ({status})")));
        }
        if Instant::now() > deadline {
            return Err(daemon.failure(&format!("did not respond within {} s", STARTUP_TIMEOUT.as_secs())));
        }
        std::thread::sleep(POLL);
    }
}

/// Waits until a daemon lists its own node, which it does once it has joined.
pub(super) fn wait_until_joined(lab: &Lab, node: &str) -> anyhow::Result<()> {
    wait_until_it_sees(lab, node, &[node])
}

/// Waits until every daemon lists every node as alive.
pub(super) fn wait_until_all_known(lab: &Lab) -> anyhow::Result<()> {
    let all: Vec<_> = lab.layout.nodes.iter().map(|node| node.name.as_str()).collect();
    all.iter().try_for_each(|node| wait_until_it_sees(lab, node, &all))
}

/// Waits until a node and the others list each other as alive. If another node is down or cut off, the cluster may be
/// unable to work, and there is nothing to wait for.
pub(super) fn wait_until_known(lab: &Lab, node: &str) -> anyhow::Result<()> {
    let mut others = lab.layout.nodes.iter().filter(|other| other.name != node);
    let is_up = |other: &Member| {
        network::is_connected(other) && call(&lab.control(&other.name), &request::Status::new()).is_ok()
    };
    if others.all(is_up) { wait_until_all_known(lab) } else { Ok(()) }
}

fn wait_until_it_sees(lab: &Lab, node: &str, others: &[&str]) -> anyhow::Result<()> {
    let deadline = Instant::now() + STARTUP_TIMEOUT;
    loop {
        let list = call(&lab.control(node), &request::Nodes::new());
        let is_up = |name: &str| list.iter().flat_map(|list| &list.nodes).any(|seen| seen.name == name && seen.alive);
        let missing: Vec<_> = others.iter().copied().filter(|name| !is_up(name)).collect();
        if missing.is_empty() {
            return Ok(());
        }
        if Instant::now() > deadline {
            let reasons = list.map_or_else(|error| vec![format!("{error:#}")], |list| list.warnings);
            let (missing, seconds) = (missing.join(", "), STARTUP_TIMEOUT.as_secs());
            let failure = format!("node {node} did not list {missing} as up within {seconds} s");
            bail!([vec![failure], reasons].concat().join("; "));
        }
        std::thread::sleep(POLL);
    }
}
