//! The connection between the two shims of a migration: blocking and framed, with a timeout on every wait
//! without [`traffic`].
//!
//! Memory is sent as [`batch`]es, one of the [`extension`]s of the protocol. [`send_queue`] keeps it from crowding out
//! other traffic, and [`lanes`] spreads it over several connections.

pub mod batch;
pub mod extension;
pub(crate) mod lanes;
mod placers;
mod send_queue;
#[cfg(test)]
mod tests;
mod traffic;

use std::io::{self, IoSlice, Read, Write};
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use api::Obstacle;
use checkpoint::MemoryChunk;
use handoff::frame::{HEADER_LEN, MAX_CHUNK, MAX_PAYLOAD};
use handoff::message::{Message, SectionKind};
use handoff::{DecodeError, Header, Limits, Timer, authentic_pages_prefix, encode, pages_prefix};
use identity::Link;
use nix::poll::{PollFd, PollFlags, ppoll};
use rustix::net::sockopt;
use serde::{Deserialize, Serialize};
use sys::libc;

use super::counterpart::{self, Counterpart};
use batch::{Batch, Compressor};
use send_queue::SendQueue;
pub(crate) use traffic::LaneTraffic;
use traffic::Traffic;

/// Outgoing frames are buffered up to this size.
const GATHER_BYTES: usize = 128 << 10;
/// The receive buffer grows in steps of this size as the payload arrives.
const GROW_BYTES: usize = 1 << 20;
/// The receive buffer holds at least this much, if `net.ipv4.tcp_rmem` allows.
const RECEIVE_BYTES: i32 = 4 << 20;
/// How often a blocked read or write checks the connection's [`traffic`].
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
/// Shortest read timeout, since zero would mean no timeout.
const SHORTEST: Duration = Duration::from_millis(1);
/// How long each read waits on a broken connection.
const BROKEN_READ_TIMEOUT: Duration = Duration::from_millis(20);
/// How long the last frame may take to be acknowledged. It allows for a few retransmissions.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);

/// A received frame.
#[derive(Debug)]
pub struct Frame {
    header: Header,
    bytes: Vec<u8>,
    /// Whether it came over an encrypted connection, where its checksum needn't be verified.
    authentic: bool,
}

impl Frame {
    /// Checks and decodes the frame.
    ///
    /// # Errors
    /// See [`DecodeError`].
    pub fn message(&self) -> Result<Message<'_>, DecodeError> {
        let payload = &self.bytes[HEADER_LEN..];
        if self.authentic { self.header.open_authentic(payload) } else { self.header.open(payload) }
    }

    /// The encoded message, which may have fields that [`Frame::message`] ignores.
    pub fn payload(&self) -> &[u8] {
        &self.bytes[HEADER_LEN..]
    }

    /// Replaces a compressed batch by the plain one. The frame's buffer is exchanged with `spare`.
    fn decompress(&mut self, spare: &mut Vec<u8>) -> io::Result<()> {
        // Test the process number first, so that other frames aren't checksummed twice.
        if !self.payload().starts_with(&extension::COMPRESSED_BATCH.to_be_bytes()) {
            return Ok(());
        }
        let Ok(Message::Pages { address: runs, data, .. }) = self.message() else { return Ok(()) };
        let prefix = authentic_pages_prefix(extension::BATCH, runs, &[]).len();
        spare.clear();
        spare.resize(prefix, 0);
        batch::decompress(runs, data, spare)?;
        let head = authentic_pages_prefix(extension::BATCH, runs, &spare[prefix..]);
        spare[..prefix].copy_from_slice(&head);
        let header = head.first_chunk().expect("a frame begins with its header");
        self.header = Header::decode(header).map_err(|error| invalid(&error))?;
        self.authentic = true;
        std::mem::swap(&mut self.bytes, spare);
        Ok(())
    }

    /// The obstacles that came with a refusal or an abort.
    pub fn obstacles(&self) -> Vec<Obstacle> {
        let explained = match self.message() {
            Ok(Message::Abort(_) | Message::Refuse(_)) => {
                rmp_serde::from_slice::<ReasonWithObstacles>(&self.bytes[HEADER_LEN..]).ok()
            }
            _ => None,
        };
        explained.map(|explained| explained.obstacles).unwrap_or_default()
    }
}

