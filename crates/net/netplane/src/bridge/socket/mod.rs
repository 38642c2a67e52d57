//! One socket of a program, as the bridge sees it.
//!
//! `buffers` sizes its pair and accounts for the memory, `zero_copy` avoids one copy for bulk data, and `recorded` has the `SOL_SOCKET` options that
//! the stack lacks. `table` holds all sockets, and tracks their changes for pre-copy.

pub(super) mod buffers;
pub(super) mod recorded;
pub(super) mod table;
pub(crate) mod zero_copy;

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::time::Duration;

use api::sockets::SocketKey;
use netstack::{Instant, MemoryBudget, SocketId, TcpOptions};
use serde::{Deserialize, Serialize};
use sys::fd::epoll::{Epoll, Interest};
use sys::process::seccomp::Notification;
use sys::socket;
use sys::socket::unix;

use self::buffers::{Buffer, Size};
use self::recorded::RecordedOptions;
use self::zero_copy::{InFlightSlot, ZeroCopySender};
use super::WATCHED;
use super::sockaddr::Family;

/// The kernel's TCP socket that a program has in place of the pair's end: see [`super::native`].
pub(super) struct Native {
    /// The native socket's own key. After a migration, some processes may need this socket and others the pair.
    pub(super) key: SocketKey,
    pub(super) inode: u64,
    /// The program's end of the pair.
    pub(super) pair_end: OwnedFd,
    /// Whether any process has the pair's end.
    pub(super) replaced: bool,
    /// The (PID, fd) at which the native socket was last seen. May be stale.
    pub(super) seen_at: Option<(i32, RawFd)>,
    /// The address on which the native socket listens.
    pub(super) address: SocketAddr,
    /// The loopback connection that makes the native listener readable.
    pub(super) wake_connection: Option<OwnedFd>,
    /// When the processes that hold the native listener are woken next.
    pub(super) due: Option<Instant>,
    pub(super) wake_delay: Duration,
}

/// A program's socket.
pub(super) struct Socket {
    pub(super) family: Family,
    /// Inode of the program's end, which is the same for every duplicate of it.
    pub(super) inode: u64,
    pub(super) phase: Phase,
    /// The native socket of the processes that haven't used the pair yet.
    pub(super) native: Option<Box<Native>>,
    /// Options that live outside the stack.
    pub(super) options: BridgeOptions,
    /// The (PID, fd) at which the program's end was last seen. May be stale.
    pub(super) seen_at: Option<(i32, RawFd)>,
    /// The last result that didn't reach its caller because a signal cancelled the call. When the kernel restarts the
    /// call, it gets this result instead of being executed twice.
    pub(super) undelivered: Option<Undelivered>,
    /// The pending SO_ERROR value, once the stack's socket is gone.
    pub(super) error: Option<i32>,
    /// The options of the stack's socket, saved after it is gone because the program may connect or listen again.
    pub(super) kept: Option<Box<TcpOptions>>,
    /// The program chose its own address with bind(2).
    pub(super) bound: bool,
    /// The local port of a failed connection attempt, which getsockname(2) still reports.
    pub(super) former_port: u16,
    /// The peer of a terminated connection, which SO_PEERNAME still reports.
    pub(super) former_peer: Option<SocketAddr>,
    /// The path MTU when the connection terminated, which Linux still reports.
    pub(super) path_mtu: Option<u32>,
    /// The program called shutdown(SHUT_WR).
    pub(super) shut_write: bool,
    /// The program called shutdown(SHUT_RD).
    pub(super) shut_read: bool,
}

/// The lifecycle state of a socket. All phases except [`Phase::Gone`] have a socket in the stack.
pub(super) enum Phase {
    /// Neither connected nor listening; perhaps bound.
    Idle {
        id: SocketId,
        end: End,
    },
    Listening {
        id: SocketId,
        end: End,
        listener: Listening,
    },
    Connecting {
        id: SocketId,
        end: End,
        connecting: Connecting,
    },
    Connected {
        id: SocketId,
        end: End,
        connected: Connected,
    },
    /// Connected, and served by a worker, which has our end of the pair.
    Delegated {
        id: SocketId,
    },
    /// Terminated: the stack's socket is gone, and our end was closed so that the program sees the right EOF or error.
    /// The program may still use its end. Since no event reports its close, the number of such sockets is capped.
    Gone {
        local: Option<SocketAddr>,
        ended: Ended,
    },
}

/// How a socket terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Ended {
    /// A connection attempt failed, and the next connect reports that.
    Failed,
    /// As if never connected: the program may try again.
    NotConnected,
    /// The connection failed: reads return the remaining data, then an error.
    Broken,
    /// The program shut down both directions; the peer may not have closed yet.
    Shut,
    /// Both directions reached EOF.
    Finished,
}

