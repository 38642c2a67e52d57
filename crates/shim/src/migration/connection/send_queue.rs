//! Bounds the data in flight on a migration's connection, and detects when the link is the bottleneck.
//!
//! A bulk TCP flow fills the queue of the slowest link, and the job's own packets then wait in that queue or are
//! dropped. The send buffer holds all unacknowledged data, so its size bounds that delay, to two round trips plus
//! [`QUEUE_DELAY`]. Towards a distant node the daemon selects BBR, whose own window has a similar bound. Only the
//! unsent data is bounded then.

use std::io;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{SndBuf, SndBufForce};
use rustix::net::sockopt;
use sys::libc;
use sys::socket::tcp;

/// The send buffer holds the data of this many round trips. With one, it would limit the rate from which its size is
/// derived. A lost segment keeps the data of two in it, and a writer wakes up only when a third is free.
const ROUND_TRIPS: u32 = 3;
/// It also holds the data of this time, in which the sender prepares the next batch.
const QUEUE_DELAY: Duration = Duration::from_millis(10);
/// With BBR, the unsent data lasts this long. It delays only the migration's own messages.
const UNSENT_TIME: Duration = Duration::from_millis(200);
/// The link is the bottleneck if data waits for it this long, which is also the time to compress a batch.
const BACKLOG: Duration = Duration::from_millis(2);
/// Compression is faster than a link with fewer bytes per second.
const COMPRESSION_RATE: f64 = 200e6;
/// The shortest interval over which the rate is measured.
const SAMPLE: Duration = Duration::from_millis(20);
/// The range and the initial value of the bound.
const BYTES_MIN: usize = 128 << 10;
const BYTES_MAX: usize = 64 << 20;
const BYTES_INITIAL: usize = 1 << 20;
/// The weight of the previous rate against a lower sample.
const DECAY: f64 = 0.9;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct SendQueue {
    /// When the last sample was taken, and the bytes that were delivered by then.
    sampled: Option<(Instant, u64)>,
    bytes_per_second: f64,
    /// The highest sample, and the peer's largest window.
    peak_bytes_per_second: f64,
    widest_window: usize,
    /// Whether a sample has ended with a backlog.
    was_saturated: bool,
    relies_on_bbr: bool,
    has_rate_limit: bool,
    is_lifted: bool,
}

impl SendQueue {
    /// Sets the initial bound.
    pub fn new(stream: &TcpStream) -> io::Result<SendQueue> {
        let relies_on_bbr = tcp::sender_info(stream.as_fd())?.is_distant() && sockopt::tcp_congestion(stream)? == "bbr";
        resize(stream, BYTES_MAX);
        let queue = SendQueue { relies_on_bbr, ..SendQueue::default() };
        // A connection that isn't regulated, as for a restore, gets the kernel's usual maximum.
        queue.set_bound(stream, 4 * BYTES_INITIAL).map(|()| queue)
    }

    /// Adapts the bound to the current rate. Returns whether the link is the bottleneck, rather than either shim.
    pub fn regulate(&mut self, stream: &TcpStream) -> io::Result<bool> {
        let info = tcp::sender_info(stream.as_fd())?;
        let queued = sys::socket::send_memory(stream.as_fd())?;
        match self.sampled {
            None => self.set_bound(stream, BYTES_INITIAL)?,
            Some((at, delivered)) if at.elapsed() >= SAMPLE.max(info.min_rtt) => {
                let rate = info.bytes_delivered.saturating_sub(delivered) as f64 / at.elapsed().as_secs_f64();
                let bound = self.adapt(rate, queued, info.min_rtt);
                self.set_bound(stream, bound)?;
                self.sampled = None;
            }
            _ => {}
        }
        self.sampled.get_or_insert((Instant::now(), info.bytes_delivered));
        self.widest_window = self.widest_window.max(info.peer_window);
        // A busy receiver causes a backlog too, and compression would add to its work.
        let keeps_up = info.peer_window >= self.widest_window - self.widest_window / 4;
        let has_backlog = self.was_saturated && queued > self.backlog_bytes(info.min_rtt);
        // The last rounds and the pause are too small to form a backlog on a long link.
        Ok(self.peak_bytes_per_second < COMPRESSION_RATE && (info.is_distant() || has_backlog && keeps_up))
    }