/// A `handoff::message::Reason` with an additional field for typed obstacles.
#[derive(Serialize, Deserialize)]
struct ReasonWithObstacles {
    reason: String,
    obstacles: Vec<Obstacle>,
}

/// The result of waiting for a frame.
#[derive(Debug)]
pub enum Arrival {
    /// A frame.
    Frame(Frame),
    /// Nothing arrived before this timer expired.
    Timeout(Timer),
    /// The connection closed or failed, for this reason.
    End(String),
}

/// One end of a migration's connection.
#[derive(Debug)]
pub struct Peer {
    link: Link<TcpStream>,
    limits: Limits,
    timer: Timer,
    deadline: Instant,
    outgoing: Vec<u8>,
    /// The buffer of the frame being received. Its first `received` bytes are valid.
    incoming: Vec<u8>,
    received: usize,
    sent_bytes: u64,
    /// The bytes that the connection's lanes have sent.
    lane_bytes: Arc<AtomicU64>,
    /// Whether the end of the connection has been reported.
    ended: bool,
    /// Whether this side's hello is that of a shim.
    is_shim: bool,
    /// What this shim tells a source that it is.
    pub sockets: netplane::Recipient,
    counterpart: Counterpart,
    /// The socket's read timeout.
    read_timeout: Duration,
    queue: SendQueue,
    traffic: Traffic,
    compressor: Compressor,
    /// Buffers for the batch being sent, and for decompression.
    batch: Batch,
    spare: Vec<u8>,
}

impl Peer {
    /// Takes the connection over from the daemon.
    ///
    /// # Errors
    /// As setsockopt(2).
    pub fn new(link: Link<TcpStream>, limits: Limits) -> io::Result<Peer> {
        let stream = link.get_ref();
        stream.set_nonblocking(false)?;
        stream.set_nodelay(true)?;
        enlarge_receive_buffer(stream)?;
        let queue = SendQueue::new(stream)?;
        enable_keepalive(stream)?;
        let timer = Timer::Hello;
        let duration = limits.duration(timer);
        stream.set_write_timeout(Some(PROGRESS_INTERVAL))?;
        // The first write of an encrypted link also reads.
        stream.set_read_timeout(Some(PROGRESS_INTERVAL))?;
        Ok(Peer {
            link,
            limits,
            timer,
            deadline: Instant::now() + duration,
            outgoing: Vec::with_capacity(2 * GATHER_BYTES),
            incoming: Vec::new(),
            received: 0,
            sent_bytes: 0,
            lane_bytes: Arc::default(),
            ended: false,
            is_shim: false,
            sockets: netplane::Recipient::Any,
            counterpart: Counterpart::File,
            read_timeout: PROGRESS_INTERVAL,
            queue,
            traffic: Traffic::default(),
            compressor: Compressor::default(),
            batch: Batch::default(),
            spare: Vec::new(),
        })
    }

    /// Like [`Peer::new`], for the main connection of a shim, whose hello lists its features.
    pub fn of_shim(link: Link<TcpStream>) -> io::Result<Peer> {
        Ok(Peer { is_shim: true, ..Peer::new(link, Limits::default())? })
    }

    /// The other end, which is known once its hello has arrived.
    pub fn counterpart(&self) -> Counterpart {
        self.counterpart
    }

    /// A duplicate of the socket, with which another thread can shut the connection down.
    ///
    /// # Errors
    /// As dup(2).
    pub fn connection(&self) -> io::Result<TcpStream> {
        self.link.get_ref().try_clone()
    }

