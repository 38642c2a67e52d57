//! Copies data between a socket pair and the stack, and handles the termination of connections.
//!
//! Back-pressure works in both directions. If the stack is full, data stays in the pair and blocks the program. If the
//! pair is full, data stays in the stack and closes the receive window.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut};
use std::os::fd::AsFd;

use netstack::{Handled, Instant, RxPacket, Shutdown, SocketError, SocketId, State};
use sys::fd;
use sys::socket::unix::{self, Half, Receive};

use crate::bridge::socket::buffers::unsent_max;
use crate::bridge::socket::zero_copy::ZeroCopySender;
use crate::bridge::socket::{Connected, End, Ended, Phase, Socket};
use crate::bridge::{Bridge, errno};
use crate::stack::Stack;
use api::sockets::SocketKey;

/// The result of reading from the pair.
#[derive(Debug, PartialEq, Eq)]
enum Pulled {
    /// The pair is empty, or the stack is full.
    Pending,
    /// The program shut down writing or closed its end.
    End,
    /// The program closed its end with unread data.
    Reset,
}

/// The result of writing to the pair.
#[derive(Debug, PartialEq, Eq)]
enum Pushed {
    /// Everything received so far has been handed over.
    All,
    /// The pair is full.
    Pending,
}

/// The state of a connection after data was copied in both directions.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::bridge) enum StreamState {
    Open,
    /// The program closed its last descriptor.
    Closed {
        reset: bool,
    },
    /// Both directions reached EOF. The program may still have the socket open.
    Finished,
    Broken(SocketError),
}

impl Bridge {
    /// Handles a received packet. In-order data is written directly from the packet to the pair, if the pair has space.
    pub(crate) fn handle_packet(&mut self, packet: RxPacket<'_>, zero_copy: &ZeroCopySender) -> Handled {
        let Bridge { stack, budget, now, sockets, by_id, zero_copy_sockets, spliced, epoll, delegation, .. } = self;
        stack.handle_packet_with(*now, packet, &mut |id, parts| {
            let Some(&key) = by_id.get(&id) else { return 0 };
            let Some(Socket { phase: Phase::Connected { end, .. }, shut_read: false, .. }) = sockets.get_mut(&key)
            else {
                return 0;
            };
            delegation.note_use(key, end);
            let before = end.written;
            let count = end.deliver(
                epoll,
                key,
                parts,
                packet.data.len(),
                (!*spliced).then_some((zero_copy, &mut *zero_copy_sockets)),
            );
            end.note_pushed(*now, before, budget);
            count
        })
    }

    /// Whether more than one socket has zero-copy slots in flight, as of the last [`Bridge::reclaim_slots`].
    pub(crate) fn has_several_zero_copy_sockets(&self) -> bool {
        self.zero_copy_sockets.len() > 1
    }

    /// Frees the zero-copy slots whose data the programs have read.
    pub(crate) fn reclaim_slots(&mut self) {
        let Bridge { sockets, zero_copy_sockets, .. } = self;
        zero_copy_sockets.retain(|key| sockets.get_mut(key).and_then(Socket::end_mut).is_some_and(End::reclaim_slots));
    }

    pub(in crate::bridge) fn serve_connected(&mut self, key: SocketKey) {
        let Some(socket) = self.sockets.get_mut(&key) else {
            return;
        };
        let (shut_read, shut_write) = (socket.shut_read, socket.shut_write);
        let may_have_closed = socket.end_mut().is_some_and(|end| std::mem::take(&mut end.perhaps_closed));
        let has_closed = shut_read && shut_write && may_have_closed && self.has_closed(key);
        let Some(socket) = self.sockets.get_mut(&key) else {
            return;
        };
        let Phase::Connected { id, end, connected } = &mut socket.phase else {
            return;
        };
        let id = *id;
        let verdict = move_bytes(&mut self.stack, self.now, id, end, connected, shut_read, shut_write);
        let verdict = match verdict {
            StreamState::Open if has_closed && connected.finished => StreamState::Closed { reset: false },
            verdict => verdict,
        };
        self.pulled += std::mem::take(&mut end.pulled);
        end.watch_for_room(&self.epoll, key);
        self.delegation.note_use(key, end);
        self.conclude(key, verdict);
    }

