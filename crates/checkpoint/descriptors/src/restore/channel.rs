//! Passes fds to a stub over a socket pair that the stub creates.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use rustc_hash::FxHashSet;
use sys::inject::{Address, Results, SyscallBatch};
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

/// A sent message that a syscall batch is to receive.
pub(super) struct Message {
    at: Address,
    control: Address,
    count: usize,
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
    ) -> io::Result<Message> {
        socket::send_with_descriptors(self.own.as_fd(), b"d", descriptors)?;
        let room = socket::rights_message_bytes(descriptors.len());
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
        let flags = libc::MSG_DONTWAIT | if close_on_exec { libc::MSG_CMSG_CLOEXEC } else { 0 };
        batch.require(libc::SYS_recvmsg, &[self.number.into(), header.into(), flags.into()]);
        Ok(Message { at: header, control, count: descriptors.len() })
    }

    /// Passes one fd to the stub. Returns its fd number there.
    pub(super) fn import(&self, descriptor: &OwnedFd, injector: &mut dyn SyscallInjector) -> io::Result<RawFd> {
        let mut batch = SyscallBatch::new();
        let message = self.send(&[descriptor.as_raw_fd()], true, &mut batch)?;
        let results = injector.run(self.process, &batch)?;
        message.numbers(&results)?.first().copied().ok_or_else(|| io::Error::other("no descriptor was received"))
    }

    /// Appends the syscall that closes the stub's end.
    pub(super) fn close(&self, batch: &mut SyscallBatch) {
        batch.require(libc::SYS_close, &[self.number.into()]);
    }
}

impl Message {
    /// The fd numbers that the stub received.
    pub(super) fn numbers(&self, results: &Results) -> io::Result<Vec<RawFd>> {
        let flags = results.data(self.at.plus(48), 4);
        let truncated = flags.first().is_none_or(|low| i32::from(*low) & libc::MSG_CTRUNC != 0);
        let body = results.data(self.control.plus(16), self.count * 4);
        if truncated || body.len() != self.count * 4 {
            return Err(io::Error::other(
                "a process didn't receive all of its descriptors; is its RLIMIT_NOFILE too low?",
            ));
        }
        Ok(body.chunks_exact(4).map(|bytes| i32::from_ne_bytes([bytes[0], bytes[1], bytes[2], bytes[3]])).collect())
    }
}
