//! Socket pairs that stubs make, and descriptors sent to a stub through one.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use sys::fds::sockets;
use sys::libc;
use sys::numbers::NumberSet;
use sys::tape::{Address, Results, Tape};

use super::super::Tapes;

/// A way for descriptors into a stub.
#[derive(Debug)]
pub(super) struct Channel {
    /// The stub.
    pub process: u32,
    /// Our end.
    own: OwnedFd,
    /// Its number in the stub.
    pub number: RawFd,
}

/// Puts a descriptor into a stub that has its own table already; its number there.
pub(crate) fn hand_over(
    process: u32,
    pid: sys::Pid,
    descriptor: BorrowedFd<'_>,
    tapes: &mut dyn Tapes,
) -> io::Result<RawFd> {
    let mut tape = Tape::new();
    let ends = pair(&mut tape, libc::SOCK_SEQPACKET);
    let [here, number] = pair_numbers(&tapes.run(process, &tape)?, ends);
    let channel = Channel { process, own: sys::process::fetch_descriptor(pid, here)?, number };
    let handed = channel.import(&descriptor.try_clone_to_owned()?, tapes);
    let mut tape = Tape::new();
    tape.require(libc::SYS_close, &[here.into()]);
    tape.require(libc::SYS_close, &[number.into()]);
    tapes.run(process, &tape)?;
    handed
}

/// Adds a socketpair(2). Returns where its numbers will be.
pub(super) fn pair(tape: &mut Tape, kind: i32) -> Address {
    let ends = tape.room(8);
    let kind = kind | libc::SOCK_CLOEXEC;
    tape.require(libc::SYS_socketpair, &[libc::AF_UNIX.into(), kind.into(), 0.into(), ends.into()]);
    ends
}

pub(super) fn pair_numbers(results: &Results, ends: Address) -> [RawFd; 2] {
    let both = results.word(ends);
    [both & 0xffff_ffff, both >> 32].map(|number| RawFd::try_from(number).unwrap_or(-1))
}

/// A message on its way, to be received on a tape.
pub(super) struct Message {
    at: Address,
    control: Address,
    count: usize,
}

impl Channel {
    /// Opens one, of a pair that the stub has made; `hard` is its limit of descriptors. The other end has a number that none of the stub's descriptors will need.
    /// Everything else in the stub's table is closed, but for the numbers that are `kept`. That is left on `tape`, which must run before the
    /// channel is used.
    pub(super) fn open(
        process: u32,
        pid: sys::Pid,
        occupied: &[RawFd],
        kept: &NumberSet<RawFd>,
        tape: &mut Tape,
        ([here, there], hard): ([RawFd; 2], u64),
    ) -> io::Result<Channel> {
        let own = sys::process::fetch_descriptor(pid, here)?;
        sockets::set_int_option(own.as_fd(), libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, 64i32 << 20)?;

        let most = RawFd::try_from(hard).unwrap_or(RawFd::MAX);
        let last = occupied.last().copied().unwrap_or(-1);
        // Above all others when the limit allows, otherwise the highest number that is free.
        let number = if last < most - 1 {
            (last + 1).max(there.max(here) + 1).min(most - 1)
        } else {
            (0..most)
                .rev()
                .find(|number| occupied.binary_search(number).is_err())
                .ok_or_else(|| io::Error::other("the process uses every descriptor that its limit allows"))?
        };
        // The soft limit is set to what it was with the others, later.
        let raised = tape.data(&[hard.to_ne_bytes(), hard.to_ne_bytes()].concat());
        tape.require(libc::SYS_prlimit64, &[0.into(), u64::from(libc::RLIMIT_NOFILE).into(), raised.into(), 0.into()]);
        if number != there {
            tape.require(libc::SYS_dup3, &[there.into(), number.into(), libc::O_CLOEXEC.into()]);
        }
        let mut left: Vec<RawFd> =
            occupied.iter().copied().filter(|number| kept.contains(number)).chain([number]).collect();
        left.sort_unstable();
        let mut from = 0;
        for number in left {
            if from < number {
                tape.require(libc::SYS_close_range, &[from.into(), (number - 1).into(), 0.into()]);
            }
            from = number + 1;
        }
        tape.require(libc::SYS_close_range, &[from.into(), u32::MAX.into(), 0.into()]);
        Ok(Channel { process, own, number })
    }

    /// Sends descriptors and puts their receipt on a tape.
    pub(super) fn send(&self, descriptors: &[RawFd], close_on_exec: bool, tape: &mut Tape) -> io::Result<Message> {
        sockets::send_with_descriptors(self.own.as_fd(), b"d", descriptors)?;
        let room = sockets::rights_message_bytes(descriptors.len());
        let control = tape.room(room);
        let byte = tape.room(1);
        // struct iovec.
        let part = tape.data(&[0u64.to_ne_bytes(), 1u64.to_ne_bytes()].concat());
        tape.link(part, byte);
        // struct msghdr: name, its length, iov, iovlen, control, controllen, flags.
        let words = [0u64, 0, 0, 1, 0, room as u64, 0];
        let header = tape.data(&words.map(u64::to_ne_bytes).concat());
        tape.link(header.plus(16), part);
        tape.link(header.plus(32), control);
        let flags = libc::MSG_DONTWAIT | if close_on_exec { libc::MSG_CMSG_CLOEXEC } else { 0 };
        tape.require(libc::SYS_recvmsg, &[self.number.into(), header.into(), flags.into()]);
        Ok(Message { at: header, control, count: descriptors.len() })
    }

    /// Puts one descriptor into the stub; its number there.
    pub(super) fn import(&self, descriptor: &OwnedFd, tapes: &mut dyn Tapes) -> io::Result<RawFd> {
        let mut tape = Tape::new();
        let message = self.send(&[descriptor.as_raw_fd()], true, &mut tape)?;
        let results = tapes.run(self.process, &tape)?;
        message.numbers(&results)?.first().copied().ok_or_else(|| io::Error::other("no descriptor came"))
    }

    /// Adds what closes the stub's end.
    pub(super) fn close(&self, tape: &mut Tape) {
        tape.require(libc::SYS_close, &[self.number.into()]);
    }
}

impl Message {
    /// The numbers that its descriptors got.
    pub(super) fn numbers(&self, results: &Results) -> io::Result<Vec<RawFd>> {
        let flags = results.data(self.at.plus(48), 4);
        let truncated = flags.first().is_none_or(|low| i32::from(*low) & libc::MSG_CTRUNC != 0);
        let body = results.data(self.control.plus(16), self.count * 4);
        if truncated || body.len() != self.count * 4 {
            return Err(io::Error::other("descriptors were lost on their way into a process; is its limit too low?"));
        }
        Ok(body.chunks_exact(4).map(|bytes| i32::from_ne_bytes([bytes[0], bytes[1], bytes[2], bytes[3]])).collect())
    }
}