    /// Acts on the state of a connection.
    pub(in crate::bridge) fn conclude(&mut self, key: SocketKey, verdict: StreamState) {
        let Some(socket) = self.sockets.get_mut(&key) else {
            return;
        };
        let Phase::Connected { id, ref end, .. } = socket.phase else {
            return;
        };
        match verdict {
            StreamState::Open => {
                let buffer = &end.from_program;
                if buffer.needs_resize() || buffer.notsent_lowat != self.stack.tcp_options(id).notsent_lowat {
                    self.resize_program_buffer(key);
                }
            }
            StreamState::Closed { reset } => {
                let reset = reset || socket.options.linger == Some(0) || self.stack.status(id).readable > 0;
                self.remove(key);
                if reset {
                    // Defer the reset until the data written earlier is sent, which Linux would have done immediately.
                    self.resets.push(id);
                } else {
                    self.stack.tcp_close(self.now, id);
                }
            }
            StreamState::Finished => {
                self.set_gone(key, Ended::Finished);
                self.stack.tcp_close(self.now, id);
            }
            StreamState::Broken(error) => {
                self.stack.take_error(id);
                self.break_pair(key, errno(error), Ended::Broken);
                self.stack.tcp_close(self.now, id);
            }
        }
    }

    /// Gives the program's end the size that its rate and its options call for.
    pub(in crate::bridge) fn resize_program_buffer(&mut self, key: SocketKey) {
        let Some(Socket { phase: Phase::Connected { id, end, .. }, .. }) = self.sockets.get_mut(&key) else { return };
        let (size, options) = (end.from_program.resize(), self.stack.tcp_options(*id));
        end.from_program.notsent_lowat = options.notsent_lowat;
        let chosen = options.send_buffer.into_iter().chain(unsent_max(options)).min();
        // The search for a closed end would scan all descriptors.
        if !end.read_hung_up
            && let Some(theirs) = self.program_end(key)
        {
            size.apply(theirs.as_fd(), chosen);
        }
    }

    /// Measures the pairs that had data, because a program's reads cause no event.
    pub(crate) fn measure_pairs(&mut self) {
        let holding = self.sockets.iter().filter(|(_, socket)| socket.end().is_some_and(|end| end.memory() > 0));
        for key in Vec::from_iter(holding.map(|(key, _)| *key)) {
            let Some(end) = self.sockets.get_mut(&key).and_then(Socket::end_mut) else { continue };
            end.to_program.measure_unread(end.fd.as_fd(), &self.budget);
            end.from_program.measure_unsent(end.fd.as_fd(), &self.budget);
        }
    }

    /// The memory of a connection's pair, as last measured.
    pub(crate) fn pair_memory(&self, id: SocketId) -> usize {
        self.key_of(id).and_then(|key| self.sockets.get(&key)?.end()).map_or(0, End::memory)
    }

    /// Closes our end so that the program gets an error after reading the remaining data. This relies on Unix sockets
    /// reporting ECONNRESET when the other end is closed with unread data.
    ///
    /// For EPIPE (a reset after the peer's FIN), writers get EPIPE and readers still get EOF.
    pub(in crate::bridge) fn break_pair(&mut self, key: SocketKey, number: i32, ended: Ended) {
        if number == libc::EPIPE {
            if let Some(end) = self.sockets.get_mut(&key).and_then(Socket::end_mut) {
                discard(end);
            }
            if let Some(socket) = self.sockets.get_mut(&key) {
                socket.error = Some(number);
            }
            self.set_gone(key, ended);
            return;
        }
        let unread = |bridge: &Bridge| {
            let end = bridge.sockets.get(&key).and_then(Socket::end);
            end.is_some_and(|end| fd::bytes_waiting(end.fd.as_fd()).is_ok_and(|count| count > 0))
        };
        if !unread(self) {
            let sent = self.program_end(key).map(|end| unix::send(end.as_fd(), &[IoSlice::new(b"x")]));
            if !matches!(sent, Some(Ok(1))) {
                tracing::debug!(%key, "the program sees the end of the stream instead of a reset");
            }
        }
        if let Some(socket) = self.sockets.get_mut(&key) {
            socket.error = Some(number);
        }
        self.set_gone(key, ended);
    }
}

