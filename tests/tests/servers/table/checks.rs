//! The final checks of rows. Those with a ledger compare it with the job's files, regardless of the server's memory.

use std::process::Stdio;

use anyhow::{Result, ensure};
use api::Exit;
use tests::Fixture;
use tests::cli::expect;
use tests::fixture::Process;
use tests::wait::wait_until;

use super::clients::{Postgres, Redis, connect};
use super::ledger::Ledger;
use crate::job::Job;

pub fn exits_on_sigterm(fixture: &Fixture, job: &Job, _: &mut Ledger) -> Result<()> {
    exits_on(fixture, job, "TERM", 0)
}

/// A signal reaches the remaining processes, and the job has the shell's exit status.
pub fn outlives_its_shell(fixture: &Fixture, job: &Job, _: &mut Ledger) -> Result<()> {
    let inspect = || fixture.migd_output("A", &["inspect", job.name]);
    wait_until("the shell exits", || inspect().contains("the main process has exited"));
    exits_on(fixture, job, "KILL", 7)
}

/// Sends the signal through the node that the job has left.
fn exits_on(fixture: &Fixture, job: &Job, signal: &str, status: u8) -> Result<()> {
    expect(fixture, "B", &["kill", "-s", signal, job.name], 0);
    let exit = fixture.wait_for_end(job.name);
    ensure!(exit == Exit::Code(status), "{exit:?} after SIG{signal}");
    Ok(())
}

pub fn has_a_line_per_write(log: &str, ledger: &Ledger) -> Result<()> {
    let lines = u64::try_from(log.lines().count())?;
    ensure!(lines == ledger.writes, "the log has {lines} lines after {} writes", ledger.writes);
    ensure!(!log.contains('\0'), "the log has a hole");
    Ok(())
}

/// Lets a second redis in the job load the first one's files.
pub fn append_only_file_loads(fixture: &Fixture, job: &Job, ledger: &mut Ledger) -> Result<()> {
    // This also cancels a rewrite, which would replace the files.
    job.exec(fixture, &["redis-cli", "config", "set", "appendonly", "no"]);
    let second =
        ["exec", job.name, "--", "redis-server", "--port", "6380", "--protected-mode", "no", "--appendonly", "yes"];
    let _second = Process::from(fixture.migd("A", &second).stdin(Stdio::null()).stdout(Stdio::null()).spawn()?);
    ledger.check(&mut *connect(fixture, (job.address.ip(), 6380).into(), Redis::open).0)
}

/// Kills a backend, after which PostgreSQL discards its shared memory and recovers from the volume.
pub fn recovers_from_a_crash(fixture: &Fixture, job: &Job, ledger: &mut Ledger) -> Result<()> {
    let crash = "copy (select) to program 'kill -KILL $PPID'";
    let output = fixture.migd("A", &["exec", job.name, "--", "psql", "-U", "postgres", "-c", crash]).output()?;
    ensure!(!output.status.success(), "the backend has survived");
    fixture.wait_for_log("A", job.name, "automatic recovery in progress");
    ledger.check(&mut *connect(fixture, job.address, Postgres::open).0)
}
