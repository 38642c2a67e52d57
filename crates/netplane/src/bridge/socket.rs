//! One socket of a program, as the bridge sees it.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd, RawFd};
use std::time::Duration;

use api::sockets::SocketKey;
use netstack::{Instant, SocketId, TcpOptions};
use serde::{Deserialize, Serialize};
use sys::fd::epoll::{Epoll, Interest};
use sys::process::seccomp::Notification;
use sys::socket;
use sys::socket::unix;

use super::WATCHED;
use super::recorded::RecordedOptions;
use super::sockaddr::Family;
use super::zero_copy::{InFlightSlot, ZeroCopySender};

/// The kernel's TCP socket that a program has in place of the pair's end: see [`super::native`].
pub(super) struct Native {
    /// The native socket's own key: after a move some processes may have to get this socket, and others the pair.
    pub(super) key: SocketKey,
    pub(super) inode: u64,
    /// The program's end of the pair.
    pub(super) pair_end: OwnedFd,
    /// A process has the pair's end.
    pub(super) replaced: bool,
    /// A process and its number for it, when last seen. May be out of date.
    pub(super) seen_at: Option<(i32, RawFd)>,
    /// The port on which it listens.
    pub(super) port: u16,
    /// The connection that makes it readable.
    pub(super) wake_connection: Option<OwnedFd>,
    /// When the processes with the native listener are woken next, and how long a connection waits for that.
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
    /// A process and its number for the program's end, when last seen. May be out of date.
    pub(super) seen_at: Option<(i32, RawFd)>,
    /// The last answer that didn't reach its caller, because a signal cancelled the call first. The kernel restarts the
    /// call, which must then not find its own effects in the way.
    pub(super) undelivered: Option<Undelivered>,
    /// What SO_ERROR returns next, once the stack's socket is gone.
    pub(super) error: Option<i32>,
    /// The options of the stack's socket, once that is gone: the program may connect or listen again.
    pub(super) kept: Option<Box<TcpOptions>>,
    /// The program chose its own address with bind(2).
    pub(super) bound: bool,
    /// The port of an attempt to connect that failed, which getsockname(2) goes on showing.
    pub(super) former_port: u16,
    /// The path's MTU when the connection ended, which Linux goes on showing.
    pub(super) path_mtu: Option<u32>,
    /// The program shut its writing half.
    pub(super) shut_write: bool,
    /// The program shut its reading half.
    pub(super) shut_read: bool,
}

/// Where a socket is in its life. Everything but [`Phase::Gone`] has a socket in the stack and our end of the pair.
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
    /// Ended: the stack's socket is gone, and our end was closed in a way that shows the program how the socket ended.
    /// The program may still hold its end and make calls on it. Nothing reports when the program closes that end, so
    /// only so many of these sockets are remembered.
    Gone {
        local: Option<SocketAddr>,
        ended: Ended,
    },
}

/// How a socket ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Ended {
    /// A connection attempt failed, and the next connect reports that.
    Failed,
    /// As if never connected: the program may try again.
    NotConnected,
    /// The connection broke: reads give what was received, then an error.
    Broken,
    /// The program shut both directions; the peer may not be done.
    Shut,
    /// Both directions came to their end.
    Finished,
}

/// The send buffer of a program's end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProgramBuffer {
    /// The buffer has the kernel's default size.
    Small,
    /// The buffer should be larger.
    NeedsGrowth,
    /// The buffer has grown, or can't grow.
    Settled,
}

/// Our end of the pair, with the state that epoll's edges last reported.
pub(super) struct End {
    pub(super) fd: OwnedFd,
    /// Bytes, an end of file or an error may wait to be read.
    pub(super) readable: bool,
    /// Bytes may be written. Once it is false [`End::watch_for_room`] has to be called.
    pub(super) writable: bool,
    /// An event reports when there is room again.
    room_watched: bool,
    /// The program shut its writing half, or is gone.
    pub(super) read_hung_up: bool,
    /// Both halves are shut: the program is gone, unless we and it shut one half each, or it shut both.
    pub(super) hung_up: bool,
    /// The program has shut both halves, and may have closed its end since it was last looked for.
    pub(super) perhaps_closed: bool,
    /// Its send buffer, which holds what the program hasn't read, has the kernel's default size.
    pub(super) small: bool,
    /// Bytes read from the pair since the bridge last counted them.
    pub(super) pulled: usize,
    /// How far the program's own send buffer has come.
    pub(super) program_buffer: ProgramBuffer,
    /// Bytes ever written into the pair.
    pub(super) written: u64,
    /// Lent slots in the pair's queue, oldest first.
    pub(super) in_flight: VecDeque<InFlightSlot>,
    /// The program has sent urgent data: from then on each read looks for the mark first.
    pub(super) marks: bool,
}

impl End {
    pub(super) fn new(fd: OwnedFd) -> End {
        End {
            fd,
            readable: false,
            writable: true,
            room_watched: false,
            read_hung_up: false,
            hung_up: false,
            perhaps_closed: false,
            small: true,
            pulled: 0,
            program_buffer: ProgramBuffer::Small,
            written: 0,
            in_flight: VecDeque::new(),
            marks: false,
        }
    }