/// Copies data in both directions, and passes on EOF.
pub(in crate::bridge) fn move_bytes(
    stack: &mut Stack,
    now: Instant,
    id: SocketId,
    end: &mut End,
    connected: &mut Connected,
    shut_read: bool,
    shut_write: bool,
) -> StreamState {
    let (written, taken) = (end.written, end.pulled);
    let pushed = push(stack, now, id, end, shut_read);
    end.note_pushed(now, written, &stack.budget);
    let pulled = if end.readable && !connected.finished { pull(stack, now, id, end) } else { Pulled::Pending };
    let is_behind = end.readable && !connected.finished && pulled == Pulled::Pending;
    end.from_program.note_pulled(now, end.pulled - taken, is_behind, &stack.budget, || stack.is_looped(id));
    match pulled {
        Pulled::Pending => {}
        Pulled::Reset => return StreamState::Closed { reset: true },
        // Every shutdown(2) is intercepted, so EOF without one means a close.
        Pulled::End if !shut_write => return StreamState::Closed { reset: false },
        Pulled::End => {
            connected.finished = true;
            let _ = stack.tcp_shutdown(now, id, Shutdown::Write);
        }
    }
    if connected.finished && end.hung_up && !connected.end_passed && !shut_read {
        return StreamState::Closed { reset: closed_unread(end) };
    }
    let status = stack.status(id);
    if pushed == Pushed::All && status.readable == 0 {
        if let Some(error) = status.error {
            return StreamState::Broken(error);
        }
        let over = status.peer_closed || status.state == State::Closed;
        if over && !connected.end_passed {
            connected.end_passed = true;
            drop(unix::shutdown(end.fd.as_fd(), Half::Write));
        }
    }
    if connected.finished && connected.end_passed { StreamState::Finished } else { StreamState::Open }
}

/// Moves bytes from the pair into the stack's send buffer.
fn pull(stack: &mut Stack, now: Instant, id: SocketId, end: &mut End) -> Pulled {
    loop {
        if stack.status(id).send_space == 0 {
            return if end.read_hung_up { look_for_end(end) } else { Pulled::Pending };
        }
        if end.marks {
            // A read of an empty pair could pass an urgent mark that arrives after the check.
            if !end.read_hung_up && fd::bytes_waiting(end.fd.as_fd()).is_ok_and(|count| count == 0) {
                end.readable = false;
                return Pulled::Pending;
            }
            if let Some(byte) = unix::receive_urgent_at_mark(end.fd.as_fd()) {
                // If the connection accepts no more data, that is handled below.
                let _ = stack.tcp_send_urgent(now, id, byte);
                continue;
            }
        }
        let mut outcome = Ok(0);
        let mut offered = 0;
        let sent = stack.tcp_send_with(now, id, |[first, second]| {
            offered = first.len() + second.len();
            outcome =
                unix::receive(end.fd.as_fd(), &mut [IoSliceMut::new(first), IoSliceMut::new(second)], Receive::empty());
            *outcome.as_ref().unwrap_or(&0)
        });
        if sent.is_err() {
            // The connection accepts no more data. Leave the data unread, since that makes the coming close look like a
            // reset to the program. Only a close by the program needs handling here.
            return if end.hung_up { discard(end) } else { Pulled::Pending };
        }
        end.pulled += sent.unwrap_or(0);
        match outcome {
            Ok(0) => return Pulled::End,
            // A short read means that the pair is empty and the next write causes an edge. This doesn't hold with
            // urgent data, because a read also stops at the urgent mark.
            Ok(count) if count < offered && !end.read_hung_up && !end.marks => {
                end.readable = false;
                return Pulled::Pending;
            }
            Ok(_) => {}
            Err(error) => match interpret(&error, end) {
                Some(pulled) => return pulled,
                None => continue,
            },
        }
    }
}

/// Interprets a read error. `None` means retry.
fn interpret(error: &io::Error, end: &mut End) -> Option<Pulled> {
    match error.kind() {
        ErrorKind::WouldBlock => {
            end.readable = false;
            Some(Pulled::Pending)
        }
        ErrorKind::Interrupted => None,
        ErrorKind::ConnectionReset => Some(Pulled::Reset),
        _ => Some(Pulled::End),
    }
}

