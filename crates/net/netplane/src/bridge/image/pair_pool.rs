//! Socket pairs that a migration's target creates during pre-copy.
//!
//! Creating a pair and adding it to the epoll instance costs many times more than the rest of a socket's thaw. So the
//! target creates pairs for the source's sockets while the job still runs, and the thaw uses them where possible.

use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};

use sys::fd::epoll::Epoll;
use sys::helper_thread::Spare;

use super::prepared::{Prepared, Reserved};
use crate::bridge::{Pair, SocketKey, watch};

/// Number of fds below RLIMIT_NOFILE that the pool leaves for other uses.
const DESCRIPTORS_FOR_OTHERS: usize = 1024;
/// The memory that a thaw allocates for the lookup tables of the stack.
const THAW_BYTES_PER_SOCKET: usize = 192;
/// That memory is prefaulted for this many sockets at a time.
const PREFAULT_STEP: usize = 1024;
/// The name of the net thread.
pub(crate) const THREAD_NAME: &str = "net";

/// Pre-created socket pairs by socket key, already registered with the future plane's epoll instance.
#[derive(Debug)]
pub struct SocketPairPool {
    pub(crate) epoll: Epoll,
    pub(crate) prepared: Box<Prepared>,
    /// The future plane's net thread.
    pub(crate) thread: Spare,
    namespace: Option<OwnedFd>,
    room: usize,
}

impl SocketPairPool {
    /// An empty pool that creates its pairs in this network namespace.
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
        // Cache the number now, so that the thaw doesn't have to find it.
        crate::cpus::count();
        let thread = Spare::start(THREAD_NAME);
        Ok(SocketPairPool { epoll: Epoll::new()?, prepared: Box::default(), thread, namespace, room })
    }

    pub(crate) fn into_parts(self) -> (Epoll, Prepared) {
        (self.epoll, *self.prepared)
    }

    /// Drops the pairs for which `is_kept` returns `false`.
    pub fn retain(&mut self, is_kept: impl Fn(SocketKey) -> bool) {
        self.prepared.retain(is_kept);
    }

    /// Records the host PID and the fd at which a program's end is installed. It saves the job's next freeze a scan of
    /// all descriptors.
    pub fn locate(&mut self, key: SocketKey, pid: i32, number: RawFd) {
        if let Some(reserved) = self.prepared.pairs.get_mut(&key) {
            reserved.place = Some((pid, number));
        }
    }

    /// Creates a pair for each key, and returns the programs' ends, non-blocking and in the same order. Returns fewer
    /// if the fd limit is reached.
    ///
    /// # Errors
    /// socketpair(2) failed, or a key already has a pair.
    pub(crate) fn create_pairs(&mut self, keys: &[SocketKey]) -> io::Result<Vec<OwnedFd>> {
        let count = self.prepared.pairs.len() + self.prepared.sockets.len();
        let keys = &keys[..keys.len().min(self.room.saturating_sub(count))];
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
            watch(&self.epoll, key, ours.as_fd())?;
            if self.prepared.sockets.contains_key(&key)
                || self.prepared.pairs.insert(key, Reserved { ours, inode, place: None }).is_some()
            {
                return Err(io::Error::new(io::ErrorKind::InvalidData, format!("socket {key} occurs twice")));
            }
            programs_ends.push(theirs);
        }
        if count / PREFAULT_STEP < (count + keys.len()) / PREFAULT_STEP {
            self.thread.prefault((count + keys.len() + PREFAULT_STEP) * THAW_BYTES_PER_SOCKET);
        }
        Ok(programs_ends)
    }
}
