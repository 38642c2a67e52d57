//! Passes the owner's fds to injected syscalls, in init and in the stubs that inherit its end of a socket pair.
//!
//! Those processes can't fetch the fds with pidfd_getfd(2): some kernels refuse that call with `EREMOTE` if the other
//! process is outside the caller's PID namespace. They only peek at a message, so that several can read it in parallel
//! and a failed batch leaves nothing behind for the next one.

use std::io::{self, IoSliceMut};
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::sync::Arc;

use sys::inject::{Address, Results, SyscallBatch};
use sys::socket::unix::Receive;
use sys::{libc, socket};

/// The owner's handle of the socket pair.
#[derive(Clone, Debug)]
pub struct Inbox {
    /// The sending and the receiving end.
    ends: Arc<(OwnedFd, OwnedFd)>,
    /// The fd of the receiving end in init and in every stub.
    pub number: RawFd,
}

/// The one message in an [`Inbox`]. Dropping it withdraws the message.
#[derive(Debug)]
pub struct OfferedFds {
    inbox: Inbox,
    count: usize,
}

/// An injected recvmsg(2) for one byte with fds.
#[derive(Debug)]
pub struct Receipt {
    header: Address,
    control: Address,
    count: usize,
}

impl Inbox {
    /// The handle of a pair whose receiving end init has as fd `number`.
    pub(crate) fn new(ends: (OwnedFd, OwnedFd), number: RawFd) -> Inbox {
        Inbox { ends: Arc::new(ends), number }
    }

    /// Offers at most [`socket::SCM_MAX_FD`] fds. The previous offer must have been dropped.
    pub fn offer(&self, descriptors: &[RawFd]) -> io::Result<OfferedFds> {
        socket::send_with_descriptors(self.ends.0.as_fd(), b"d", descriptors)?;
        Ok(OfferedFds { inbox: self.clone(), count: descriptors.len() })
    }
}

impl OfferedFds {
    /// Appends the syscall that duplicates the fds to the lowest free numbers, close-on-exec.
    pub fn accept(&self, batch: &mut SyscallBatch) -> Receipt {
        Receipt::new(batch, self.inbox.number, self.count, libc::MSG_PEEK | libc::MSG_CMSG_CLOEXEC)
    }
}

impl Drop for OfferedFds {
    fn drop(&mut self) {
        // This fails only if the message is already gone.
        let _ = socket::unix::receive(self.inbox.ends.1.as_fd(), &mut [IoSliceMut::new(&mut [0])], Receive::empty());
    }
}

impl Receipt {
    /// Appends a non-blocking recvmsg(2) for `count` fds on the process's fd `socket`.
    pub fn new(batch: &mut SyscallBatch, socket: RawFd, count: usize, flags: i32) -> Receipt {
        let room = socket::rights_message_bytes(count);
        let control = batch.reserve(room);
        let byte = batch.reserve(1);
        // struct iovec.
        let part = batch.data(&[0u64.to_ne_bytes(), 1u64.to_ne_bytes()].concat());
        batch.link(part, byte);
        // struct msghdr: name, its length, iov, iovlen, control, controllen, flags.
        let words = [0u64, 0, 0, 1, 0, room as u64, 0];
        let header = batch.data(&words.map(u64::to_ne_bytes).concat());
        batch.link(header.plus(16), part);
        batch.link(header.plus(32), control);
        batch.require(libc::SYS_recvmsg, &[socket.into(), header.into(), (flags | libc::MSG_DONTWAIT).into()]);
        Receipt { header, control, count }
    }

    /// The fd numbers that the process received, in the order of sending.
    pub fn numbers(&self, results: &Results) -> io::Result<Vec<RawFd>> {
        let flags = results.data(self.header.plus(48), 4);
        let truncated = flags.first().is_none_or(|low| i32::from(*low) & libc::MSG_CTRUNC != 0);
        let body = results.data(self.control.plus(16), self.count * 4);
        if truncated || body.len() != self.count * 4 {
            return Err(io::Error::other(
                "a process didn't receive all of its descriptors; is its RLIMIT_NOFILE too low?",
            ));
        }
        Ok(body.as_chunks::<4>().0.iter().map(|bytes| i32::from_ne_bytes(*bytes)).collect())
    }

    /// The number of the only fd.
    pub fn number(&self, results: &Results) -> io::Result<RawFd> {
        self.numbers(results)?.first().copied().ok_or_else(|| io::Error::other("no descriptor was received"))
    }
}
