//! Recreates one connection with `TCP_REPAIR`, and with segments in the peer's name for the state that it can't set.
//!
//! The socket's own segments are dropped during [`Repair::rebuild`]. They are kept from [`Repair::resume`] on.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use libc::{IPPROTO_TCP, SOL_SOCKET};
use netstack::State;
use netstack::portable::{Connection, Content};
use nix::sys::socket::MsgFlags;
use sys::net::kernel_tcp::Injector;
use sys::socket::unix::{self, Half};
use sys::socket::{self, set_int_option};

use super::ports::{EphemeralPorts, REPAIR_ON, leave_repair};
use crate::bridge::{Connect, Family, abi};

// linux/tcp.h
const RECV_QUEUE: i32 = 1;
const SEND_QUEUE: i32 = 2;
const TCPOPT_MSS: u32 = 2;
const TCPOPT_WINDOW: u32 = 3;
const TCPOPT_SACK_PERM: u32 = 4;
const TCPOPT_TIMESTAMP: u32 = 8;

/// Both windows are at least this large during the repair.
const WINDOW: u32 = 1 << 17;
/// Halves of the default and the maximum of `net.ipv4.tcp_rmem`, and of the maximum of `tcp_wmem`. The kernel doubles a size.
const RECEIVE_BUFFER: usize = 64 << 10;
const RECEIVE_BUFFER_MAX: usize = 3 << 20;
const SEND_BUFFER_MAX: usize = 2 << 20;

/// A socket and the connection that it gets.
pub(super) struct Repair<'a> {
    pub fd: BorrowedFd<'a>,
    pub family: Family,
    pub ports: EphemeralPorts,
    pub connection: &'a Connection,
    pub injector: &'a Injector<'a>,
    /// Whether the socket may get data to send later.
    pub is_early: bool,
}

/// Silently drops a socket's connection, and leaves it bound and in repair mode. This makes epoll poll it again.
pub(super) fn disconnect(fd: BorrowedFd<'_>) -> io::Result<()> {
    set_int_option(fd, IPPROTO_TCP, libc::TCP_REPAIR, REPAIR_ON)?;
    socket::connect(fd, &[0; 16])
}

/// Sets the size of a buffer without disabling its autotuning.
pub(super) fn resize(fd: BorrowedFd<'_>, option: i32, bytes: usize) -> io::Result<()> {
    set_int_option(fd, SOL_SOCKET, option, i32::try_from(bytes).unwrap_or(i32::MAX))?;
    set_int_option(fd, SOL_SOCKET, abi::SO_BUF_LOCK, 0)
}

/// Adds data to the receive queue of an early socket, which then has `total` bytes.
pub(super) fn append_unread(fd: BorrowedFd<'_>, bytes: &[u8], total: usize) -> io::Result<()> {
    if 2 * total > RECEIVE_BUFFER {
        resize(fd, libc::SO_RCVBUFFORCE, 2 * total)?;
    }
    set_int_option(fd, IPPROTO_TCP, libc::TCP_REPAIR, REPAIR_ON)?;
    set_int_option(fd, IPPROTO_TCP, libc::TCP_REPAIR_QUEUE, RECV_QUEUE)?;
    send(fd, bytes, MsgFlags::empty())?;
    leave_repair(fd)?;
    // Its listener comes later.
    super::set_reuse(fd, true)
}

/// Adds data to the send queue of an early socket whose window is closed, and which then has `total` bytes.
pub(super) fn append_unsent(fd: BorrowedFd<'_>, parts: [&[u8]; 2], total: usize, notsent_lowat: u32) -> io::Result<()> {
    resize(fd, libc::SO_SNDBUFFORCE, total + RECEIVE_BUFFER)?;
    set_int_option(fd, IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, i32::MAX)?;
    parts.into_iter().try_for_each(|part| send(fd, part, MsgFlags::empty()))?;
    set_int_option(fd, IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, notsent_lowat.cast_signed())
}

/// Fails if the connection has timed out.
pub(super) fn ensure_connected(fd: BorrowedFd<'_>) -> io::Result<()> {
    nix::sys::socket::getpeername::<nix::sys::socket::SockaddrStorage>(fd.as_raw_fd())?;
    Ok(())
}

