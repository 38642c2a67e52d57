//! Bounds the data in flight on a migration's connection, and detects when the link is the bottleneck.
//!
//! A bulk TCP flow fills the queue of the slowest link, and the job's own packets then wait in that queue or are
//! dropped. The send buffer holds all unacknowledged data, so it is sized to the path's bandwidth-delay product plus
//! [`QUEUE_DELAY`] of data. That keeps the link busy and bounds the delay that the migration adds.

use std::io;
use std::net::TcpStream;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::{SndBuf, SndBufForce};
use sys::socket::tcp;

/// The queueing delay that the connection may cause.
const QUEUE_DELAY: Duration = Duration::from_millis(10);
/// The link is the bottleneck if data waits for it this long, which is also the time to compress a batch.
const BACKLOG: Duration = Duration::from_millis(2);
/// The shortest interval over which the rate is measured.
const SAMPLE: Duration = Duration::from_millis(20);
/// The bounds and the initial size of the send buffer.
const BYTES_MIN: usize = 128 << 10;
const BYTES_MAX: usize = 16 << 20;
const BYTES_INITIAL: usize = 1 << 20;
/// The weight of the previous rate against a lower sample. Samples are low whenever the sender was idle.
const DECAY: f64 = 0.9;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct SendQueue {
    /// When the last sample was taken, and the bytes that were acknowledged by then.
    sampled: Option<(Instant, u64)>,
    bytes_per_second: f64,
    is_lifted: bool,
}

impl SendQueue {
    /// Adapts the send buffer to the current rate. Returns whether data is waiting for the link, rather than for the
    /// receiver.
    pub fn regulate(&mut self, stream: &TcpStream) -> io::Result<bool> {
        let info = tcp::sender_info(stream.as_fd())?;
        match self.sampled {
            None if !self.is_lifted => resize(stream, BYTES_INITIAL),
            Some((at, acked)) if at.elapsed() >= SAMPLE.max(info.min_rtt) => {
                let rate = info.bytes_acked.saturating_sub(acked) as f64 / at.elapsed().as_secs_f64();
                self.bytes_per_second = rate.max(self.bytes_per_second * DECAY);
                if !self.is_lifted {
                    resize(stream, self.bytes_in(info.min_rtt + QUEUE_DELAY).clamp(BYTES_MIN, BYTES_MAX));
                }
                self.sampled = None;
            }
            _ => {}
        }
        self.sampled.get_or_insert((Instant::now(), info.bytes_acked));
        let queued = sys::socket::send_memory(stream.as_fd())?;
        let needed = self.bytes_in(info.min_rtt + BACKLOG).max(BYTES_MIN / 4);
        Ok(queued > needed && info.peer_window > needed)
    }

    /// Removes the bound, for the pause.
    pub fn lift(&mut self, stream: &TcpStream) {
        self.is_lifted = true;
        resize(stream, BYTES_MAX);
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
