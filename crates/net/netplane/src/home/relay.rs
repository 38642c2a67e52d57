//! The relay connection between a home node and the process's node: ordered frames over a non-blocking socket.

use std::io::{self, ErrorKind, IoSlice, IoSliceMut, Read, Write};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use identity::Link;
use sys::net::tun::HEADER_LEN as HEADER;
use sys::socket::unix::{self, Receive};

use super::frame::{Frame, HEADER_LEN, Header, data_header};

/// Room kept free for each read, in bytes.
const READ_BYTES: usize = 256 << 10;
/// No socket data is queued while more bytes than this wait to be written.
pub(super) const BACKLOG_MAX: usize = 1 << 20;

/// A virtio-net header and an IP packet.
pub type Packet = ([u8; HEADER], Vec<u8>);
/// Maximum number of packets in a queue. Further packets are dropped.
pub(super) const PACKETS_MAX: usize = 1024;

/// One end of a relay connection.
#[derive(Debug)]
pub(super) struct Relay {
    link: Link<Socket>,
    pub(super) outgoing: Outgoing,
    pub(super) incoming: Incoming,
    /// Why the connection was closed.
    ended: Option<String>,
}

/// A non-blocking socket.
#[derive(Debug)]
pub(super) struct Socket(OwnedFd);

impl From<OwnedFd> for Socket {
    fn from(fd: OwnedFd) -> Self {
        Self(fd)
    }
}

impl Read for Socket {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        unix::receive(self.0.as_fd(), &mut [IoSliceMut::new(buffer)], Receive::empty())
    }
}

