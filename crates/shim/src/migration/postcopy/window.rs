//! Limits the open page requests of a connection.
//!
//! Background requests must keep the link busy without filling its queue, which faults and the job's clients share. So
//! the window grows as in slow start while responses are prompt, and shrinks while they are late. It counts bytes,
//! because a request covers anything from one page upwards.

use std::time::Duration;

use checkpoint_memory::postcopy::Priority;

/// The bounds of the number of open requests. They must fit into the socket buffers, because the source reads none while
/// it is blocked on a response.
const REQUESTS_MIN: usize = 2;
const REQUESTS_MAX: usize = 2048;
/// A response is late after this many round trips, which allow for a retransmission, plus [`QUEUE_DELAY`].
const ROUND_TRIPS: u32 = 3;
const QUEUE_DELAY: Duration = Duration::from_millis(3);
/// The initial window suits a link with this many bytes per second.
const INITIAL_RATE: f64 = 12.5e6;

/// See the module documentation.
#[derive(Debug)]
pub struct Window {
    open_requests: usize,
    open_bytes: usize,
    /// `None` for faults.
    limit_bytes: Option<usize>,
    late_after: Duration,
}

impl Window {
    /// An empty window for a connection with this round-trip time.
    pub fn new(priority: Priority, rtt: Duration) -> Window {
        let late_after = ROUND_TRIPS * rtt + QUEUE_DELAY;
        let limit_bytes = (priority != Priority::Fault).then_some((INITIAL_RATE * late_after.as_secs_f64()) as usize);
        Window { open_requests: 0, open_bytes: 0, limit_bytes, late_after }
    }

    /// Whether another request may be sent.
    pub fn has_room(&self) -> bool {
        let is_full = self.limit_bytes.is_some_and(|limit| self.open_bytes >= limit);
        self.open_requests < if is_full { REQUESTS_MIN } else { REQUESTS_MAX }
    }

    /// Records a request for `bytes`.
    pub fn open(&mut self, bytes: usize) {
        self.open_requests += 1;
        self.open_bytes += bytes;
    }

    /// Records the response to a request for `bytes`.
    pub fn close(&mut self, bytes: usize, response_time: Duration) {
        self.limit_bytes = self.limit_bytes.map(|limit| match response_time > self.late_after {
            true => limit.saturating_sub(bytes / 2),
            false => limit.min(self.open_bytes) + bytes,
        });
        self.open_requests -= 1;
        self.open_bytes -= bytes;
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use super::*;

    #[test]
    fn background_requests_of_any_size_fill_a_link_but_not_its_queue() {
        for (rtt, rate) in [(0.001, 125e6), (0.03, 25e6), (0.08, 12.5e6), (0.2, 25e6)] {
            for sizes in [[4 << 10; 2], [4 << 10, 128 << 10], [128 << 10; 2]] {
                let mut window = Window::new(Priority::Background, Duration::from_secs_f64(rtt));
                let (mut open, mut next) = (VecDeque::new(), sizes.into_iter().cycle());
                let (mut now, mut total) = (0.0_f64, 0);
                while now < 100.0 * rtt {
                    while window.has_room() {
                        let bytes = next.next().unwrap();
                        window.open(bytes);
                        open.push_back((now, bytes));
                    }
                    let (sent, bytes) = open.pop_front().unwrap();
                    (now, total) = (now.max(sent + rtt) + bytes as f64 / rate, total + bytes);
                    assert!(now - sent < 6.0 * rtt + 0.03, "{sizes:?}: {window:?}");
                    window.close(bytes, Duration::from_secs_f64(now - sent));
                }
                assert!(total as f64 > 0.9 * rate * now, "{sizes:?}: {total} bytes, {window:?}");
            }
        }
    }
}