/// Checks for EOF without consuming data. Used when the stack's send buffer is full.
fn look_for_end(end: &mut End) -> Pulled {
    if fd::bytes_waiting(end.fd.as_fd()).is_ok_and(|count| count > 0) {
        return Pulled::Pending;
    }
    discard(end)
}

/// Reads and drops everything up to the end of the stream.
fn discard(end: &mut End) -> Pulled {
    let mut block = [0u8; 4096];
    loop {
        match unix::receive(end.fd.as_fd(), &mut [IoSliceMut::new(&mut block)], Receive::empty()) {
            Ok(0) => return Pulled::End,
            Ok(_) => {}
            Err(error) => {
                if let Some(pulled) = interpret(&error, end) {
                    return pulled;
                }
            }
        }
    }
}

/// Whether a program that had shut down writing then closed the socket with unread data.
fn closed_unread(end: &mut End) -> bool {
    discard(end) == Pulled::Reset
}

/// Moves received bytes into the pair.
fn push(stack: &mut Stack, now: Instant, id: SocketId, end: &mut End, shut_read: bool) -> Pushed {
    let mut unwanted = shut_read;
    loop {
        let status = stack.status(id);
        if status.urgent.is_some_and(|urgent| urgent.ahead == 0 && urgent.available)
            && let Some(pushed) = push_urgent(stack, now, id, end, shut_read, &mut unwanted)
        {
            return pushed;
        }
        if status.readable == 0 {
            return Pushed::All;
        }
        if !end.writable && !unwanted {
            return Pushed::Pending;
        }
        // With SO_OOBINLINE, the urgent byte is part of the stream.
        let is_urgent = status.urgent.is_some_and(|urgent| urgent.ahead == 0) && stack.tcp_options(id).oob_inline;
        let mut outcome = Ok(0);
        let taken = stack.tcp_recv_with(now, id, |[first, second]| {
            if unwanted {
                return first.len() + second.len();
            }
            outcome = match first.first() {
                Some(&byte) if is_urgent => end.write_urgent(byte),
                _ => end.write(&[IoSlice::new(first), IoSlice::new(second)]),
            };
            *outcome.as_ref().unwrap_or(&0)
        });
        if taken.is_err() {
            return Pushed::All;
        }
        match outcome {
            Ok(_) => {}
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock => {
                    let Some(size) = end.to_program.grow(now, &stack.budget, || stack.is_looped(id)) else {
                        end.to_program.measure_unread(end.fd.as_fd(), &stack.budget);
                        end.writable = false;
                        return Pushed::Pending;
                    };
                    size.apply(end.fd.as_fd(), stack.tcp_options(id).receive_buffer);
                }
                ErrorKind::Interrupted => {}
                // The program has closed its end, which `pull` notices. The bytes that remain in the stack show that
                // the program left data unread.
                _ if end.hung_up || !shut_read => return Pushed::Pending,
                _ => unwanted = true,
            },
        }
    }
}

/// Writes the next byte, which is urgent, to the pair with MSG_OOB. Returns `None` if the caller can continue.
fn push_urgent(
    stack: &mut Stack,
    now: Instant,
    id: SocketId,
    end: &mut End,
    shut_read: bool,
    unwanted: &mut bool,
) -> Option<Pushed> {
    if !end.writable && !*unwanted {
        return Some(Pushed::Pending);
    }
    let byte = stack.tcp_recv_urgent(id, true)?;
    if !*unwanted && let Err(error) = end.write_urgent(byte) {
        match error.kind() {
            ErrorKind::WouldBlock => {
                end.writable = false;
                return Some(Pushed::Pending);
            }
            _ if end.hung_up || !shut_read => return Some(Pushed::Pending),
            _ => *unwanted = true,
        }
    }
    stack.tcp_recv_urgent(id, false);
    // An empty read steps over the byte, which SO_OOBINLINE would otherwise deliver again if it were set now.
    let _ = stack.tcp_recv_with(now, id, |_| 0);
    None
}