    /// The recent rate in bytes per second, unless the connection has never been the bottleneck.
    pub fn rate(&self) -> Option<u64> {
        Some(self.bytes_per_second as u64).filter(|rate| self.was_saturated && *rate > 0)
    }

    /// Sends at most this many bytes per second.
    pub fn limit_rate(&mut self, stream: &TcpStream, bytes_per_second: Option<u64>) -> io::Result<()> {
        tcp::limit_rate(stream.as_fd(), bytes_per_second)?;
        if std::mem::replace(&mut self.has_rate_limit, bytes_per_second.is_some()) && self.relies_on_bbr {
            // BBR has taken the former limit for the link's rate. Selected again, it keeps only its window.
            sockopt::set_tcp_congestion(stream, "reno")?;
            sockopt::set_tcp_congestion(stream, "bbr")?;
        }
        Ok(())
    }

    /// Removes the bound and the rate limit, for the pause.
    pub fn lift(&mut self, stream: &TcpStream) -> io::Result<()> {
        self.set_bound(stream, BYTES_MAX)?;
        self.is_lifted = true;
        self.limit_rate(stream, None)
    }

    /// Takes a sample of the rate, at whose end `queued` bytes were unacknowledged. Returns the new bound.
    fn adapt(&mut self, rate: f64, queued: usize, rtt: Duration) -> usize {
        self.peak_bytes_per_second = self.peak_bytes_per_second.max(rate);
        // Without a backlog, a low sample only shows that there was little to send.
        let has_backlog = queued > self.backlog_bytes(rtt);
        self.was_saturated |= has_backlog;
        let weight = if has_backlog { DECAY } else { 1.0 };
        self.bytes_per_second = rate.max(self.bytes_per_second * weight);
        let time = if self.relies_on_bbr { UNSENT_TIME } else { ROUND_TRIPS * rtt + QUEUE_DELAY };
        self.bytes_in(time).clamp(BYTES_MIN, BYTES_MAX)
    }

    fn set_bound(&self, stream: &TcpStream, bytes: usize) -> io::Result<()> {
        match (self.is_lifted, self.relies_on_bbr) {
            (true, _) => {}
            (false, true) => {
                let bytes = i32::try_from(bytes).unwrap_or(i32::MAX);
                sys::socket::set_int_option(stream.as_fd(), libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT, bytes)?;
            }
            (false, false) => resize(stream, bytes),
        }
        Ok(())
    }

    /// With more unacknowledged bytes than this, some are waiting.
    fn backlog_bytes(&self, rtt: Duration) -> usize {
        self.bytes_in(rtt + BACKLOG).max(BYTES_MIN / 4)
    }

    fn bytes_in(&self, time: Duration) -> usize {
        (self.bytes_per_second * time.as_secs_f64()) as usize
    }
}

fn resize(stream: &TcpStream, bytes: usize) {
    // The kernel doubles the value. Without CAP_NET_ADMIN, it caps the value at net.core.wmem_max.
    let resized = setsockopt(stream, SndBufForce, &(bytes / 2)).or_else(|_| setsockopt(stream, SndBuf, &(bytes / 2)));
    if let Err(error) = resized {
        tracing::debug!(%error, "can't resize the send buffer of the migration connection");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_buffer_follows_the_link_and_outlasts_small_rounds() {
        for (rtt_ms, link) in [(1, 125e6), (30, 25e6), (80, 12.5e6), (200, 12.5e6)] {
            let (mut queue, rtt) = (SendQueue::default(), Duration::from_millis(rtt_ms));
            let rate = |buffer: usize| (buffer as f64 * 2.0 / 3.0 / rtt.as_secs_f64()).min(link);
            let full = (0..8).fold(BYTES_MIN, |buffer, _| queue.adapt(rate(buffer), buffer, rtt));
            assert!(rate(full) >= link, "{full} bytes at {rtt:?}");
            assert!((0..50).all(|_| queue.adapt(1e4, 0, rtt) == full));
            let shared = (0..50).fold(full, |buffer, _| queue.adapt(link / 4.0, buffer, rtt));
            assert!(shared.abs_diff(full / 4) <= 1, "{shared} of {full} bytes");
        }
    }
}
