//! Hides a ptrace stop from the thread that it interrupts.
//!
//! A stop cuts a blocking write short, and makes the kernel forget which call a sleeping thread is in. So every stop of
//! a job's thread must be followed by [`hide`] or by the same steps in a freeze, even if the stop is no longer wanted.

use std::io;
use std::time::{Duration, Instant};

use checkpoint_model::job::INIT;
use sys::proc::Task;
use sys::ptrace::{self, Repair, Stopped};

use crate::threads::partial_syscalls;
use crate::view::SandboxView;

/// How long [`await_detached`] waits for a thread in uninterruptible sleep.
const DETACH_TIMEOUT: Duration = Duration::from_secs(3);

/// Arranges for an interrupted system call to keep its timeout, and to finish a partial transfer.
pub fn hide(inside: &SandboxView, stopped: &mut Stopped) {
    if let Err(error) = continue_call(inside, stopped) {
        tracing::debug!(thread = stopped.thread().as_raw(), %error, "can't continue an interrupted system call");
    }
}

/// [`hide`] for threads that are dropped before they have stopped.
pub fn repair(inside: &SandboxView) -> Repair {
    let inside = inside.clone();
    Repair::new(move |stopped| hide(&inside, stopped))
}

/// Waits for the threads that the calling thread has dropped. Its exit would detach them without their [`repair`].
pub fn await_detached() {
    let start = Instant::now();
    while ptrace::detach_pending() && start.elapsed() < DETACH_TIMEOUT {
        ptrace::back_off(start.elapsed());
    }
}

fn continue_call(inside: &SandboxView, stopped: &mut Stopped) -> io::Result<()> {
    let thread = inside.pids.inside(stopped.thread())?;
    let filters = || Ok(inside.proc.status(Task::Process(INIT))?.seccomp_filters as usize);
    inside.timeouts.note(thread, stopped)?;
    inside.calls.note(thread, stopped, inside.clocks(), filters)?;
    if stopped.registers()?.call().is_none() {
        return Ok(());
    }
    let process = inside.process_of(thread).ok_or(io::ErrorKind::NotFound)?;
    partial_syscalls::finish_later(inside.pids.outside(process)?, stopped, &inside.control_buffers)
}
