//! Pauses a job without dumping it.

use std::io;
use std::time::{Duration, Instant};

use checkpoint_model::error::{Error, Result};
use sys::ptrace::Seized;

use super::Sandbox;
use crate::freeze::exec_guard::ExecGuard;
use crate::freeze::{self, interruption};
use crate::view::SandboxView;

/// How long a [`Pauser`] waits for a migration's own stops to end.
const TRACERS_TIMEOUT: Duration = Duration::from_secs(1);

/// Pauses a job from any thread, also while a `Source` copies its memory.
#[derive(Debug)]
pub struct Pauser(SandboxView);

impl Sandbox {
    /// Runs `during` while all threads of the job are stopped. Their interrupted system calls then continue.
    ///
    /// # Errors
    /// If a thread has another tracer, or stays in uninterruptible sleep for three seconds.
    pub fn paused<T>(&self, during: impl FnOnce() -> T) -> Result<T> {
        pause(self.inside(), during)
    }

    /// A handle for pauses from other threads.
    pub fn pauser(&self) -> Pauser {
        Pauser(self.inside().clone())
    }

    /// Ends the system calls whose timeouts are over, but have been restarted by pauses. Returns when to call it again.
    pub fn expire_timeouts(&self) -> Option<Instant> {
        let inside = self.inside();
        let (due, next) = inside.timeouts.take_due();
        if !due.is_empty() {
            let (_guard, repair) = (ExecGuard::start(inside), interruption::repair(inside));
            // A thread that can't be traced has exited, or has a debugger.
            let seized = due.into_iter().filter_map(|thread| Seized::new(inside.pids.outside(thread).ok()?).ok());
            seized.for_each(|thread| drop(thread.repair_on_drop(&repair)));
        }
        next
    }
}

impl Pauser {
    /// As [`Sandbox::paused`].
    ///
    /// # Errors
    /// Also if a migration keeps threads stopped for a second.
    pub fn paused<T>(&self, during: impl FnOnce() -> T) -> Result<T> {
        let busy = || {
            Error::system("waiting for the migration to resume its threads", io::Error::from(io::ErrorKind::TimedOut))
        };
        let _exclusive = self.0.tracers.exclude_others(TRACERS_TIMEOUT).ok_or_else(busy)?;
        let result = pause(&self.0, during);
        interruption::await_detached();
        result
    }
}

fn pause<T>(inside: &SandboxView, during: impl FnOnce() -> T) -> Result<T> {
    let mut stopped = freeze::stop(inside, None)?;
    let result = during();
    inside.timeouts.mark(stopped.iter_mut().flat_map(|process| {
        let pid = process.pid;
        process.threads.iter_mut().map(move |(number, thread)| (pid, *number, thread))
    }));
    Ok(result)
}
