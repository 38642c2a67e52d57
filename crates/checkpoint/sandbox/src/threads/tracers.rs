//! Keeps a pause apart from a migration's stops, because a thread can have only one tracer.
//!
//! Each stop holds a [`Share`] for as long as it traces a thread. A pause from another thread waits until there is none.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, ThreadId};
use std::time::Duration;

/// See the module documentation.
#[derive(Debug, Clone, Default)]
pub struct Tracers(Arc<(Mutex<State>, Condvar)>);

#[derive(Debug, Default)]
struct State {
    shares: usize,
    waiting_pauses: usize,
    /// The only thread that may trace.
    pausing: Option<ThreadId>,
}

/// The right to trace.
#[derive(Debug)]
pub struct Share(Tracers);

/// The calling thread's sole right to trace.
#[derive(Debug)]
pub struct Exclusive(Tracers);

impl Tracers {
    /// Waits for the end of another thread's pause. A pause that has yet to begin doesn't delay it, so shares can nest.
    pub fn share(&self) -> Share {
        let is_paused = |state: &mut State| state.pausing.is_some_and(|id| id != thread::current().id());
        self.0.1.wait_while(self.lock(), is_paused).unwrap_or_else(PoisonError::into_inner).shares += 1;
        Share(self.clone())
    }

    /// Whether a pause waits or is in progress, so that optional stops should be left out.
    pub fn is_wanted(&self) -> bool {
        let state = self.lock();
        state.waiting_pauses > 0 || state.pausing.is_some()
    }

    /// `None` if other threads keep tracing for this long.
    pub(crate) fn exclude_others(&self, timeout: Duration) -> Option<Exclusive> {
        let mut state = self.lock();
        state.waiting_pauses += 1;
        let is_taken = |state: &mut State| state.shares > 0 || state.pausing.is_some();
        let (mut state, waited) =
            self.0.1.wait_timeout_while(state, timeout, is_taken).unwrap_or_else(PoisonError::into_inner);
        state.waiting_pauses -= 1;
        (!waited.timed_out()).then(|| {
            state.pausing = Some(thread::current().id());
            Exclusive(self.clone())
        })
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn release(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.lock());
        self.0.1.notify_all();
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.0.release(|state| state.shares -= 1);
    }
}

impl Drop for Exclusive {
    fn drop(&mut self) {
        self.0.release(|state| state.pausing = None);
    }
}