/// Our end of the pair, with the state that epoll's edges last reported.
pub(super) struct End {
    pub(super) fd: OwnedFd,
    /// Data, EOF or an error may be pending.
    pub(super) readable: bool,
    /// The pair has space. After clearing this, call [`End::watch_for_room`].
    pub(super) writable: bool,
    /// While EPOLLOUT is enabled for this end, the value of `written` when the pair was last full.
    last_full: Option<u64>,
    /// EPOLLRDHUP: the program shut down writing or closed its end.
    pub(super) read_hung_up: bool,
    /// EPOLLHUP: the program closed its end, or both directions are shut down.
    pub(super) hung_up: bool,
    /// A hang-up was reported since the last check whether the program closed its end.
    pub(super) perhaps_closed: bool,
    /// The send buffer of our end, which holds the program's unread data.
    pub(super) to_program: Buffer,
    /// The send buffer of the program's end.
    pub(super) from_program: Buffer,
    /// Bytes read from the pair since the bridge last counted them.
    pub(super) pulled: usize,
    /// The pair has carried an urgent byte to the program.
    pub(super) has_written_urgent: bool,
    /// Total bytes written to the pair.
    pub(super) written: u64,
    /// Zero-copy slots whose pages are queued in the pair, oldest first.
    pub(super) in_flight: VecDeque<InFlightSlot>,
    /// The program has sent urgent data, so each read must first check for the urgent mark.
    pub(super) marks: bool,
    /// How often the connection has been served recently: see [`super::data::delegation`].
    pub(super) uses: u8,
}

/// Our end of a pair on its way to another thread.
pub(super) struct DetachedEnd {
    fd: OwnedFd,
    to_program: Buffer,
    from_program: Buffer,
    written: u64,
    has_written_urgent: bool,
    marks: bool,
}

impl DetachedEnd {
    /// The end for the new thread, which must add it to its epoll instance. That reports its state again.
    pub(super) fn attach(self) -> End {
        let DetachedEnd { fd, to_program, from_program, written, has_written_urgent, marks } = self;
        End { readable: true, to_program, from_program, written, has_written_urgent, marks, ..End::new(fd) }
    }
}

impl End {
    pub(super) fn new(fd: OwnedFd) -> End {
        End {
            fd,
            readable: false,
            writable: true,
            last_full: None,
            read_hung_up: false,
            hung_up: false,
            perhaps_closed: false,
            to_program: Buffer::default(),
            from_program: Buffer::default(),
            pulled: 0,
            has_written_urgent: false,
            written: 0,
            in_flight: VecDeque::new(),
            marks: false,
            uses: 0,
        }
    }

    /// Removes the end from this thread's epoll instance. Its slots in flight get new pages.
    pub(super) fn detach(self, epoll: &Epoll) -> DetachedEnd {
        let End { fd, to_program, from_program, written, has_written_urgent, marks, .. } = self;
        // This fails only if the end was never added.
        let _ = epoll.remove(fd.as_fd());
        DetachedEnd { fd, to_program, from_program, written, has_written_urgent, marks }
    }

    /// Records an epoll event.
    pub(super) fn note(&mut self, ready: Interest) {
        let ended = Interest::READ_HANG_UP | Interest::HANG_UP | Interest::ERROR;
        self.readable |= ready.intersects(Interest::IN | ended);
        self.writable |= ready.intersects(Interest::OUT | Interest::HANG_UP | Interest::ERROR);
        self.read_hung_up |= ready.intersects(ended);
        self.hung_up |= ready.contains(Interest::HANG_UP);
        self.perhaps_closed |= ready.contains(Interest::HANG_UP);
    }

    /// Writes the in-order data of a packet of `length` bytes into the pair, if it has space, and returns how many bytes
    /// it took. `zero_copy` has the list of the sockets with slots in flight, to which this may add `key`.
    pub(super) fn deliver(
        &mut self,
        epoll: &Epoll,
        key: SocketKey,
        parts: [&[u8]; 3],
        length: usize,
        zero_copy: Option<(&ZeroCopySender, &mut Vec<SocketKey>)>,
    ) -> usize {
        if !self.writable || self.hung_up {
            return 0;
        }
        let written = match (parts, zero_copy) {
            ([[], [], payload], Some((sender, sockets))) => {
                let had_none = self.in_flight.is_empty();
                let written = self.write_zero_copy(payload, length, sender);
                if had_none && !self.in_flight.is_empty() {
                    sockets.push(key);
                }
                written
            }
            _ => self.write(&parts.map(IoSlice::new)),
        };
        // The data stays in the stack, so an error recurs when the socket is served, and is handled then.
        written.unwrap_or_else(|error| {
            self.writable &= error.kind() != io::ErrorKind::WouldBlock || self.to_program.size < Size::Large;
            self.watch_for_room(epoll, key);
            0
        })
    }