impl Write for Socket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_vectored(&[IoSlice::new(bytes)])
    }

    fn write_vectored(&mut self, slices: &[IoSlice<'_>]) -> io::Result<usize> {
        unix::send(self.0.as_fd(), slices)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Frames to be written.
#[derive(Debug, Default)]
pub(super) struct Outgoing {
    bytes: Vec<u8>,
    written: usize,
    total: u64,
    writable: bool,
    closed: bool,
}

/// Bytes that were read.
#[derive(Debug, Default)]
pub(super) struct Incoming {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
    total: u64,
    readable: bool,
}

impl Relay {
    pub(super) fn new(link: impl Into<Link<Socket>>) -> Relay {
        let mut relay =
            Relay { link: link.into(), outgoing: Outgoing::default(), incoming: Incoming::default(), ended: None };
        relay.note_ready();
        relay
    }

    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.link.get_ref().0.as_fd()
    }

    /// Marks the socket as possibly readable and writable, after an epoll event.
    pub(super) fn note_ready(&mut self) {
        self.incoming.readable = true;
        self.outgoing.writable = true;
    }

    pub(super) fn ended(&self) -> Option<&str> {
        self.ended.as_deref()
    }

    pub(super) fn end(&mut self, reason: impl Into<String>) {
        self.ended.get_or_insert(reason.into());
        self.incoming.readable = false;
        self.outgoing = Outgoing { closed: true, total: self.outgoing.total, ..Outgoing::default() };
    }

    /// Total bytes written and read.
    pub(super) fn totals(&self) -> (u64, u64) {
        (self.outgoing.total, self.incoming.total)
    }

    /// Whether the socket may have unread data.
    pub(super) fn is_readable(&self) -> bool {
        self.incoming.readable
    }

    /// Reads once from the socket. Returns whether any data was read.
    pub(super) fn fill(&mut self) -> bool {
        if !self.incoming.readable || self.ended.is_some() {
            return false;
        }
        let room = self.incoming.room();
        match self.link.read(room) {
            Ok(0) => self.end("the other side closed it"),
            Ok(count) => {
                self.incoming.end += count;
                self.incoming.total += count as u64;
                return true;
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => self.incoming.readable = false,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => self.end(error.to_string()),
        }
        false
    }

    /// Writes as much as the kernel accepts.
    pub(super) fn flush(&mut self) {
        while self.outgoing.writable && self.ended.is_none() {
            let written = match &self.outgoing.bytes[self.outgoing.written..] {
                // An encrypted link may still have buffered TLS records.
                [] => self.link.flush().map(|()| 0),
                bytes => self.link.write(bytes),
            };
            match written {
                Ok(0) => return,
                Ok(count) => self.outgoing.note_written(count),
                Err(error) if error.kind() == ErrorKind::WouldBlock => self.outgoing.writable = false,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // Don't mark the connection as closed yet: frames that the other side sent before closing may still be
                // unread.
                Err(error) if is_gone(&error) && self.incoming.readable => {
                    self.outgoing.bytes.clear();
                    self.outgoing.written = 0;
                    return;
                }
                Err(error) => self.end(error.to_string()),
            }
        }
    }

    /// Waits until the socket is readable, or writable if frames are queued. Returns `false` on timeout.
    pub(super) fn wait(&mut self, limit: std::time::Duration) -> io::Result<bool> {
        use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
        let mut flags = PollFlags::POLLIN;
        if self.link.wants_write(self.outgoing.backlog() > 0) {
            flags |= PollFlags::POLLOUT;
        }
        let timeout = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
        let count = match poll(&mut [PollFd::new(self.as_fd(), flags)], timeout) {
            Err(nix::errno::Errno::EINTR) => 1,
            other => other?,
        };
        self.note_ready();
        Ok(count > 0)
    }
}

fn is_gone(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset)
}

impl Outgoing {
    /// Queues a frame, unless the connection is closed.
    pub(super) fn push(&mut self, frame: &Frame<'_>) {
        if !self.closed {
            frame.encode(&mut self.bytes);
        }
    }

    /// Adds a packet, or drops it when too many bytes wait already.
    pub(super) fn push_packet(&mut self, number: u64, header: &[u8; HEADER], packet: &[u8]) {
        if self.has_room() {
            self.push(&Frame::Packet { number, header: *header, packet });
        }
    }

    /// Queues a data frame whose payload is the concatenation of `parts`.
    pub(super) fn push_data(&mut self, id: netstack::SocketId, parts: [&[u8]; 2]) {
        if !self.closed {
            data_header(&mut self.bytes, id, parts[0].len() + parts[1].len());
            parts.iter().for_each(|part| self.bytes.extend_from_slice(part));
        }
    }

    /// Bytes that wait to be written.
    pub(super) fn backlog(&self) -> usize {
        self.bytes.len() - self.written
    }

    /// Whether the backlog is small enough to queue more socket data.
    pub(super) fn has_room(&self) -> bool {
        self.backlog() < BACKLOG_MAX
    }

    fn note_written(&mut self, count: usize) {
        self.written += count;
        self.total += count as u64;
        if self.written == self.bytes.len() {
            self.bytes.clear();
            self.written = 0;
        } else if self.written > BACKLOG_MAX {
            self.bytes.drain(..self.written);
            self.written = 0;
        }
    }
}

impl Incoming {
    fn room(&mut self) -> &mut [u8] {
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
        } else if self.bytes.len() - self.end < READ_BYTES && self.start > 0 {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        if self.bytes.len() - self.end < READ_BYTES {
            self.bytes.resize(self.end + 2 * READ_BYTES, 0);
        }
        &mut self.bytes[self.end..]
    }

    /// The next frame, if all of it has arrived. An error is final.
    pub(super) fn next(&mut self) -> Option<Result<Frame<'_>, super::frame::FrameError>> {
        let here = &self.bytes[self.start..self.end];
        let header = match Header::decode(here.first_chunk::<HEADER_LEN>()?) {
            Ok(header) => header,
            Err(error) => return Some(Err(error)),
        };
        let payload = here.get(HEADER_LEN..HEADER_LEN + header.length)?;
        self.start += HEADER_LEN + header.length;
        Some(header.open(payload))
    }
}