    /// Starts the timer. It restarts whenever data arrives, or data that was written before this call is delivered.
    ///
    /// # Errors
    /// As getsockopt(2).
    pub fn arm(&mut self, timer: Timer) -> io::Result<()> {
        (self.timer, self.deadline) = (timer, Instant::now() + self.limits.duration(timer));
        self.traffic.await_written(self.link.get_ref())
    }

    /// Whether the timer has expired. Any progress restarts it, unless it is the retry delay.
    fn has_timed_out(&mut self) -> bool {
        if self.timer != Timer::Retry && self.traffic.has_advanced(self.link.get_ref()) {
            self.deadline = Instant::now() + self.limits.duration(self.timer);
        }
        Instant::now() >= self.deadline
    }

    /// Raises the commit timeout to `at_least`.
    pub fn allow_commit(&mut self, at_least: Duration) {
        self.limits.commit = self.limits.commit.max(at_least);
    }

    /// Bytes sent so far, including buffered ones.
    pub fn sent_bytes(&self) -> u64 {
        self.sent_bytes + self.lane_bytes.load(Ordering::Relaxed)
    }

    /// Queues a message; [`Peer::flush`] sends it.
    ///
    /// # Errors
    /// As write(2); [`io::ErrorKind::InvalidInput`] when it is too large to be a frame.
    pub fn send(&mut self, message: &Message<'_>) -> io::Result<()> {
        let before = self.outgoing.len();
        if let Message::Layout(data) = message
            && data.len() > MAX_PAYLOAD
        {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "the job has too many memory mappings to be described",
            ));
        }
        match message {
            Message::Hello(hello) if self.is_shim => {
                let payload = counterpart::shim_hello(hello, self.sockets).map_err(io::Error::other)?;
                handoff::encode_payload(message.kind(), &payload, &mut self.outgoing);
            }
            _ => encode(message, &mut self.outgoing),
        }
        self.sent_bytes += (self.outgoing.len() - before) as u64;
        if self.outgoing.len() >= GATHER_BYTES { self.flush() } else { Ok(()) }
    }

    /// Like [`Peer::send`], but attaches `obstacles` if the message is a refusal or an abort.
    ///
    /// # Errors
    /// As [`Peer::send`].
    pub fn send_with_obstacles(&mut self, message: &Message<'_>, obstacles: &[Obstacle]) -> io::Result<()> {
        let (Message::Abort(reason) | Message::Refuse(reason)) = message else { return self.send(message) };
        let explained = ReasonWithObstacles { reason: reason.reason.clone(), obstacles: obstacles.to_vec() };
        let mut frame = Vec::new();
        handoff::encode_payload(
            message.kind(),
            &rmp_serde::to_vec_named(&explained).map_err(io::Error::other)?,
            &mut frame,
        );
        self.forward(&frame)
    }

    /// Queues a whole frame with its checksum.
    ///
    /// # Errors
    /// As write(2).
    pub fn forward(&mut self, frame: &[u8]) -> io::Result<()> {
        self.sent_bytes += frame.len() as u64;
        if frame.len() < GATHER_BYTES {
            self.outgoing.extend_from_slice(frame);
            return if self.outgoing.len() >= GATHER_BYTES { self.flush() } else { Ok(()) };
        }
        self.flush()?;
        self.write(&[], frame)
    }

    /// Sends a section in chunks.
    ///
    /// # Errors
    /// As write(2).
    pub fn send_section(&mut self, kind: SectionKind, data: &[u8]) -> io::Result<()> {
        data.chunks(MAX_CHUNK).try_for_each(|data| self.send(&Message::Section { kind, data }))
    }

    /// Sends runs of pages, in batches if the other side is a shim.
    ///
    /// # Errors
    /// As write(2).
    pub fn send_memory(&mut self, chunks: &[MemoryChunk<'_>]) -> io::Result<()> {
        for group in batch::groups(chunks) {
            let is_link_limited = self.queue.regulate(self.link.get_ref())?;
            if self.counterpart.is_shim() && (is_link_limited || group.len() > 1) {
                let mut batch = std::mem::take(&mut self.batch);
                batch.fill(&group);
                self.write_batch(&batch, is_link_limited)?;
                self.batch = batch;
            } else {
                group.iter().try_for_each(|chunk| self.send_pages(chunk.process, chunk.address, chunk.data))?;
            }
        }
        Ok(())
    }

    fn write_batch(&mut self, batch: &Batch, is_link_limited: bool) -> io::Result<()> {
        let mut compressor = std::mem::take(&mut self.compressor);
        let sent = match is_link_limited.then(|| compressor.compress(batch)).flatten() {
            Some(compressed) => self.send_pages(extension::COMPRESSED_BATCH, batch.runs(), compressed),
            None => self.send_pages(extension::BATCH, batch.runs(), batch.bytes()),
        };
        self.compressor = compressor;
        sent
    }

    /// Sends one `Pages` frame. Large ones bypass the buffer.
    ///
    /// # Errors
    /// As write(2).
    pub fn send_pages(&mut self, process: u32, address: u64, data: &[u8]) -> io::Result<()> {
        let prefix = if self.is_authentic() { authentic_pages_prefix } else { pages_prefix };
        let prefix = prefix(process, address, data);
        self.sent_bytes += (prefix.len() + data.len()) as u64;
        if data.len() >= GATHER_BYTES {
            self.flush()?;
            return self.write(&prefix, data);
        }
        self.outgoing.extend_from_slice(&prefix);
        self.outgoing.extend_from_slice(data);
        if self.outgoing.len() >= GATHER_BYTES { self.flush() } else { Ok(()) }
    }

    /// Sends at most this many bytes per second.
    ///
    /// # Errors
    /// As setsockopt(2).
    pub fn limit_rate(&mut self, bytes_per_second: Option<u64>) -> io::Result<()> {
        self.queue.limit_rate(self.link.get_ref(), bytes_per_second)
    }

    /// Sends as fast as the link allows from now on, for the pause.
    ///
    /// # Errors
    /// As setsockopt(2).
    pub fn lift_limits(&mut self) -> io::Result<()> {
        self.queue.lift(self.link.get_ref())
    }

    /// The shortest round-trip time seen on the connection.
    pub fn rtt(&self) -> Duration {
        sys::socket::tcp::sender_info(self.link.get_ref().as_fd()).map_or(Duration::ZERO, |info| info.min_rtt)
    }

    /// The bytes per second that the connection carries when it is busy, after compression. `None` if it has never been
    /// the bottleneck, or shares the link with lanes.
    pub fn link_rate(&self) -> Option<u64> {
        self.queue.rate().filter(|_| self.traffic.lanes.0.is_empty())
    }

    /// A handle with which another thread can watch the lanes.
    pub fn lane_traffic(&self) -> LaneTraffic {
        self.traffic.lanes.clone()
    }

    /// Whether the other node is outside the data center, judging by the round-trip time.
    pub fn is_distant(&self) -> bool {
        sys::socket::tcp::sender_info(self.link.get_ref().as_fd()).is_ok_and(|info| info.is_distant())
    }

    /// Whether nothing more can arrive, because either side has shut that direction down.
    ///
    /// # Errors
    /// As poll(2).
    pub fn is_shut_down(&self) -> io::Result<bool> {
        Ok(sys::fd::readiness(self.link.get_ref().as_fd(), libc::POLLRDHUP)? != 0)
    }

    /// Writes the buffered frames.
    ///
    /// # Errors
    /// As write(2); [`io::ErrorKind::WouldBlock`] if the peer read nothing before the timeout.
    pub fn flush(&mut self) -> io::Result<()> {
        let outgoing = std::mem::take(&mut self.outgoing);
        let result = self.write(&[], &outgoing).and_then(|()| self.until_stalled(Write::flush));
        self.outgoing = outgoing;
        self.outgoing.clear();
        result
    }

    fn write(&mut self, head: &[u8], body: &[u8]) -> io::Result<()> {
        let mut parts = &mut [IoSlice::new(head), IoSlice::new(body)][..];
        while parts.iter().any(|part| !part.is_empty()) {
            match self.until_stalled(|link| link.write_vectored(parts))? {
                0 => return Err(io::ErrorKind::WriteZero.into()),
                count => IoSlice::advance_slices(&mut parts, count),
            }
        }
        Ok(())
    }

    /// Repeats a blocked write until the connection has made no progress for the timer's duration.
    fn until_stalled<T>(&mut self, write: impl Fn(&mut Link<TcpStream>) -> io::Result<T>) -> io::Result<T> {
        // The retry delay is no timeout.
        let timeout = self.limits.duration(if self.timer == Timer::Retry { Timer::Commit } else { self.timer });
        let mut advanced = Instant::now();
        loop {
            match write(&mut self.link) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.traffic.await_written(self.link.get_ref())?;
                    if self.traffic.has_advanced(self.link.get_ref()) {
                        advanced = Instant::now();
                    } else if advanced.elapsed() >= timeout {
                        return Err(error);
                    }
                }
                result => return result,
            }
        }
    }

    /// Waits for the next frame. [`Peer::recycle`] reuses its buffer. After the end of the connection this only waits
    /// for the timer.
    pub fn next(&mut self) -> Arrival {
        if self.ended {
            std::thread::sleep(self.deadline.saturating_duration_since(Instant::now()));
            return Arrival::Timeout(self.timer);
        }
        loop {
            let left = self.deadline.saturating_duration_since(Instant::now());
            let received = self.receive(left.clamp(SHORTEST, PROGRESS_INTERVAL));
            if !matches!(received, Ok(None)) || self.has_timed_out() {
                return self.arrival(received);
            }
        }
    }

    /// Like [`Peer::next`], but returns `None` once `other` is readable or `until` has passed. Frames that have already
    /// arrived come first.
    pub fn next_unless(&mut self, other: Option<BorrowedFd<'_>>, until: Option<Instant>) -> Option<Arrival> {
        let mut is_due = false;
        loop {
            let received = if self.ended { Ok(None) } else { self.receive_without_blocking() };
            if !matches!(received, Ok(None)) || self.has_timed_out() {
                return Some(self.arrival(received));
            }
            let left = until.map_or(Duration::MAX, |until| until.saturating_duration_since(Instant::now()));
            if is_due || left.is_zero() {
                return None;
            }
            let socket = (!self.ended).then(|| self.link.get_ref().as_fd());
            let mut fds: Vec<_> =
                other.into_iter().chain(socket).map(|fd| PollFd::new(fd, PollFlags::POLLIN)).collect();
            // The loop handles an interruption like a spurious wake-up.
            let _ = ppoll(&mut fds, Some(left.min(PROGRESS_INTERVAL).into()), None);
            is_due = other.is_some() && fds[0].any() == Some(true);
        }
    }

    fn receive_without_blocking(&mut self) -> io::Result<Option<Frame>> {
        self.link.get_ref().set_nonblocking(true)?;
        let received = self.receive(self.read_timeout);
        self.link.get_ref().set_nonblocking(false)?;
        received
    }

    fn arrival(&mut self, received: io::Result<Option<Frame>>) -> Arrival {
        match received {
            Ok(Some(frame)) => {
                // The timer bounds the time without progress.
                self.deadline = Instant::now() + self.limits.duration(self.timer);
                if self.timer == Timer::Hello && matches!(frame.message(), Ok(Message::Hello(_))) {
                    self.counterpart = Counterpart::from_hello(&frame.bytes[HEADER_LEN..]);
                }
                Arrival::Frame(frame)
            }
            Ok(None) => Arrival::Timeout(self.timer),
            Err(error) => {
                self.ended = true;
                Arrival::End(error.to_string())
            }
        }
    }

    /// After a connection failure, returns the peer's final frame (abort, refusal or commit) if it was received.
    /// Earlier frames are discarded.
    pub fn final_frame(&mut self) -> Option<Frame> {
        let is_final = |frame: &Frame| {
            matches!(frame.message(), Ok(Message::Abort(_) | Message::Refuse(_) | Message::Committed(_)))
        };
        std::iter::from_fn(|| self.receive(BROKEN_READ_TIMEOUT).ok().flatten()).find(is_final)
    }

    /// Closes the connection once the other node has acknowledged all that was sent.
    ///
    /// Closing a socket with unread data resets the connection and discards the send queue, which may still hold the reason for an
    /// abort. The reset itself is wanted: it stops a source in the middle of sending.
    pub fn close(self) {
        let (socket, start) = (self.link.get_ref().as_fd(), Instant::now());
        while sys::socket::send_memory(socket).is_ok_and(|unacknowledged| unacknowledged > 0)
            && sys::fd::readiness(socket, 0).is_ok_and(|failures| failures == 0)
            && start.elapsed() < DELIVERY_TIMEOUT
        {
            std::thread::sleep(SHORTEST);
        }
    }

    /// Reuses a frame's buffer for the next frame.
    pub fn recycle(&mut self, frame: Frame) {
        if self.received == 0 && frame.bytes.capacity() > self.incoming.capacity() {
            self.incoming = frame.bytes;
        }
    }

    /// Whether the link is encrypted, and so guarantees integrity without checksums.
    fn is_authentic(&self) -> bool {
        matches!(self.link, Link::Encrypted(_))
    }

    /// Receives one frame. Returns `None` if nothing arrives for `timeout`, and keeps a partial frame for the next call.
    fn receive(&mut self, timeout: Duration) -> io::Result<Option<Frame>> {
        if std::mem::replace(&mut self.read_timeout, timeout) != timeout {
            self.link.get_ref().set_read_timeout(Some(timeout))?;
        }
        loop {
            let header = match self.incoming.get(..self.received).and_then(|bytes| bytes.first_chunk::<HEADER_LEN>()) {
                Some(header) => Some(Header::decode(header).map_err(|error| invalid(&error))?),
                None => None,
            };
            let needed = HEADER_LEN + header.map_or(0, |header| header.payload_len());
            if let Some(header) = header
                && self.received == needed
            {
                let mut bytes = std::mem::take(&mut self.incoming);
                bytes.truncate(needed);
                self.received = 0;
                let mut frame = Frame { header, bytes, authentic: self.is_authentic() };
                frame.decompress(&mut self.spare)?;
                return Ok(Some(frame));
            }
            let upto = needed.min(self.received + GROW_BYTES);
            if self.incoming.len() < upto {
                self.incoming.resize(upto, 0);
            }
            match self.link.read(&mut self.incoming[self.received..upto]) {
                Ok(0) => {
                    return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the other side closed the connection"));
                }
                Ok(count) => self.received += count,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut) => {
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }
    }
}

/// Enlarges the receive buffer, so that the sender can continue while the receiver is busy. Autotuning grows it too
/// slowly, because it sees a reader that pauses.
///
/// Linux grows the buffer and the window to fit `SO_RCVLOWAT`, and keeps tuning them. `SO_RCVBUF` would end that, and
/// freeze the window of an established connection.
fn enlarge_receive_buffer(stream: &TcpStream) -> io::Result<()> {
    let set_mark = |bytes| sys::socket::set_int_option(stream.as_fd(), libc::SOL_SOCKET, libc::SO_RCVLOWAT, bytes);
    set_mark(RECEIVE_BYTES).and_then(|()| set_mark(1))
}

/// Enables TCP keepalive, which works even while both shims are busy. An idle connection fails after five seconds
/// without a response. For connections with unacknowledged data, see [`super::liveness`].
fn enable_keepalive(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, Duration::from_secs(1))?;
    sockopt::set_tcp_keepintvl(stream, Duration::from_secs(1))?;
    Ok(sockopt::set_tcp_keepcnt(stream, 4)?)
}

fn invalid(error: &DecodeError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error.to_string())
}
