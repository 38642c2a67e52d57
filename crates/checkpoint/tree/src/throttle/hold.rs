//! Pauses one thread with ptrace, without the program noticing.
//!
//! The thread is traced only for the pause. A system call that the stop interrupts continues as it does after a freeze.

use std::io;
use std::time::{Duration, Instant};

use checkpoint_sandbox::freeze::interruption;
use checkpoint_sandbox::threads::tracers::Share;
use checkpoint_sandbox::view::SandboxView;
use sys::Pid;
use sys::ptrace::{Progress, Seized, Stopped};

/// A pause of one thread. Dropping it resumes the thread.
#[derive(Debug)]
pub struct Hold {
    /// The host PID of the thread's process.
    pid: Pid,
    until: Instant,
    state: State,
    _share: Share,
}

#[derive(Debug)]
enum State {
    Stopping(Seized),
    Stopped(#[expect(dead_code, reason = "dropping it detaches the thread")] Box<Stopped>),
}

impl Hold {
    /// Interrupts a thread. It fails if the thread has exited or has another tracer.
    pub fn begin(inside: &SandboxView, process: u32, thread: u32, duration: Duration) -> io::Result<Hold> {
        let (pid, share) = (inside.pids.outside(process)?, inside.tracers.share());
        let seized = Seized::new(inside.pids.outside(thread)?)?.repair_on_drop(&interruption::repair(inside));
        seized.interrupt()?;
        Ok(Hold { pid, until: Instant::now() + duration, state: State::Stopping(seized), _share: share })
    }

    /// When [`Hold::poll`] is next needed; `None` while the thread has yet to stop.
    pub fn due(&self) -> Option<Instant> {
        matches!(self.state, State::Stopped(_)).then_some(self.until)
    }

    /// Advances the pause. Returns `None` once the thread runs again, or has exited.
    pub fn poll(self, inside: &SandboxView) -> Option<Hold> {
        let State::Stopping(seized) = self.state else {
            return (Instant::now() < self.until).then_some(self);
        };
        let state = match seized.poll_stop().ok()? {
            Progress::Running(mut seized) => {
                release(seized.take_children());
                State::Stopping(seized)
            }
            Progress::Stopped(mut stopped) => {
                release(stopped.take_children());
                interruption::hide(inside, &mut stopped);
                State::Stopped(Box::new(stopped))
            }
            Progress::Ended => {
                // A thread that calls execve(2) takes over the main thread's TID, and is still traced.
                release(vec![self.pid]);
                return None;
            }
        };
        Some(Hold { state, ..self })
    }
}

/// Detaches threads that the kernel has attached to this tracer.
fn release(threads: Vec<Pid>) {
    threads.into_iter().map(Seized::auto_attached).for_each(drop);
}
