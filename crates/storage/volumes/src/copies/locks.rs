//! The locks of a node's volumes, and the commands that write to their files.
//!
//! A *writer*, such as `migd cp`, changes a current copy from outside its job, for as long as its client takes. No pause of
//! the job stops it. So a transfer, a deletion or a rename of the copy first ends its writers, and none begins while the
//! copy is locked.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::error::{At, Result, busy};

/// How long to wait for another operation on the same volume, such as the rollback of an earlier transfer.
const LOCK_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a writer may take to finish before it is interrupted.
const WRITER_GRACE: Duration = Duration::from_secs(3);

#[derive(Debug, Default)]
pub(crate) struct Locks {
    state: Mutex<State>,
    released: Condvar,
}

#[derive(Debug, Default)]
struct State {
    locked: HashSet<String>,
    /// The IDs that each writer has registered for, and its flag.
    writers: Vec<(Vec<String>, Arc<AtomicBool>)>,
}

/// Exclusive use of a volume on this node, until it is dropped.
#[derive(Debug)]
pub struct Lock {
    locks: Arc<Locks>,
    id: String,
}

/// The registration of a writer. Drop it once the writer has finished, or has undone its changes.
#[derive(Debug)]
pub struct Writer {
    locks: Arc<Locks>,
    is_interrupted: Arc<AtomicBool>,
}

impl Writer {
    /// Whether another operation waits for the writer to undo its changes.
    pub fn is_interrupted(&self) -> bool {
        self.is_interrupted.load(Ordering::Relaxed)
    }
}

impl Locks {
    pub fn lock(self: &Arc<Self>, id: &str) -> Result<Lock> {
        let mut state = self.wait(self.state(), LOCK_TIMEOUT, |state| state.locked.contains(id));
        require(state.locked.insert(id.to_owned()), id)?;
        Ok(Lock { locks: Arc::clone(self), id: id.to_owned() })
    }

    pub fn try_lock(self: &Arc<Self>, id: &str) -> Option<Lock> {
        let is_free = self.state().locked.insert(id.to_owned());
        is_free.then(|| Lock { locks: Arc::clone(self), id: id.to_owned() })
    }

    pub fn begin_writing(self: &Arc<Self>, ids: Vec<String>) -> Result<Writer> {
        let mut state = self.wait(self.state(), LOCK_TIMEOUT, |state| ids.iter().any(|id| state.locked.contains(id)));
        ids.iter().try_for_each(|id| require(!state.locked.contains(id), id))?;
        let is_interrupted = Arc::default();
        state.writers.push((ids, Arc::clone(&is_interrupted)));
        Ok(Writer { locks: Arc::clone(self), is_interrupted })
    }

    pub fn has_writers(&self, id: &str) -> bool {
        self.state().has_writers(id)
    }

    pub fn end_writers(&self, id: &str) -> Result<()> {
        let state = self.wait(self.state(), WRITER_GRACE, |state| state.has_writers(id));
        state.writers_of(id).for_each(|flag| flag.store(true, Ordering::Relaxed));
        require(!self.wait(state, LOCK_TIMEOUT, |state| state.has_writers(id)).has_writers(id), id)
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait<'a>(
        &self,
        state: MutexGuard<'a, State>,
        timeout: Duration,
        condition: impl FnMut(&mut State) -> bool,
    ) -> MutexGuard<'a, State> {
        self.released.wait_timeout_while(state, timeout, condition).unwrap_or_else(PoisonError::into_inner).0
    }
}

impl State {
    fn writers_of(&self, id: &str) -> impl Iterator<Item = &AtomicBool> {
        self.writers.iter().filter(move |(ids, _)| ids.iter().any(|it| it == id)).map(|(_, flag)| &**flag)
    }

    fn has_writers(&self, id: &str) -> bool {
        self.writers_of(id).next().is_some()
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        self.locks.state().locked.remove(&self.id);
        self.locks.released.notify_all();
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.locks.state().writers.retain(|(_, flag)| !Arc::ptr_eq(flag, &self.is_interrupted));
        self.locks.released.notify_all();
    }
}

fn require(is_free: bool, id: &str) -> Result<()> {
    is_free.ok_or_else(|| busy("another operation is using it")).at(|| format!("volume {id}").into())
}
