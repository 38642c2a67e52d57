//! Maps socket inodes to socket keys, for scans of the job's fds.

use std::collections::VecDeque;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use api::sockets::SocketKey;
use rustc_hash::FxHashMap;

/// Maximum number of closed sockets that are remembered.
const CLOSED_MAX: usize = 4096;

/// A live map from the inode of each program's end to its socket key. It must be live because a running job opens
/// sockets while its fds are scanned. Recently closed sockets are remembered, because a scan that began before the
/// close may still look them up.
#[derive(Clone, Debug, Default)]
pub struct DescriptorKeys(Arc<RwLock<Inodes>>);

#[derive(Debug, Default)]
struct Inodes {
    open: FxHashMap<u64, SocketKey>,
    closed: VecDeque<(u64, SocketKey)>,
    /// With the kernel engine, a scan replaces the tables.
    scan: Option<Arc<dyn Scan>>,
}

/// The sockets that the kernel engine has found in the job's descriptor tables.
pub(crate) trait Scan: std::fmt::Debug + Send + Sync {
    fn key(&self, inode: u64) -> Option<SocketKey>;
    fn count(&self) -> usize;
}

impl DescriptorKeys {
    pub(crate) fn of_scan(scan: Arc<dyn Scan>) -> DescriptorKeys {
        DescriptorKeys(Arc::new(RwLock::new(Inodes { scan: Some(scan), ..Inodes::default() })))
    }

    /// The socket whose program's end has this inode.
    pub fn get(&self, inode: &u64) -> Option<SocketKey> {
        let inodes = self.read();
        let closed = || inodes.closed.iter().rev().find(|(closed, _)| closed == inode).map(|(_, key)| *key);
        inodes.open.get(inode).copied().or_else(closed).or_else(|| inodes.scan.as_ref()?.key(*inode))
    }

    /// The number of open sockets.
    pub fn count(&self) -> usize {
        let inodes = self.read();
        inodes.scan.as_ref().map_or(inodes.open.len(), |scan| scan.count())
    }

    /// The open socket with this inode.
    pub(in crate::bridge) fn open(&self, inode: u64) -> Option<SocketKey> {
        self.read().open.get(&inode).copied()
    }

    /// Reserves capacity for `count` more sockets.
    pub(in crate::bridge) fn reserve(&self, count: usize) {
        self.write().open.reserve(count);
    }

    pub(in crate::bridge) fn insert(&self, inode: u64, key: SocketKey) {
        self.write().open.insert(inode, key);
    }

    pub(in crate::bridge) fn remove(&self, inode: u64, key: SocketKey) {
        let mut inodes = self.write();
        if inodes.open.get(&inode) == Some(&key) {
            inodes.open.remove(&inode);
            inodes.closed.push_back((inode, key));
            if inodes.closed.len() > CLOSED_MAX {
                inodes.closed.pop_front();
            }
        }
    }

    // A panic elsewhere can't leave the tables half changed: every change above is a single step.
    fn read(&self) -> RwLockReadGuard<'_, Inodes> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, Inodes> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn closed_sockets_are_remembered_and_inodes_can_be_reused() {
        let keys = DescriptorKeys::default();
        keys.insert(7, SocketKey(1));
        keys.remove(7, SocketKey(1));
        assert_eq!((keys.get(&7), keys.open(7)), (Some(SocketKey(1)), None));
        keys.insert(7, SocketKey(2));
        keys.remove(7, SocketKey(1));
        assert_eq!((keys.get(&7), keys.open(7)), (Some(SocketKey(2)), Some(SocketKey(2))));
        for inode in 100..100 + CLOSED_MAX as u64 + 1 {
            keys.insert(inode, SocketKey(inode));
            keys.remove(inode, SocketKey(inode));
        }
        assert_eq!(keys.get(&100), None);
    }
}
