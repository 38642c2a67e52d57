//! A traced thread that is running.

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{CALL_STOP, Cause, FOLLOW, PTRACE_EVENT_STOP, Report, Stopped, event_message, request, resume, wait};
use crate::Pid;

/// The result of [`Seized::poll_stop`].
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "callers destructure it immediately")]
pub enum Progress {
    /// The thread is still running.
    Running(Seized),
    /// The thread is stopped.
    Stopped(Stopped),
    /// The thread has exited.
    Ended,
}

/// How long after seizing a thread a drop still waits for it to stop. Only uninterruptible waits take longer.
const STOP_TIMEOUT: Duration = Duration::from_millis(50);

thread_local! {
    /// Tracees of this thread that were dropped and haven't stopped yet.
    static PENDING_DETACH: RefCell<Vec<(Pid, Option<Repair>)>> = const { RefCell::new(Vec::new()) };
}

/// Undoes the effects of a stop on a thread's system call: see [`Seized::repair_on_drop`].
#[derive(Clone)]
pub struct Repair(Arc<AssertUnwindSafe<Box<RepairFn>>>);

type RepairFn = dyn Fn(&mut Stopped) + Send + Sync;

impl Repair {
    /// `repair` is called right before a thread is detached.
    pub fn new(repair: impl Fn(&mut Stopped) + Send + Sync + 'static) -> Repair {
        Repair(Arc::new(AssertUnwindSafe(Box::new(repair))))
    }
}

impl fmt::Debug for Repair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Repair")
    }
}

/// Detaches tracees that were dropped while running and have stopped since. Returns whether others remain, in which
/// case it must be called again. Until then, such a tracee stays stopped once it leaves the kernel, and its exit is not
/// reported to its parent.
pub fn detach_pending() -> bool {
    for (thread, repair) in PENDING_DETACH.take() {
        let mut seized = Seized::auto_attached(thread);
        seized.repair = repair;
        if let Some(seized) = seized.detach_if_stopped() {
            seized.defer_detach();
        }
    }
    PENDING_DETACH.with_borrow(|late| !late.is_empty())
}

/// A thread that is traced and running.
#[derive(Debug)]
pub struct Seized {
    thread: Pid,
    children: Vec<Pid>,
    ended: bool,
    since: Instant,
    repair: Option<Repair>,
}

impl Seized {
    /// Starts tracing a thread without stopping it. `ESRCH`: the thread has exited. `EPERM`: it is exiting or already
    /// traced.
    pub fn new(thread: Pid) -> io::Result<Seized> {
        let late = PENDING_DETACH.with_borrow(|late| late.iter().position(|(other, _)| *other == thread));
        match late {
            // The thread is still traced.
            Some(index) => drop(PENDING_DETACH.with_borrow_mut(|late| late.swap_remove(index))),
            None => drop(request(libc::PTRACE_SEIZE, thread, 0, FOLLOW as usize)?),
        }
        Ok(Seized::auto_attached(thread))
    }

    /// Wraps a thread or process that a tracee has created. The kernel attaches and stops it automatically.
    pub fn auto_attached(thread: Pid) -> Seized {
        Seized { thread, children: Vec::new(), ended: false, since: Instant::now(), repair: None }
    }

    /// Has `repair` applied if this value is dropped. A drop stops the thread too, possibly much later, and the caller
    /// never sees that stop.
    #[must_use]
    pub fn repair_on_drop(mut self, repair: &Repair) -> Seized {
        self.repair = Some(repair.clone());
        self
    }

    /// The thread.
    pub fn thread(&self) -> Pid {
        self.thread
    }

    /// The threads and processes that this thread has created since the last call. They are traced too: pass them to
    /// [`Seized::auto_attached`].
    pub fn take_children(&mut self) -> Vec<Pid> {
        std::mem::take(&mut self.children)
    }

    /// Requests a stop (PTRACE_INTERRUPT).
    pub fn interrupt(&self) -> io::Result<()> {
        match request(libc::PTRACE_INTERRUPT, self.thread, 0, 0) {
            // The thread has exited; the next wait reports that.
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(()),
            result => result.map(drop),
        }
    }

    /// Checks whether the thread has stopped. Signals that arrive first are delivered, and new children are recorded.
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
                    // Any stop clears a pending interrupt, so interrupt again before resuming the thread.
                    let signal = if event == 0 && signal != CALL_STOP { signal } else { 0 };
                    if matches!(event, libc::PTRACE_EVENT_FORK | libc::PTRACE_EVENT_VFORK | libc::PTRACE_EVENT_CLONE) {
                        self.children.push(event_message(self.thread)?);
                    }
                    self.interrupt()?;
                    resume(libc::PTRACE_CONT, self.thread, signal)?;
                }
            }
        }
    }

    /// Waits up to `timeout` for the thread to stop. `None` if it has exited; `TimedOut` if it is still running.
    pub fn wait_stop(mut self, timeout: Duration) -> io::Result<Option<Stopped>> {
        let start = Instant::now();
        loop {
            self = match self.poll_stop()? {
                Progress::Stopped(stopped) => return Ok(Some(stopped)),
                Progress::Ended => return Ok(None),
                Progress::Running(seized) => seized,
            };
            let waited = start.elapsed();
            if waited > timeout {
                return Err(io::ErrorKind::TimedOut.into());
            }
            back_off(waited);
        }
    }
}

/// Backs off in a polling loop: yields the CPU during the first millisecond, and sleeps briefly after that.
pub fn back_off(waited: Duration) {
    if waited < Duration::from_millis(1) {
        std::thread::yield_now();
    } else {
        std::thread::sleep(Duration::from_micros(100));
    }
}

impl Seized {
    /// Drops the value of a thread that is no longer traced.
    pub(super) fn forget(mut self) {
        self.ended = true;
    }

    /// Queues the thread for [`detach_pending`].
    pub(super) fn defer_detach(mut self) {
        self.ended = true;
        PENDING_DETACH.with_borrow_mut(|late| late.push((self.thread, self.repair.take())));
    }

    /// Returns the thread if it is still running.
    fn detach_if_stopped(self) -> Option<Seized> {
        let repair = self.repair.clone();
        match (self.poll_stop().ok()?, repair) {
            (Progress::Running(mut running), _) => {
                // The thread may be waiting for its children (vfork(2)).
                running.take_children().into_iter().map(Seized::auto_attached).for_each(drop);
                return Some(running);
            }
            (Progress::Stopped(mut stopped), Some(Repair(repair))) => (repair.0)(&mut stopped),
            _ => {}
        }
        None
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
        let mut seized = Seized {
            thread: self.thread,
            children: Vec::new(),
            ended: false,
            since: self.since,
            repair: self.repair.take(),
        };
        if seized.interrupt().is_err() {
            seized.ended = true;
            return;
        }
        while let Some(running) = seized.detach_if_stopped() {
            let waited = running.since.elapsed();
            if waited > STOP_TIMEOUT {
                return running.defer_detach();
            }
            back_off(waited);
            seized = running;
        }
    }
}
