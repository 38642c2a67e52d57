//! The bridge's sockets by key, with dirty tracking for pre-copy.
//!
//! The marks are kept apart from the sockets, because merely loading ten thousand of those takes milliseconds.

use std::ops::Deref;

use api::sockets::SocketKey;
use netstack::SocketId;
use rustc_hash::FxHashMap;

use crate::bridge::socket::Socket;

#[derive(Default)]
pub(in crate::bridge) struct SocketTable {
    sockets: FxHashMap<SocketKey, Socket>,
    precopied: FxHashMap<SocketKey, SocketId>,
}

impl Deref for SocketTable {
    type Target = FxHashMap<SocketKey, Socket>;

    fn deref(&self) -> &Self::Target {
        &self.sockets
    }
}

impl SocketTable {
    pub fn get_mut(&mut self, key: &SocketKey) -> Option<&mut Socket> {
        self.unmark(key);
        self.sockets.get_mut(key)
    }

    pub fn insert(&mut self, key: SocketKey, socket: Socket) {
        self.unmark(&key);
        self.sockets.insert(key, socket);
    }

    pub fn remove(&mut self, key: &SocketKey) -> Option<Socket> {
        self.unmark(key);
        self.sockets.remove(key)
    }

    pub fn clear(&mut self) {
        *self = SocketTable::default();
    }

    pub fn reserve(&mut self, count: usize) {
        self.sockets.reserve(count);
    }

    /// Marks an idle connection as pre-copied, until it is next borrowed mutably.
    pub fn mark_precopied(&mut self, key: SocketKey, id: SocketId) {
        self.precopied.insert(key, id);
    }

    /// The marked connections.
    pub fn precopied(&self) -> &FxHashMap<SocketKey, SocketId> {
        &self.precopied
    }

    pub fn retain_precopied(&mut self, is_kept: impl Fn(SocketKey, SocketId) -> bool) {
        self.precopied.retain(|key, id| is_kept(*key, *id));
    }

    pub fn reset_precopied(&mut self) {
        self.precopied = FxHashMap::default();
    }

    /// The keys of the unmarked sockets, in the order of their creation.
    pub fn changed(&self) -> Vec<SocketKey> {
        // Collecting all keys first lets their cache misses overlap.
        let mut keys = Vec::from_iter(self.sockets.keys().copied());
        keys.retain(|key| !self.precopied.contains_key(key));
        keys.sort_unstable();
        keys
    }

    fn unmark(&mut self, key: &SocketKey) {
        if !self.precopied.is_empty() {
            self.precopied.remove(key);
        }
    }
}
