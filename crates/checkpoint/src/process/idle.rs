//! Queries idle processes before the pause.
//!
//! A single-threaded process that waits in a system call runs its injected query during pre-copy, and is sent back
//! into a [marked](sys::ptrace::Stopped::wait_marked) call. If the freeze finds it in that call, it hasn't executed an
//! instruction since, and the pause injects nothing into it.
//!
//! Of the queried state, only timers and the timer slack can change without the process. So processes with timers are
//! skipped, and the slack is compared. Everything that /proc and ptrace show is read in the pause, as for any process.

use std::collections::BTreeMap;
use std::io;
use std::time::{Duration, Instant};

use sys::inject::Region;
use sys::proc::{Proc, Task};
use sys::ptrace::{Cause, back_off, restart};

use super::dump::EarlyQuery;
use super::freeze::{self, Frozen};
use crate::memory::{REGION_AT, TrackedProcess};
use crate::sandbox::SandboxView;

/// With fewer idle processes, the pause gains too little for another stop of each.
const PROCESSES_MIN: usize = 8;
/// How long a tracer may take to exit. It only needs a CPU for that.
const EXIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The early queries, by PID.
#[derive(Debug, Default)]
pub(crate) struct IdleProcesses(BTreeMap<u32, EarlyQuery>);

impl IdleProcesses {
    /// Queries those of a running job's processes that are idle. After an error, a process is left to the pause.
    pub fn query(inside: &SandboxView, processes: &[TrackedProcess]) -> IdleProcesses {
        let sleeps = |process: &u32| {
            inside.proc.stat(Task::Process(*process)).is_ok_and(|it| (it.state, it.threads) == (b'S', 1))
        };
        let sleeping = Vec::from_iter(processes.iter().map(|next| next.process).filter(sleeps));
        if sleeping.len() < PROCESSES_MIN {
            return IdleProcesses::default();
        }
        let query = |process| {
            let query = in_temporary_tracer(|| query_and_mark(inside, process));
            Some((process, query.inspect_err(|error| tracing::debug!(process, %error, "can't query it early")).ok()??))
        };
        IdleProcesses(sleeping.into_iter().filter(sleeps).filter_map(query).collect())
    }

    /// Returns a frozen process's early query if that is still valid.
    pub fn take(&mut self, proc: &Proc, frozen: &mut Frozen) -> Option<EarlyQuery> {
        let early = self.0.remove(&frozen.process)?;
        if frozen.threads.len() > 1 || !frozen.leader().ok()?.is_in_marked_call().ok()? {
            return None;
        }
        let slack = proc.read_text(Task::Process(frozen.process), "timerslack_ns").ok()?;
        (slack.trim().parse() == Ok(early.timer_slack_ns)).then_some(early)
    }
}

/// Runs `work` in a new thread, and waits until the exit of that thread has detached its tracees.
fn in_temporary_tracer<T: Send>(work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
    let (task, result) = sys::helper_thread::run("idle", || Ok((std::fs::canonicalize("/proc/thread-self")?, work())))?;
    // A join returns earlier.
    let start = Instant::now();
    while task.exists() && start.elapsed() < EXIT_TIMEOUT {
        back_off(start.elapsed());
    }
    result
}

fn query_and_mark(inside: &SandboxView, process: u32) -> io::Result<Option<EarlyQuery>> {
    let mut stopped = freeze::stop(inside, Some(process)).map_err(io::Error::other)?;
    let [frozen] = stopped.as_mut_slice() else { return Ok(None) };
    let Some(mut thread) = frozen.threads.remove(&process) else { return Ok(None) };
    let registers = thread.registers()?;
    let waits = registers.call().is_some()
        && [restart::SYSTEM, restart::NO_HANDLER, restart::BLOCK].contains(&registers.result());
    let is_plain = inside.proc.thread_count(process)? == 1 && inside.proc.timers(process)?.is_empty();
    if !waits || !is_plain || thread.cause() != Cause::Interrupted {
        return Ok(None);
    }
    let region = Region::install(&mut thread, REGION_AT, true)?;
    let (query, status) = (EarlyQuery::run(&mut thread, region), inside.proc.status(Task::Process(process)));
    region.remove(&mut thread)?;
    // Only a region's flags reveal `MCL_FUTURE`.
    let (Some(query), 0) = (query?, status?.locked) else { return Ok(None) };
    thread.wait_marked().map(|()| Some(query))
}
