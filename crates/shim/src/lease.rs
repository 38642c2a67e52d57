//! Kills the job when its lease expires, because another node may start it soon afterwards.
//!
//! This depends on no other thread, and not on the daemon or the disk. The shim dies with the job, so that it sends no
//! further packet, whether the job runs, is paused, is being upgraded or is migrating. If the shim is stopped or
//! traced, a kernel timer kills it, and the job's init gets its parent-death signal.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;
use std::{io, thread};

use api::{ApiError, ErrorKind, Lease};
use nix::libc::{CLOCK_BOOTTIME, SIGKILL};
use nix::sys::signal::{Signal, kill};
use parking_lot::{Mutex, MutexGuard};
use sys::process::{KillTimer, clock_ns, pidfd_open, pidfd_send_signal};

/// The longest sleep between two checks. A sleep doesn't count the time for which the machine is suspended.
const STEP_MS: u64 = 200;
/// How long the timer waits for the thread, whose kill reaches the job sooner.
const TIMER_DELAY_MS: u64 = 300;

/// Enforces a job's lease. It has a thread only while there is a deadline.
#[derive(Debug, Default)]
pub struct Enforcer(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    lease: Lease,
    /// A pidfd of the job's init. Its parent-death signal would wait for a main thread that is stuck in the kernel.
    init: Option<OwnedFd>,
    timer: Option<KillTimer>,
    has_thread: bool,
    has_left: bool,
}

impl State {
    fn set_timer(&mut self, until_ms: Option<u64>) -> io::Result<()> {
        let Some(until_ms) = until_ms else {
            self.timer = None;
            return Ok(());
        };
        let timer = self.timer.take().map_or_else(KillTimer::new, Ok)?;
        self.timer.insert(timer).set(Duration::from_millis(until_ms.saturating_add(TIMER_DELAY_MS)))
    }
}

impl Enforcer {
    /// Names the init of the job's latest sandbox.
    pub fn set_init(&self, init: sys::Pid) -> io::Result<()> {
        lock(&self.0).init = Some(pidfd_open(init)?);
        Ok(())
    }

    /// Notes whether another node has taken the job. That ends the lease: the shim may still serve pages or sockets.
    pub fn set_left(&self, has_left: bool) {
        let mut state = lock(&self.0);
        state.has_left = has_left;
        if has_left {
            (state.lease, state.timer) = Default::default();
        }
    }

    /// Never returns if the job was killed for its lease, so that the shim doesn't report that as the job's own exit.
    pub fn halt_if_expired(&self) {
        // The thread keeps the lock from the first kill until the shim is dead.
        drop(lock(&self.0));
    }

    pub fn get(&self) -> Lease {
        lock(&self.0).lease.clone()
    }

    /// Replaces the lease unless it is a later one, and returns the one that applies.
    pub fn set(&self, lease: Lease) -> Result<Lease, ApiError> {
        let mut state = lock(&self.0);
        if state.has_left {
            return Err(ApiError::new(ErrorKind::Conflict, "the job no longer runs on this node"));
        }
        if lease.issued_ns >= state.lease.issued_ns {
            if lease.until_ms.is_some() && !state.has_thread {
                let shared = Arc::clone(&self.0);
                let spawned = thread::Builder::new().name("lease".into()).spawn(move || enforce(&shared));
                state.has_thread = spawned.map(|_| true).map_err(ApiError::internal)?;
            }
            state.set_timer(lease.until_ms).map_err(ApiError::internal)?;
            state.lease = lease;
        }
        Ok(state.lease.clone())
    }
}

fn enforce(shared: &Mutex<State>) {
    loop {
        let mut state = lock(shared);
        let Some(until_ms) = state.lease.until_ms else {
            state.has_thread = false;
            return;
        };
        let left_ms = until_ms.saturating_sub(clock_ns(CLOCK_BOOTTIME).unsigned_abs() / 1_000_000);
        if left_ms == 0 {
            // The first fails if init is gone already, and the second can't.
            let _ = state.init.as_ref().map(|init| pidfd_send_signal(init.as_fd(), SIGKILL));
            let _ = kill(nix::unistd::getpid(), Signal::SIGKILL);
        }
        drop(state);
        thread::sleep(Duration::from_millis(left_ms.min(STEP_MS)));
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock()
}
