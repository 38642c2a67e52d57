//! Finds the sockets in the job's descriptor tables. The key of a TCP socket is its inode.

use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};

use api::sockets::SocketKey;
use rustc_hash::{FxHashMap, FxHashSet};
use sys::Pid;
use sys::net::kernel_tcp::{Inspector, SocketAddress};

use crate::bridge::Scan;
use crate::bridge::fds::processes::of_job;

/// The job's sockets at one time, by inode.
#[derive(Debug, Default)]
pub(crate) struct Descriptors {
    pub(super) tcp: FxHashMap<u64, (Pid, RawFd, SocketAddress)>,
    others: FxHashSet<u64>,
    /// Whether a freeze has begun, which sets `in_flight`.
    pub(super) is_frozen: AtomicBool,
    /// The TCP sockets that are only in messages on Unix sockets.
    pub(super) in_flight: OnceLock<FxHashSet<u64>>,
}

impl Descriptors {
    pub(super) fn scan(inspector: &Inspector, init: Option<i32>) -> io::Result<Descriptors> {
        let mut found = Descriptors::default();
        for process in of_job(init).into_iter().map(Pid::from_raw) {
            let descriptors = inspector.descriptors(process)?;
            found.tcp.reserve(descriptors.len());
            for descriptor in descriptors {
                match descriptor.tcp {
                    Some(address) => _ = found.tcp.insert(descriptor.inode, (process, descriptor.number, address)),
                    None => _ = found.others.insert(descriptor.inode),
                }
            }
        }
        Ok(found)
    }

    /// A duplicate of a TCP socket, unless it was closed.
    pub(super) fn duplicate(&self, inode: u64) -> Option<OwnedFd> {
        let &(process, number, _) = self.tcp.get(&inode)?;
        let socket = sys::process::fetch_descriptor(process, number).ok()?;
        (sys::socket::unix::inode(socket.as_fd()).ok()? == inode).then_some(socket)
    }
}

impl Scan for Descriptors {
    /// While the job runs, a socket that is newer than the scan counts as a connection. The pause finds out.
    fn key(&self, inode: u64) -> Option<SocketKey> {
        let is_unlisted_tcp = || !self.is_frozen.load(Ordering::SeqCst) || self.in_flight.wait().contains(&inode);
        (self.tcp.contains_key(&inode) || !self.others.contains(&inode) && is_unlisted_tcp())
            .then_some(SocketKey(inode))
    }

    fn count(&self) -> usize {
        self.tcp.len()
    }
}