    /// Accounts for the writes to the pair since [`End::written`] was `before`.
    pub(super) fn note_pushed(&mut self, now: Instant, before: u64, budget: &MemoryBudget) {
        self.to_program.note_pushed(now, self.fd.as_fd(), before..self.written, budget);
    }

    /// The memory of the pair, as last measured.
    pub(super) fn memory(&self) -> usize {
        self.to_program.memory() + self.from_program.memory()
    }

    /// Enables EPOLLOUT if the pair is full. It stays enabled for a while, because the pair is likely to fill again.
    pub(super) fn watch_for_room(&mut self, epoll: &Epoll, key: SocketKey) {
        /// After this much data without a full pair, the program's reads stop causing events.
        const WATCH_BYTES: u64 = 2 << 20;
        if self.writable {
            if self.last_full.take_if(|at| self.written - *at > WATCH_BYTES).is_some() {
                // Further events would be harmless.
                let _ = epoll.modify(self.fd.as_fd(), key.0, WATCHED);
            }
            return;
        }
        if let Some(at) = &mut self.last_full {
            *at = self.written;
            return;
        }
        // If there is room already, that causes an event as well.
        match epoll.modify(self.fd.as_fd(), key.0, WATCHED | Interest::OUT) {
            Ok(()) => self.last_full = Some(self.written),
            Err(error) => {
                tracing::error!(%error, %key, "can't watch a socket pair for room; trying again with the next packet");
                self.writable = true;
            }
        }
    }

    /// Writes into the pair; returns how many bytes it took.
    pub(super) fn write(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let count = unix::send(self.fd.as_fd(), parts)?;
        self.written += count as u64;
        Ok(count)
    }

    /// Like [`End::write`], for an urgent byte.
    pub(super) fn write_urgent(&mut self, byte: u8) -> io::Result<usize> {
        unix::send_urgent(self.fd.as_fd(), byte)?;
        self.written += 1;
        self.has_written_urgent = true;
        Ok(1)
    }

    /// Like [`End::write`], for the payload of a packet of `length` bytes. Uses zero-copy if the payload is large
    /// enough.
    fn write_zero_copy(&mut self, payload: &[u8], length: usize, zero_copy: &ZeroCopySender) -> io::Result<usize> {
        if !ZeroCopySender::is_worthwhile(payload) {
            return self.write(&[IoSlice::new(payload)]);
        }
        if self.in_flight.is_empty() {
            // splice(2) to a socket has no per-call non-blocking flag, so our end needs O_NONBLOCK. The program's end
            // is unaffected.
            unix::set_nonblocking(self.fd.as_fd())?;
        } else {
            self.reclaim_slots();
        }
        let Some(sent) = zero_copy.send(self.fd.as_fd(), payload, length) else {
            return self.write(&[IoSlice::new(payload)]);
        };
        let (count, mut slot_in_flight) = sent?;
        self.written += count as u64;
        slot_in_flight.end = self.written;
        self.in_flight.push_back(slot_in_flight);
        Ok(count)
    }

    /// Frees the zero-copy slots whose data the program has read. Returns whether any are still in flight.
    pub(super) fn reclaim_slots(&mut self) -> bool {
        if let Ok(unread) = socket::send_memory(self.fd.as_fd()) {
            let read = self.written.saturating_sub(unread as u64);
            let settled = self.in_flight.partition_point(|slot_in_flight| slot_in_flight.end <= read);
            self.in_flight.drain(..settled).for_each(InFlightSlot::settle);
        }
        !self.in_flight.is_empty()
    }
}

#[derive(Default)]
pub(super) struct Listening {
    /// Number of signal bytes in the pair: one for each pending connection, up to [`super::calls::listen::SIGNALS_MAX`].
    pub(super) signalled: usize,
    /// Blocked accept calls, oldest first.
    pub(super) waiters: VecDeque<Waiter>,
    /// Connections that were dequeued for an accept that then failed or was cancelled. The next accept gets them first.
    pub(super) returned: VecDeque<SocketId>,
    /// See [`super::native::listing`].
    pub(super) stand_in: Option<OwnedFd>,
}

