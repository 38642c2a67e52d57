//! Starts each kind of server with its load, and speaks its protocol.

mod echo;
mod mariadb;
mod nginx;
mod paced_redis;
mod postgresql;
mod redis;
mod volume;

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use super::workload::Application;
use crate::stack::Stack;
use crate::stream::Direction;
use crate::testbed::{KillOnDrop, Server, Testbed};

/// Sends one request on an open connection, and checks the response.
pub(super) type Request = Box<dyn FnMut() -> io::Result<()> + Send>;

/// A server under load, as its clients see it.
pub(super) trait Service {
    /// Opens the connection on which the client stall is measured.
    fn connect(&self) -> anyhow::Result<Request>;

    /// The units of work that the server has done so far; `None` if it only responds to the measuring client.
    fn work_done(&mut self) -> anyhow::Result<Option<u64>>;

    /// Establishes the conditions for a migration from this node.
    fn prepare(&mut self, _node: &str) -> anyhow::Result<()> {
        Ok(())
    }

    /// Checks the server's data on its new node, and that no connection broke.
    fn verify(&mut self, node: &str) -> anyhow::Result<()>;
}

/// Starts a server and its load, and returns when both have reached their steady state.
pub(super) fn start<'testbed>(
    testbed: &'testbed Testbed,
    stack: Stack,
    name: &str,
    application: Application,
) -> anyhow::Result<(Server<'testbed>, Box<dyn Service + 'testbed>)> {
    match application {
        Application::Synthetic(point) => echo::synthetic(testbed, stack, name, point),
        Application::Jvm { heap_mb } => echo::jvm(testbed, name, heap_mb),
        Application::Redis { data_mb } => redis::start(testbed, name, data_mb),
        Application::Mariadb { pool_mb } => mariadb::start(testbed, name, pool_mb),
        Application::Postgresql { buffers_mb, volume_mb } => postgresql::start(testbed, name, buffers_mb, volume_mb),
        Application::Volume { volume_mb } => volume::start(testbed, name, volume_mb),
        Application::PacedRedis { data_mb } => paced_redis::start(testbed, name, data_mb),
        Application::Downloads { clients } => nginx::start(testbed, name, Direction::Send, clients),
        Application::Uploads { clients } => nginx::start(testbed, name, Direction::Receive, clients),
    }
}

/// A load generator that runs in the client's namespace until it is dropped.
struct Load {
    process: KillOnDrop,
    log: PathBuf,
}

impl Load {
    fn start(testbed: &Testbed, command: &mut Command) -> anyhow::Result<Load> {
        let log = testbed.files().join("load.log");
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(&log)?);
        let child = testbed.client()?.run(|| command.spawn());
        Ok(Load { process: KillOnDrop(child.with_context(|| format!("can't start {command:?}"))?), log })
    }

    /// Fails if the generator has exited or reported an error.
    fn check(&mut self) -> anyhow::Result<()> {
        let log = std::fs::read_to_string(&self.log)?;
        let failed = self.process.0.try_wait()?.is_some() || log.to_lowercase().contains("error");
        ensure!(!failed, "the load generator failed: {}", log.trim());
        Ok(())
    }
}

/// Incompressible data, the same for the same seed.
fn random_bytes(seed: u64, count: usize) -> Vec<u8> {
    let mut bytes = vec![0; count];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes
}

/// Runs a command to its end.
fn run(command: &mut Command) -> io::Result<()> {
    let output = command.stdin(Stdio::null()).output()?;
    if output.status.success() {
        return Ok(());
    }
    // sysbench prints its errors to standard output.
    let said = if output.stderr.is_empty() { &output.stdout } else { &output.stderr };
    Err(io::Error::other(format!("{command:?} failed: {}", String::from_utf8_lossy(said).trim())))
}
