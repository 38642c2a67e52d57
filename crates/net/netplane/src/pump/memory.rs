//! Measures the sockets' memory and load, and returns freed buffers to the kernel.

use std::time::Duration;

use netstack::Instant;

use super::Pump;
use crate::load::{SocketLoad, Traffic};

const REVIEW_PERIOD: Duration = Duration::from_secs(1);
/// Less memory is not worth a timer.
const NOTABLE_BYTES: usize = 2 << 20;

/// The periodic review of a job that has, or just had, much data in its sockets.
#[derive(Default)]
pub(super) struct MemoryReview {
    pub due: Option<Instant>,
    /// The highest use since the last review, and since the heap was last trimmed.
    recent_bytes: usize,
    peak_bytes: usize,
}

impl Pump {
    pub(super) fn review_memory(&mut self, now: Instant) {
        let review = &mut self.memory_review;
        review.recent_bytes = review.recent_bytes.max(self.bridge.budget.used());
        review.peak_bytes = review.peak_bytes.max(review.recent_bytes);
        if review.due.take_if(|due| *due <= now).is_some() {
            self.bridge.measure_pairs();
            if review.recent_bytes <= review.peak_bytes / 2 {
                sys::heap::trim();
                review.peak_bytes = review.recent_bytes;
            }
            review.recent_bytes = self.bridge.budget.used();
        }
        if review.peak_bytes >= NOTABLE_BYTES {
            review.due.get_or_insert(now + REVIEW_PERIOD);
        }
    }

    pub(super) fn socket_memory(&mut self) -> u64 {
        self.bridge.measure_pairs();
        let in_kernel = self.kernel.iter().flat_map(|kernel| kernel.traffic()).map(|traffic| traffic.queued_bytes);
        self.bridge.budget.used() as u64 + in_kernel.sum::<u64>()
    }

    pub(super) fn load(&mut self) -> SocketLoad {
        self.recall_connections();
        let (memory_bytes, now) = (self.socket_memory(), self.clock.now());
        let stack = &self.bridge.stack;
        let in_stack = stack.sockets().into_iter().filter_map(|id| {
            let ((local, remote), status, info) = (stack.tcp_endpoints(id), stack.status(id), stack.tcp_info(now, id));
            Some(Traffic {
                flow: (local?.port(), remote?),
                queued_bytes: (status.readable + status.unsent + status.unacked + self.bridge.pair_memory(id)) as u64,
                passed_bytes: info.bytes_acked + info.bytes_received,
            })
        });
        self.load_meter.sample(in_stack.chain(self.kernel.iter().flat_map(|kernel| kernel.traffic())), memory_bytes)
    }
}
