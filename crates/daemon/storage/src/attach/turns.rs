//! Lets one request at a time work on a volume, so that a repeated one finds the work done.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// A lock for each volume that has requests.
pub(super) struct Turns(Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>);

/// The exclusive right to work on one volume.
pub(super) struct Turn {
    /// Whether another request came first, so that what was read before may be outdated.
    pub has_waited: bool,
    _guard: OwnedMutexGuard<()>,
}

impl Turns {
    pub const fn new() -> Turns {
        Turns(Mutex::new(BTreeMap::new()))
    }

    /// Waits for the earlier requests about the volume with this ID.
    pub async fn take(&self, id: &str) -> Turn {
        let lock = self.lock_of(id);
        match Arc::clone(&lock).try_lock_owned() {
            Ok(guard) => Turn { has_waited: false, _guard: guard },
            Err(_) => Turn { has_waited: true, _guard: lock.lock_owned().await },
        }
    }

    fn lock_of(&self, id: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let lock = locks.get(id).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(id.to_owned(), Arc::downgrade(&lock));
        lock
    }
}
