//! The etcd cluster that holds a lab's cluster store. Each member runs Debian's etcd-server in its own network
//! namespace, with its data in the lab's directory.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};
use std::sync::{MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use sys::namespaces::netns::NetNamespace;

use super::Lab;
use super::layout::{ETCD_CLIENT_PORT, Layout, Member};
use super::processes::MARK;
use host::lab_paths::LabNames;

const PEER_PORT: u16 = 2380;
/// Startup timeout of the members. An election takes a second or two, more on a busy machine.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of one health check.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const POLL: Duration = Duration::from_millis(20);

/// A member that this process started.
#[derive(Debug)]
pub(super) struct Process {
    name: String,
    child: Child,
}

impl Process {
    /// Kills the process (SIGKILL) and reaps it.
    pub(super) fn kill(mut self) {
        // Both fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn start(names: &LabNames, layout: &Layout, member: &Member) -> anyhow::Result<Process> {
    let state = names.state(&member.name);
    std::fs::create_dir_all(&state).with_context(|| format!("can't create {}", state.display()))?;
    let log = state.join("etcd.log");
    let output = File::options().create(true).append(true).open(&log);
    let output = output.with_context(|| format!("can't write {}", log.display()))?;
    let url = |member: &Member, port| format!("http://{}:{port}", member.address);
    let all: Vec<_> = layout.etcd.iter().map(|other| format!("{}={}", other.name, url(other, PEER_PORT))).collect();
    let (client, peer) = (url(member, ETCD_CLIENT_PORT), url(member, PEER_PORT));
    let mut command = Command::new("etcd");
    command
        .args(["--name", &member.name, "--initial-cluster", &all.join(",")])
        .arg("--data-dir")
        .arg(state.join("data"));
    command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
    command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
    // Long intervals, so that a busy machine doesn't look like a dead leader.
    command.args(["--heartbeat-interval", "200", "--election-timeout", "2000"]);
    command.env(MARK, names.lab()).current_dir("/").process_group(0);
    command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
    let child = NetNamespace::open_named(&member.namespace).and_then(|namespace| namespace.run(|| command.spawn()));
    let child = child.with_context(|| {
        format!("can't start etcd in {}; install it with: apt-get install etcd-server", member.namespace)
    })?;
    Ok(Process { name: member.name.clone(), child })
}

/// Whether a member responds and has a leader.
fn is_healthy(member: &Member) -> bool {
    let address = SocketAddr::from((member.address, ETCD_CLIENT_PORT));
    let check = || {
        let namespace = NetNamespace::open_named(&member.namespace)?;
        let mut stream = namespace.run(|| TcpStream::connect_timeout(&address, REQUEST_TIMEOUT))?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        stream.write_all(b"GET /health HTTP/1.0\r\n\r\n")?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        Ok::<_, std::io::Error>(response.contains("\"health\":\"true\""))
    };
    check().unwrap_or(false)
}

impl Lab {
    pub(super) fn etcd_processes(&self) -> MutexGuard<'_, Vec<Process>> {
        // The lock protects a list of processes, which is valid at every moment.
        self.etcd.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts all members and waits until they are healthy.
    pub(super) fn start_etcd(&self) -> anyhow::Result<()> {
        for member in &self.layout.etcd {
            let process = start(&self.names, &self.layout, member)?;
            self.etcd_processes().push(process);
        }
        for member in &self.layout.etcd {
            self.wait_for_member(member)?;
        }
        Ok(())
    }

    fn wait_for_member(&self, member: &Member) -> anyhow::Result<()> {
        let deadline = Instant::now() + STARTUP_TIMEOUT;
        while !is_healthy(member) {
            let ended = {
                let mut processes = self.etcd_processes();
                let process = processes.iter_mut().find(|process| process.name == member.name);
                process.is_none_or(|process| !matches!(process.child.try_wait(), Ok(None)))
            };
            if ended || Instant::now() > deadline {
                let log = self.names.state(&member.name).join("etcd.log");
                bail!("the etcd member {} is not ready; see {}", member.name, log.display());
            }
            std::thread::sleep(POLL);
        }
        Ok(())
    }

    /// Kills a member of the etcd (SIGKILL) and waits until it is gone.
    ///
    /// # Errors
    /// When this value did not start the member.
    pub fn kill_etcd(&self, member: &str) -> anyhow::Result<()> {
        let process = {
            let mut processes = self.etcd_processes();
            let position = processes.iter().position(|process| process.name == member);
            processes
                .swap_remove(position.with_context(|| format!("no etcd member {member} was started by this process"))?)
        };
        process.kill();
        Ok(())
    }

    /// Restarts a member and waits until it is healthy.
    ///
    /// # Errors
    /// When the member does not become healthy.
    pub fn restart_etcd(&self, member: &str) -> anyhow::Result<()> {
        let member = self.layout.etcd.iter().find(|known| known.name == member);
        let member = member.context("the lab has no such etcd member")?;
        let process = start(&self.names, &self.layout, member)?;
        self.etcd_processes().push(process);
        self.wait_for_member(member)
    }
}