#[derive(Default)]
pub(super) struct Connecting {
    /// Number of filler bytes that keep the program's end unwritable.
    pub(super) fill: usize,
    /// Blocked connect calls.
    pub(super) waiters: Vec<Waiter>,
}

pub(super) struct Connected {
    /// The program knows that the socket is connected, from connect(2) or accept(2).
    pub(super) reported: bool,
    /// The peer's EOF has been forwarded to the program.
    pub(super) end_passed: bool,
    /// The program's EOF has been forwarded to the stack.
    pub(super) finished: bool,
}

/// A blocked syscall.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiter {
    pub(super) call: Notification,
    pub(super) deadline: Option<Instant>,
}

/// The result of a syscall that was cancelled before the reply reached it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Undelivered {
    pub(super) number: i64,
    pub(super) args: [u64; 3],
    pub(super) result: Result<i64, i32>,
}

impl Undelivered {
    pub(super) fn of(call: &Notification, result: Result<i64, i32>) -> Undelivered {
        Undelivered { number: call.number, args: [call.args[0], call.args[1], call.args[2]], result }
    }

    pub(super) fn is_result_of(&self, call: &Notification) -> bool {
        self.number == call.number && self.args[..] == call.args[..3]
    }
}

/// Socket options that are stored in the bridge instead of the stack.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BridgeOptions {
    /// SO_LINGER in seconds.
    pub(super) linger: Option<u32>,
    /// The last `l_linger` value set, which getsockopt(2) returns even while lingering is off.
    pub(super) linger_off_seconds: u32,
    /// This and the next three options act on the program's end. They are recorded to be set again after a migration.
    pub(super) receive_timeout: Option<Duration>,
    pub(super) send_timeout: Option<Duration>,
    pub(super) receive_low_water: Option<i32>,
    pub(super) priority: Option<i32>,
    /// SO_BINDTODEVICE
    pub(super) device: String,
    /// The options of [`super::options::inert`], by level and name.
    pub(super) inert: BTreeMap<(i32, i32), i32>,
    /// The options of [`self::recorded`].
    #[serde(default, skip_serializing_if = "RecordedOptions::is_empty")]
    pub(super) recorded: RecordedOptions,
    /// SO_BUF_LOCK, once the program has set it. Until then it follows from the buffer sizes that were set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) buffer_locks: Option<i32>,
    /// SO_PEEK_OFF, which acts on the program's end. An image has the offset at the time of the freeze.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) peek_offset: Option<i32>,
    /// The TCP_CONGESTION of a kernel socket, which the stack may lack.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) congestion: Option<String>,
    /// The UID of a kernel socket, on which SO_REUSEPORT depends.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) owner: Option<u32>,
}

impl Socket {
    pub(super) fn new(family: Family, inode: u64, phase: Phase) -> Socket {
        Socket {
            family,
            inode,
            phase,
            native: None,
            options: BridgeOptions::default(),
            seen_at: None,
            undelivered: None,
            error: None,
            kept: None,
            bound: false,
            former_port: 0,
            former_peer: None,
            path_mtu: None,
            shut_write: false,
            shut_read: false,
        }
    }

    /// Returns a terminated socket to the unconnected state. Unless it was bound, its local IP address is cleared; the
    /// port stays visible, as on Linux.
    pub(super) fn forget_connection(&mut self) {
        self.path_mtu = None;
        let wildcard = self.family.wildcard().ip();
        if let Phase::Gone { local, ended } = &mut self.phase {
            *ended = Ended::NotConnected;
            if !self.bound {
                *local = local.map(|local| SocketAddr::new(wildcard, local.port()));
            }
        }
    }

    pub(super) fn id(&self) -> Option<SocketId> {
        match &self.phase {
            Phase::Idle { id, .. }
            | Phase::Listening { id, .. }
            | Phase::Connecting { id, .. }
            | Phase::Connected { id, .. }
            | Phase::Delegated { id } => Some(*id),
            Phase::Gone { .. } => None,
        }
    }

    pub(super) fn end(&self) -> Option<&End> {
        match &self.phase {
            Phase::Idle { end, .. }
            | Phase::Listening { end, .. }
            | Phase::Connecting { end, .. }
            | Phase::Connected { end, .. } => Some(end),
            Phase::Delegated { .. } | Phase::Gone { .. } => None,
        }
    }

    pub(super) fn end_mut(&mut self) -> Option<&mut End> {
        match &mut self.phase {
            Phase::Idle { end, .. }
            | Phase::Listening { end, .. }
            | Phase::Connecting { end, .. }
            | Phase::Connected { end, .. } => Some(end),
            Phase::Delegated { .. } | Phase::Gone { .. } => None,
        }
    }
}
