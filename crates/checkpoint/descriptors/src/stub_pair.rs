//! The socket pair over which a stub receives its fds. It doesn't depend on the image, so pre-copy can create it.

use std::io;
use std::os::fd::{AsFd, OwnedFd, RawFd};

use sys::inject::{Address, Results, SyscallBatch};
use sys::{Pid, libc, socket};

/// A socket pair that a stub has created.
#[derive(Debug)]
pub(crate) struct StubPair {
    /// The stub's host PID.
    pub pid: Pid,
    /// A local duplicate of the sending end.
    pub own: OwnedFd,
    /// The stub's fd of the sending end, which it doesn't need.
    pub sending: RawFd,
    /// The stub's fd of the receiving end.
    pub receiving: RawFd,
    /// The stub's hard RLIMIT_NOFILE.
    pub hard_limit: u64,
}

/// The syscalls in a batch that create a [`StubPair`].
pub(crate) struct PendingPair {
    ends: Address,
    limits: Address,
}

impl PendingPair {
    pub fn new(batch: &mut SyscallBatch) -> PendingPair {
        let limits = batch.reserve(16);
        batch.require(libc::SYS_prlimit64, &[0.into(), u64::from(libc::RLIMIT_NOFILE).into(), 0.into(), limits.into()]);
        PendingPair { ends: pair(batch, libc::SOCK_SEQPACKET), limits }
    }

    /// Fetches the sending end from the stub that has run the batch.
    pub fn finish(self, pid: Pid, results: &Results) -> io::Result<StubPair> {
        let [sending, receiving] = pair_numbers(results, self.ends);
        let own = sys::process::fetch_descriptor(pid, sending)?;
        socket::set_int_option(own.as_fd(), libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, 64i32 << 20)?;
        Ok(StubPair { pid, own, sending, receiving, hard_limit: results.word(self.limits.plus(8)) })
    }
}

/// Appends a socketpair(2) call to a batch. Returns the address of its result.
pub(crate) fn pair(batch: &mut SyscallBatch, kind: i32) -> Address {
    let ends = batch.reserve(8);
    let kind = kind | libc::SOCK_CLOEXEC;
    batch.require(libc::SYS_socketpair, &[libc::AF_UNIX.into(), kind.into(), 0.into(), ends.into()]);
    ends
}

pub(crate) fn pair_numbers(results: &Results, ends: Address) -> [RawFd; 2] {
    let both = results.word(ends);
    [both & 0xffff_ffff, both >> 32].map(|number| RawFd::try_from(number).unwrap_or(-1))
}
