//! Socket pairs made before they are needed.
//!
//! Making a pair and adding it to the epoll instance costs many times what the rest of a socket's thaw costs. So the
//! target of a move makes pairs for the source's sockets while the job still runs there, and the thaw uses those that
//! exist.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustc_hash::FxHashMap;
use sys::fd::epoll::Epoll;

use super::{Pair, SocketKey, watch};

/// The part of the process's descriptor limit that is left for everything else.
const DESCRIPTORS_FOR_OTHERS: usize = 1024;

/// Pairs by the socket that they are for. `epoll` watches them already.
#[derive(Debug)]
pub struct SocketPairPool {
    pub(crate) epoll: Epoll,
    pub(crate) pairs: FxHashMap<SocketKey, Reserved>,
    namespace: Option<OwnedFd>,
    room: usize,
}

/// Our end of a pair whose other end is in a process already.
#[derive(Debug)]
pub(crate) struct Reserved {
    pub(crate) ours: OwnedFd,
    /// Inode of the program's end.
    pub(crate) inode: u64,
}

impl SocketPairPool {
    /// An empty stock, whose pairs will be made in this network namespace.
    ///
    /// # Errors
    /// As epoll_create1(2).
    pub fn new(namespace: Option<OwnedFd>) -> io::Result<SocketPairPool> {
        let most = match sys::process::raise_descriptor_limit() {
            Ok(most) => usize::try_from(most).unwrap_or(usize::MAX),
            Err(error) => {
                tracing::warn!(%error, "can't raise the limit of open descriptors; the job can have fewer connections");
                DESCRIPTORS_FOR_OTHERS
            }
        };
        let room = most.saturating_sub(DESCRIPTORS_FOR_OTHERS);
        Ok(SocketPairPool { epoll: Epoll::new()?, pairs: FxHashMap::default(), namespace, room })
    }

    pub(crate) fn into_parts(self) -> (Epoll, FxHashMap<SocketKey, Reserved>) {
        (self.epoll, self.pairs)
    }

    /// Drops the pairs of the sockets that `is_kept` denies.
    pub fn retain(&mut self, is_kept: impl Fn(SocketKey) -> bool) {
        self.pairs.retain(|key, _| is_kept(*key));
    }

    /// Makes pairs and returns the programs' ends, non-blocking, in the order of the keys; fewer when the descriptor
    /// limit leaves no room for all.
    ///
    /// # Errors
    /// The kernel refused to make a pair, or a key has one already.
    pub fn create_pairs(&mut self, keys: &[SocketKey]) -> io::Result<Vec<OwnedFd>> {
        let keys = &keys[..keys.len().min(self.room.saturating_sub(self.pairs.len()))];
        let namespace = self.namespace.as_ref();
        // In a separate thread, because entering a namespace changes the calling thread.
        let made = std::thread::scope(|scope| {
            let making = scope.spawn(|| {
                if let Some(namespace) = namespace {
                    sys::namespaces::netns::enter(namespace.as_fd())?;
                }
                keys.iter().map(|_| Pair::new(true)).collect::<io::Result<Vec<Pair>>>()
            });
            making.join().unwrap_or_else(|_| Err(io::Error::other("the thread that creates socket pairs panicked")))
        })?;
        let mut programs_ends = Vec::with_capacity(made.len());
        for (&key, Pair { ours, theirs, inode }) in keys.iter().zip(made) {
            watch(&self.epoll, key, &ours)?;
            if self.pairs.insert(key, Reserved { ours, inode }).is_some() {
                return Err(io::Error::new(io::ErrorKind::InvalidData, format!("socket {key} occurs twice")));
            }
            programs_ends.push(theirs);
        }
        Ok(programs_ends)
    }
}
