//! The part of a bridge that a target builds during pre-copy: socket pairs, and the idle connections that use them.

use std::fmt;
use std::os::fd::{OwnedFd, RawFd};

use api::sockets::SocketKey;
use netstack::SocketId;
use rustc_hash::FxHashMap;

use crate::bridge::fds::keys::DescriptorKeys;
use crate::bridge::socket::table::SocketTable;
use crate::bridge::socket::{Phase, Socket};

/// Room for the sockets that the job creates during pre-copy, so that the tables needn't grow in the pause.
const SPARE_SOCKETS: usize = 256;

/// Our end of a pre-created pair whose other end is already installed in a process.
#[derive(Debug)]
pub(in crate::bridge) struct Reserved {
    pub ours: OwnedFd,
    /// Inode of the program's end.
    pub inode: u64,
    /// The host PID and the fd of the program's end, if they are known.
    pub place: Option<(i32, RawFd)>,
}

#[derive(Default)]
pub(crate) struct Prepared {
    /// The pairs that belong to no socket yet.
    pub(in crate::bridge) pairs: FxHashMap<SocketKey, Reserved>,
    /// The tables of the future bridge. All their sockets are marked as pre-copied.
    pub(in crate::bridge) sockets: SocketTable,
    pub(in crate::bridge) by_inode: DescriptorKeys,
    pub(in crate::bridge) by_id: FxHashMap<SocketId, SocketKey>,
    /// The pre-copied images of other sockets.
    pub(in crate::bridge) images: FxHashMap<SocketKey, crate::bridge::SocketImage>,
}

impl Prepared {
    pub(in crate::bridge) fn insert(&mut self, key: SocketKey, id: SocketId, socket: Socket) {
        self.sockets.reserve(self.pairs.len() + SPARE_SOCKETS);
        self.by_inode.insert(socket.inode, key);
        self.by_id.insert(id, key);
        self.sockets.insert(key, socket);
        self.sockets.mark_precopied(key, id);
    }

    /// Drops a connection, but keeps its pair.
    pub(in crate::bridge) fn revert(&mut self, key: SocketKey) {
        if let Some(Socket { phase: Phase::Connected { id, end, .. }, inode, seen_at, .. }) = self.sockets.remove(&key)
        {
            self.by_inode.remove(inode, key);
            self.by_id.remove(&id);
            self.pairs.insert(key, Reserved { ours: end.fd, inode, place: seen_at });
        }
    }
}

impl fmt::Debug for Prepared {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} pairs and {} connections", self.pairs.len(), self.sockets.len())
    }
}
