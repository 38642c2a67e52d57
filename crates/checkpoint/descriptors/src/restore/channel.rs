//! Passes fds to a stub over a socket pair that the stub creates.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use checkpoint_sandbox::inbox::Receipt;
use rustc_hash::FxHashSet;
use sys::inject::SyscallBatch;
use sys::{libc, socket};

use crate::job::SyscallInjector;
use crate::stub_pair::{StubPair, pair, pair_numbers};

/// A socket for passing fds to a stub.
#[derive(Debug)]
pub(super) struct Channel {
    /// The stub's job PID.
    pub process: u32,
    /// The local end.
    own: OwnedFd,
    /// The fd of the stub's end.
    pub number: RawFd,
}

/// Passes an fd to a process whose fd table is already populated. Returns its fd number there.
pub fn hand_over(
    process: u32,
    pid: sys::Pid,
    descriptor: BorrowedFd<'_>,
    injector: &mut dyn SyscallInjector,
) -> io::Result<RawFd> {
    let mut batch = SyscallBatch::new();
    let ends = pair(&mut batch, libc::SOCK_SEQPACKET);
    let [local, number] = pair_numbers(&injector.run(process, &batch)?, ends);
    let channel = Channel { process, own: sys::process::fetch_descriptor(pid, local)?, number };
    let handed = channel.import(&descriptor.try_clone_to_owned()?, injector);
    let mut batch = SyscallBatch::new();
    batch.require(libc::SYS_close, &[local.into()]);
    batch.require(libc::SYS_close, &[number.into()]);
    injector.run(process, &batch)?;
    handed
}

impl Channel {
    /// Sets up a channel from a socket pair that the stub has created. The stub's end moves to an fd that the image
    /// doesn't use, and all its other fds except `kept` are closed. These syscalls are appended to `batch`, which must
    /// run before the channel is used.
    pub(super) fn open(
        process: u32,
        occupied: &[RawFd],
        kept: &FxHashSet<RawFd>,
        batch: &mut SyscallBatch,
        pair: StubPair,
    ) -> io::Result<Channel> {
        let StubPair { own, sending: local, receiving: remote, hard_limit: hard, pid: _ } = pair;
        let most = RawFd::try_from(hard).unwrap_or(RawFd::MAX);
        let last = occupied.last().copied().unwrap_or(-1);
        // Use an fd above all others if the limit allows, otherwise the highest free one.
        let number = if last < most - 1 {
            (last + 1).max(remote.max(local) + 1).min(most - 1)
        } else {
            (0..most)
                .rev()
                .find(|number| occupied.binary_search(number).is_err())
                .ok_or_else(|| io::Error::other("the process has no free descriptor below RLIMIT_NOFILE"))?
        };
        // Raise the soft limit. It is restored later, with the other resource limits.
        let raised = batch.data(&[hard.to_ne_bytes(), hard.to_ne_bytes()].concat());
        batch.require(libc::SYS_prlimit64, &[0.into(), u64::from(libc::RLIMIT_NOFILE).into(), raised.into(), 0.into()]);
        if number != remote {
            batch.require(libc::SYS_dup3, &[remote.into(), number.into(), libc::O_CLOEXEC.into()]);
        }
        let mut left: Vec<RawFd> =
            occupied.iter().copied().filter(|number| kept.contains(number)).chain([number]).collect();
        left.sort_unstable();
        let mut from = 0;
        for number in left {
            if from < number {
                batch.require(libc::SYS_close_range, &[from.into(), (number - 1).into(), 0.into()]);
            }
            from = number + 1;
        }
        batch.require(libc::SYS_close_range, &[from.into(), u32::MAX.into(), 0.into()]);
        Ok(Channel { process, own, number })
    }

    /// Sends fds, and appends the recvmsg(2) that receives them to a batch.
    pub(super) fn send(
        &self,
        descriptors: &[RawFd],
        close_on_exec: bool,
        batch: &mut SyscallBatch,
    ) -> io::Result<Receipt> {
        socket::send_with_descriptors(self.own.as_fd(), b"d", descriptors)?;
        Ok(Receipt::new(batch, self.number, descriptors.len(), if close_on_exec { libc::MSG_CMSG_CLOEXEC } else { 0 }))
    }

    /// Passes one fd to the stub. Returns its fd number there.
    pub(super) fn import(&self, descriptor: &OwnedFd, injector: &mut dyn SyscallInjector) -> io::Result<RawFd> {
        let mut batch = SyscallBatch::new();
        let receipt = self.send(&[descriptor.as_raw_fd()], true, &mut batch)?;
        receipt.number(&injector.run(self.process, &batch)?)
    }

    /// Appends the syscall that closes the stub's end.
    pub(super) fn close(&self, batch: &mut SyscallBatch) {
        batch.require(libc::SYS_close, &[self.number.into()]);
    }
}
