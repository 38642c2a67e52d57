//! A traced thread that is running.

use std::cell::RefCell;
use std::io;
use std::time::{Duration, Instant};

use super::{Cause, FOLLOW, PTRACE_EVENT_STOP, Report, Stopped, event_message, request, resume, wait};
use crate::Pid;

/// What [`Seized::poll_stop`] found.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "it is taken apart where it is returned")]
pub enum Progress {
    /// The thread is still running.
    Running(Seized),
    /// The thread is stopped.
    Stopped(Stopped),
    /// The thread has ended.
    Ended,
}

/// How long after seizing a thread a drop still waits for it to stop. Only threads that ignore signals take longer.
const STOPPING: Duration = Duration::from_millis(50);

thread_local! {
    /// Tracees of this thread that were dropped and haven't stopped yet.
    static LATE: RefCell<Vec<Pid>> = const { RefCell::new(Vec::new()) };
}

/// Detaches the threads that hadn't stopped when they were dropped, and have stopped since. Returns whether there are
/// others, for which this must be called again. Until then such a thread stops as soon as it leaves the kernel, and its
/// end stays unreported.
pub fn detach_pending() -> bool {
    for thread in LATE.take() {
        // Dropping the stopped thread detaches it.
        if let Ok(Progress::Running(seized)) = Seized::auto_attached(thread).poll_stop() {
            seized.leave();
        }
    }
    LATE.with_borrow(|late| !late.is_empty())
}

/// A thread that is traced and running.
#[derive(Debug)]
pub struct Seized {
    thread: Pid,
    children: Vec<Pid>,
    ended: bool,
    since: Instant,
}

impl Seized {
    /// Starts to trace a running thread without stopping it. `ESRCH`: the thread has ended. `EPERM`: it is ending, or
    /// is traced already.
    pub fn new(thread: Pid) -> io::Result<Seized> {
        let late = LATE.with_borrow(|late| late.iter().position(|other| *other == thread));
        match late {
            // The thread is still traced.
            Some(index) => drop(LATE.with_borrow_mut(|late| late.swap_remove(index))),
            None => drop(request(libc::PTRACE_SEIZE, thread, 0, FOLLOW as usize)?),
        }
        Ok(Seized::auto_attached(thread))
    }

    /// A thread or process that a tracee has made. It is traced from the start and stops by itself.
    pub fn auto_attached(thread: Pid) -> Seized {
        Seized { thread, children: Vec::new(), ended: false, since: Instant::now() }
    }

    /// The thread.
    pub fn thread(&self) -> Pid {
        self.thread
    }

    /// Threads and processes that this thread has made since the last call. They are traced as well: pass them to
    /// [`Seized::auto_attached`].
    pub fn take_children(&mut self) -> Vec<Pid> {
        std::mem::take(&mut self.children)
    }

    /// Asks the thread to stop.
    pub fn interrupt(&self) -> io::Result<()> {
        match request(libc::PTRACE_INTERRUPT, self.thread, 0, 0) {
            // The thread has ended, which waiting for it will report.
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Checks whether the thread has stopped. Signals and events that come first take their course.
    pub fn poll_stop(mut self) -> io::Result<Progress> {
        loop {
            match wait(self.thread, libc::WNOHANG)? {
                None => return Ok(Progress::Running(self)),
                Some(Report::Ended) => {
                    self.ended = true;
                    return Ok(Progress::Ended);
                }
                Some(Report::Stopped { signal, event: PTRACE_EVENT_STOP }) => {
                    let cause = match signal {
                        libc::SIGSTOP | libc::SIGTSTP | libc::SIGTTIN | libc::SIGTTOU => Cause::Group(signal),
                        _ => Cause::Interrupted,
                    };
                    let children = self.take_children();
                    // From here on the `Stopped` detaches the thread.
                    self.ended = true;
                    return Ok(Progress::Stopped(Stopped::new(self.thread, cause, children)));
                }
                Some(Report::Stopped { signal, event }) => {
                    // Any stop clears a pending interrupt, so ask again before the thread continues.
                    let signal = if event == 0 { signal } else { 0 };
                    if matches!(event, libc::PTRACE_EVENT_FORK | libc::PTRACE_EVENT_VFORK | libc::PTRACE_EVENT_CLONE) {
                        self.children.push(event_message(self.thread)?);
                    }
                    self.interrupt()?;
                    resume(libc::PTRACE_CONT, self.thread, signal)?;
                }
            }
        }
    }

    /// Waits at most for `patience` until the thread stops. `None` when it has ended; `TimedOut` when it is still
    /// running.
    pub fn wait_stop(mut self, patience: Duration) -> io::Result<Option<Stopped>> {
        let start = Instant::now();
        loop {
            self = match self.poll_stop()? {
                Progress::Stopped(stopped) => return Ok(Some(stopped)),
                Progress::Ended => return Ok(None),
                Progress::Running(seized) => seized,
            };
            let waited = start.elapsed();
            if waited > patience {
                return Err(io::ErrorKind::TimedOut.into());
            }
            back_off(waited);
        }
    }
}

/// Yields the processor during the first millisecond of a wait, and sleeps briefly after that.
pub fn back_off(waited: Duration) {
    if waited < Duration::from_millis(1) {
        std::thread::yield_now();
    } else {
        std::thread::sleep(Duration::from_micros(100));
    }
}

impl Seized {
    /// Leaves the thread to [`detach_pending`].
    pub(super) fn leave(mut self) {
        self.ended = true;
        LATE.with_borrow_mut(|late| late.push(self.thread));
    }
}

impl Drop for Seized {
    /// The kernel doesn't detach a running tracee, so it is stopped first.
    fn drop(&mut self) {
        for child in self.take_children() {
            drop(Seized::auto_attached(child));
        }
        // `poll_stop` consumes its value, so this drop builds a new one, whose own drop must not repeat this.
        if std::mem::replace(&mut self.ended, true) {
            return;
        }
        let mut seized = Seized { thread: self.thread, children: Vec::new(), ended: false, since: self.since };
        if seized.interrupt().is_err() {
            seized.ended = true;
            return;
        }
        // Dropping the stopped thread detaches it.
        while let Ok(Progress::Running(mut running)) = seized.poll_stop() {
            // The thread may be waiting for its children (vfork(2)).
            for child in running.take_children() {
                drop(Seized::auto_attached(child));
            }
            let waited = running.since.elapsed();
            if waited > STOPPING {
                return running.leave();
            }
            back_off(waited);
            seized = running;
        }
    }
}
