//! The threads that a freeze leaves to the tracer of the `sleepers`.
//!
//! A watched thread can't run its program's code, and none is detached while a [`Barrier`] exists. So a process is
//! frozen once its other threads are stopped.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustc_hash::FxHashSet;

/// See the module documentation.
#[derive(Debug, Clone, Default)]
pub struct Watched(Arc<Mutex<Registry>>);

#[derive(Debug, Default)]
pub struct Registry {
    /// The TIDs, by PID.
    pub threads: BTreeMap<u32, FxHashSet<u32>>,
    /// Whether a freeze needs all threads back.
    pub is_recalled: bool,
    barriers: usize,
}

/// Keeps the watched threads from running.
#[derive(Debug)]
pub struct Barrier(Watched);

impl Watched {
    pub fn lock(&self) -> MutexGuard<'_, Registry> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn barrier(&self) -> Barrier {
        self.lock().barriers += 1;
        Barrier(self.clone())
    }

    pub fn count(&self, process: u32) -> usize {
        self.lock().threads.get(&process).map_or(0, FxHashSet::len)
    }

    /// Those of a process's threads that aren't watched.
    pub fn others(&self, process: u32, mut threads: Vec<u32>) -> Vec<u32> {
        if let Some(watched) = self.lock().threads.get(&process) {
            threads.retain(|thread| !watched.contains(thread));
        }
        threads
    }
}

impl Registry {
    pub fn has_barrier(&self) -> bool {
        self.barriers > 0
    }

    pub fn remove(&mut self, process: u32, thread: u32) {
        self.threads.entry(process).or_default().remove(&thread);
    }
}

impl Drop for Barrier {
    fn drop(&mut self) {
        self.0.lock().barriers -= 1;
    }
}