fn send(fd: BorrowedFd<'_>, mut bytes: &[u8], flags: MsgFlags) -> io::Result<()> {
    while !bytes.is_empty() {
        bytes = &bytes
            [nix::sys::socket::send(fd.as_raw_fd(), bytes, flags | MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL)?..];
    }
    Ok(())
}

/// Injects a keepalive probe.
pub(super) fn draw_ack(injector: &Injector<'_>, it: &Connection, snd_wnd: u32) -> io::Result<()> {
    let probe = it.peer_segment(Content::Ack, it.rcv_nxt.wrapping_sub(1), it.snd_una, snd_wnd);
    injector.deliver((it.local, it.remote), &probe)
}

impl Repair<'_> {
    /// Restores the state that the peer knows. The socket must be bound and in repair mode.
    pub fn rebuild(&self, connect: Connect) -> io::Result<()> {
        let it = self.connection;
        match (it.state, connect) {
            (State::SynSent, _) => return Ok(()),
            (_, Connect::Failed) => {
                self.start_handshake(1)?;
                return self.reset(0, 2);
            }
            _ => {}
        }
        if !it.written.bytes.is_empty() {
            // The socket's or the namespace's limit on unsent data would keep the queue from being filled.
            self.set(libc::TCP_NOTSENT_LOWAT, i32::MAX)?;
        }
        self.size_buffers(2 * it.unread.bytes.len(), it.written.bytes.len() + RECEIVE_BUFFER)?;
        let first = it.snd_una.wrapping_sub((it.state == State::FinWait2).into());
        self.establish(first, connect)?;
        self.fill_receive_queue(first)?;

        // A FIN that wasn't sent follows the peer's in any case.
        let is_fin_sent = it.outstanding > it.written.bytes.len() || it.state == State::FinWait2;
        let is_fin_first = it.state == State::Closing && is_fin_sent;
        let receive_fin = || self.inject(Content::Fin, it.rcv_nxt.wrapping_sub(1), first);
        if it.has_received_fin && !is_fin_first {
            receive_fin()?;
        }
        let is_finished = it.state == State::Closed && it.has_received_fin && it.error.is_none();
        if it.outstanding > 0 || is_fin_sent || is_finished {
            self.set(libc::TCP_REPAIR_QUEUE, SEND_QUEUE)?;
            self.write(0..self.sent())?;
        }
        if is_fin_sent || is_finished {
            unix::shutdown(self.fd, Half::Write)?;
        }
        if is_fin_first {
            receive_fin()?;
        } else if is_finished || it.state == State::FinWait2 {
            self.inject(Content::Ack, it.rcv_nxt, first.wrapping_add(1))?;
        } else if it.state == State::Closed {
            return self.reset(it.rcv_nxt, first);
        }
        self.set_windows(it.rcv_nxt, (it.snd_wnd, it.snd_wnd.max(WINDOW)), it.rcv_wnd)
    }

    /// Keeps an early socket, which expects the byte `rcv_nxt`, from sending data.
    pub fn close_window(&self, rcv_nxt: u32) -> io::Result<()> {
        self.set(libc::TCP_REPAIR, REPAIR_ON)?;
        self.set_windows(rcv_nxt, (0, self.connection.snd_wnd.max(WINDOW)), self.connection.rcv_wnd)?;
        leave_repair(self.fd)
    }

    /// In place of [`Repair::rebuild`], for an established socket that has the sequence numbers and the omitted data. It leaves repair mode.
    pub fn catch_up(&self) -> io::Result<()> {
        let it = self.connection;
        if self.unacknowledged() > 0 {
            // This also makes epoll poll it again.
            self.set(libc::TCP_NOTSENT_LOWAT, i32::MAX)?;
        }
        self.size_buffers(0, self.unacknowledged() + RECEIVE_BUFFER)?;
        self.set(libc::TCP_REPAIR, REPAIR_ON)?;
        self.set_clock()?;
        if it.outstanding > 0 {
            self.set(libc::TCP_REPAIR_QUEUE, SEND_QUEUE)?;
            self.write(0..self.sent())?;
        }
        self.set_windows(it.rcv_nxt, (it.snd_wnd, it.snd_wnd.max(WINDOW)), it.rcv_wnd)?;
        leave_repair(self.fd)
    }

    /// Queues the segments that the source has never sent. The socket must have left repair mode, and needs its options afterwards.
    pub fn resume(&self) -> io::Result<()> {
        let it = self.connection;
        if it.state == State::SynSent {
            self.connect()?;
        }
        if self.unacknowledged() > 0 {
            self.write(self.sent()..it.written.bytes.len())?;
            self.set(libc::TCP_NOTSENT_LOWAT, 0)?;
        }
        if it.written.omitted > 0 {
            // This answers the socket's window probes, and makes it send what the window allows.
            let ack = it.peer_segment(Content::Ack, it.rcv_nxt, it.snd_una, it.snd_wnd);
            self.injector.deliver((it.local, it.remote), &ack)?;
            ensure_connected(self.fd)?;
        }
        if it.is_write_shut() && it.state != State::FinWait2 && it.outstanding <= it.written.bytes.len() {
            unix::shutdown(self.fd, Half::Write)?;
        }
        if it.owes_ack {
            draw_ack(self.injector, it, WINDOW)?;
        }
        // Buffers that kept their spare room would grow with every migration.
        if self.unread() + self.unacknowledged() > RECEIVE_BUFFER / 2 {
            self.size_buffers(0, (self.unacknowledged() / 2).clamp(RECEIVE_BUFFER, SEND_BUFFER_MAX))?;
        }
        Ok(())
    }

    /// The socket has the bytes that the connection omits.
    fn unread(&self) -> usize {
        self.connection.unread.bytes.len() + self.connection.unread.omitted
    }

    fn unacknowledged(&self) -> usize {
        self.connection.written.bytes.len() + self.connection.written.omitted
    }

    fn sent(&self) -> usize {
        self.connection.outstanding.min(self.connection.written.bytes.len())
    }

    /// The receive buffer must also hold the advertised window.
    fn size_buffers(&self, receive_min: usize, send: usize) -> io::Result<()> {
        let it = self.connection;
        let promised = (self.unread() + it.rcv_wnd as usize) / 8 * 5;
        if promised.max(2 * self.unread()) > RECEIVE_BUFFER {
            resize(self.fd, libc::SO_RCVBUFFORCE, promised.clamp(RECEIVE_BUFFER, RECEIVE_BUFFER_MAX).max(receive_min))?;
        }
        if self.unacknowledged() > 0 {
            resize(self.fd, libc::SO_SNDBUFFORCE, send)?;
        }
        Ok(())
    }

    /// Creates a connection without data, whose next byte has the sequence number `first`.
    fn establish(&self, first: u32, connect: Connect) -> io::Result<()> {
        let (it, first_unread) = (self.connection, self.connection.first_unread());
        // Without a round-trip time, lost data waits for a second. The ACK of one more byte, with its timestamp echo, supplies it.
        let samples_rtt =
            it.timestamps.is_some() && it.rtt.is_some() && (self.is_early || !it.written.bytes.is_empty());
        let start = first.wrapping_sub(samples_rtt.into());
        if connect == Connect::Pending {
            // After connect(2) in repair mode, the program's restarted call would fail with EISCONN.
            self.start_handshake(start.wrapping_sub(1))?;
            self.inject(Content::SynAck, first_unread.wrapping_sub(1), start)?;
        } else {
            self.set_sequence(RECV_QUEUE, first_unread)?;
            self.set_sequence(SEND_QUEUE, start)?;
            self.connect()?;
        }
        let (snd_scale, rcv_scale) = it.scales.unwrap_or_default();
        let mut options =
            vec![TCPOPT_MSS, it.mss.into(), TCPOPT_WINDOW, u32::from(snd_scale) | u32::from(rcv_scale) << 16];
        options.extend(it.sack.then_some([TCPOPT_SACK_PERM, 0]).into_iter().flatten());
        options.extend(it.timestamps.map(|_| [TCPOPT_TIMESTAMP, 0]).into_iter().flatten());
        self.set_words(libc::TCP_REPAIR_OPTIONS, &options)?;
        self.set_clock()?;
        self.set_windows(first_unread, (0, 0), WINDOW)?;
        if samples_rtt {
            send(self.fd, &[0], MsgFlags::empty())?;
        }
        // This sets TS.Recent, and its new largest window makes the kernel derive the segment size from the MSS.
        self.inject(Content::Ack, first_unread, first)
    }

    fn set_clock(&self) -> io::Result<()> {
        // The lowest bit would select microseconds.
        let set = |(_, clock): (u32, u32)| self.set(libc::TCP_TIMESTAMP, (clock.wrapping_add(2) & !1).cast_signed());
        self.connection.timestamps.map_or(Ok(()), set)
    }

    fn start_handshake(&self, iss: u32) -> io::Result<()> {
        self.set_sequence(SEND_QUEUE, iss)?;
        leave_repair(self.fd)?;
        self.connect()?;
        self.set(libc::TCP_REPAIR, REPAIR_ON)?;
        self.set(libc::TCP_REPAIR_QUEUE, SEND_QUEUE)
    }

    fn fill_receive_queue(&self, ack: u32) -> io::Result<()> {
        let (unread, first) = (&self.connection.unread, self.connection.first_unread());
        if unread.bytes.is_empty() {
            return Ok(());
        }
        self.set(libc::TCP_REPAIR_QUEUE, RECV_QUEUE)?;
        let fill = |start: usize, end: usize| {
            send(self.fd, &unread.bytes[start..end], MsgFlags::empty())?;
            self.set_windows(first.wrapping_add(end as u32), (WINDOW, WINDOW), WINDOW)
        };
        if let Some(at) = unread.urgent {
            fill(0, at)?;
            self.inject(Content::Urgent(unread.bytes[at]), first.wrapping_add(at as u32), ack)?;
        }
        fill(unread.urgent.map_or(0, |at| at + 1), unread.bytes.len())
    }

    /// Linux derives the error from the state: ECONNREFUSED, EPIPE or ECONNRESET.
    fn reset(&self, seq: u32, ack: u32) -> io::Result<()> {
        let mut plain = Connection::new(self.connection.local, self.connection.remote, State::Closed);
        plain.error = self.connection.error;
        Repair { connection: &plain, ..*self }.inject(Content::Reset, seq, ack)?;
        if plain.error.is_none() {
            socket::int_option(self.fd, SOL_SOCKET, libc::SO_ERROR)?;
        }
        Ok(())
    }

    fn connect(&self) -> io::Result<()> {
        self.ports.connect(self.fd, self.family, self.connection.local, self.connection.remote)
    }

    fn write(&self, range: std::ops::Range<usize>) -> io::Result<()> {
        let written = &self.connection.written;
        let mark = written.urgent.filter(|at| range.contains(at)).map_or(range.start, |at| at + 1);
        send(self.fd, &written.bytes[range.start..mark], MsgFlags::MSG_OOB)?;
        send(self.fd, &written.bytes[mark..range.end], MsgFlags::empty())
    }

    fn inject(&self, content: Content<'_>, seq: u32, ack: u32) -> io::Result<()> {
        let it = self.connection;
        self.injector.deliver((it.local, it.remote), &it.peer_segment(content, seq, ack, WINDOW))
    }

    fn set_windows(&self, rcv_nxt: u32, (snd_wnd, largest): (u32, u32), rcv_wnd: u32) -> io::Result<()> {
        self.set_words(libc::TCP_REPAIR_WINDOW, &[rcv_nxt, snd_wnd, largest, rcv_wnd, rcv_nxt])
    }

    fn set_sequence(&self, queue: i32, seq: u32) -> io::Result<()> {
        self.set(libc::TCP_REPAIR_QUEUE, queue)?;
        self.set(libc::TCP_QUEUE_SEQ, seq.cast_signed())
    }

    fn set(&self, name: i32, value: i32) -> io::Result<()> {
        set_int_option(self.fd, IPPROTO_TCP, name, value)
    }

    fn set_words(&self, name: i32, words: &[u32]) -> io::Result<()> {
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_ne_bytes()).collect();
        socket::set_option(self.fd, IPPROTO_TCP, name, &bytes)
    }
}
