//! Starts each kind of server with its load, and speaks its protocol.

mod echo;
mod mariadb;
mod postgresql;
mod redis;

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use super::workload::Application;
use crate::bench::stack::Stack;
use crate::bench::testbed::{KillOnDrop, Server, Testbed};

/// Sends one request on an open connection, and checks the response.
pub(super) type Request = Box<dyn FnMut() -> io::Result<()> + Send>;

/// A server under load, as its clients see it.
pub(super) trait Service {
    /// Opens the connection on which the client stall is measured.
    fn connect(&self) -> anyhow::Result<Request>;

    /// The units of work that the server has done so far; `None` if it only responds to the measuring client.
    fn work_done(&mut self) -> anyhow::Result<Option<u64>>;

    /// Checks the server's data, and that no connection broke.
    fn verify(&mut self) -> anyhow::Result<()>;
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