    /// Makes sure that an event reports when a full pair has room again. The event stays enabled, because a pair that
    /// was full once is likely to be full again.
    pub(super) fn watch_for_room(&mut self, epoll: &Epoll, key: SocketKey) {
        if self.writable || self.room_watched {
            return;
        }
        // If there is room already, that causes an event as well.
        match epoll.modify(self.fd.as_fd(), key.0, WATCHED | Interest::OUT) {
            Ok(()) => self.room_watched = true,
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

    /// As [`End::write`], for the payload of a packet of `length` bytes, which is lent if that pays.
    pub(super) fn write_zero_copy(
        &mut self,
        payload: &[u8],
        length: usize,
        zero_copy: &ZeroCopySender,
    ) -> io::Result<usize> {
        if !ZeroCopySender::is_worthwhile(payload) {
            return self.write(&[IoSlice::new(payload)]);
        }
        if self.in_flight.is_empty() {
            // Lending has no flag that makes a single call non-blocking, so our end has to be. The program's end is
            // another file.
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

    /// Frees the lent slots that the program has read.
    pub(super) fn reclaim_slots(&mut self) {
        let Ok(unread) = socket::send_memory(self.fd.as_fd()) else {
            return;
        };
        let read = self.written.saturating_sub(unread as u64);
        let settled = self.in_flight.partition_point(|slot_in_flight| slot_in_flight.end <= read);
        self.in_flight.drain(..settled).for_each(InFlightSlot::settle);
    }
}

#[derive(Default)]
pub(super) struct Listening {
    /// Bytes in the pair, one for each waiting connection up to [`super::listen::SIGNALS_MAX`].
    pub(super) signalled: usize,
    /// Calls of accept that wait for a connection, in order of arrival.
    pub(super) waiters: VecDeque<Waiter>,
    /// Connections that were accepted for a caller that had gone; first in line for the next.
    pub(super) returned: VecDeque<SocketId>,
}

#[derive(Default)]
pub(super) struct Connecting {
    /// Bytes put into the program's end so that it isn't writable.
    pub(super) fill: usize,
    /// Calls of connect that wait.
    pub(super) waiters: Vec<Waiter>,
}

pub(super) struct Connected {
    /// connect(2) has reported that to the program, or the connection was accepted.
    pub(super) reported: bool,
    /// The peer's end of file has been passed on.
    pub(super) end_passed: bool,
    /// The program's end of file has been passed on.
    pub(super) finished: bool,
}

/// A held call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Waiter {
    pub(super) call: Notification,
    pub(super) deadline: Option<Instant>,
}

/// An answer that was lost.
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

    pub(super) fn is_answer_to(&self, call: &Notification) -> bool {
        self.number == call.number && self.args[..] == call.args[..3]
    }
}

/// Options that are not the stack's.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BridgeOptions {
    /// SO_LINGER in seconds.
    pub(super) linger: Option<u32>,
    /// The program's SO_LINGER seconds while lingering is off, which getsockopt shows.
    pub(super) linger_off_seconds: u32,
    /// Set on the program's end itself, and remembered to be set again after a move.
    pub(super) receive_timeout: Option<Duration>,
    pub(super) send_timeout: Option<Duration>,
    pub(super) receive_low_water: Option<i32>,
    pub(super) priority: Option<i32>,
    /// SO_BINDTODEVICE
    pub(super) device: String,
    /// Options with no effect here, by level and name: what was set is what is read.
    pub(super) inert: BTreeMap<(i32, i32), i32>,
    /// The same for most options of level `SOL_SOCKET`.
    #[serde(default, skip_serializing_if = "RecordedOptions::is_empty")]
    pub(super) recorded: RecordedOptions,
    /// SO_BUF_LOCK, once the program has set it. Until then it follows from the buffer sizes that were set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) buffer_locks: Option<i32>,
    /// SO_PEEK_OFF, which acts on the program's end. An image has the offset at the time of the freeze.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) peek_offset: Option<i32>,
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
            path_mtu: None,
            shut_write: false,
            shut_read: false,
        }
    }

    /// An ended socket is as if it had never been connected. The address was chosen for that one connection; its port is
    /// still shown, as Linux does.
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
            | Phase::Connected { id, .. } => Some(*id),
            Phase::Gone { .. } => None,
        }
    }

    pub(super) fn end(&self) -> Option<&End> {
        match &self.phase {
            Phase::Idle { end, .. }
            | Phase::Listening { end, .. }
            | Phase::Connecting { end, .. }
            | Phase::Connected { end, .. } => Some(end),
            Phase::Gone { .. } => None,
        }
    }

    pub(super) fn end_mut(&mut self) -> Option<&mut End> {
        match &mut self.phase {
            Phase::Idle { end, .. }
            | Phase::Listening { end, .. }
            | Phase::Connecting { end, .. }
            | Phase::Connected { end, .. } => Some(end),
            Phase::Gone { .. } => None,
        }
    }
}
