//! Spaces a connection's packets for `SO_MAX_PACING_RATE`. Retransmissions count, but only new data waits.

use std::num::NonZeroU64;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Instant;

/// A sender makes up for this much lateness of its timer, and so an idle one saves no more time than this.
const CREDIT_MAX: Duration = Duration::from_millis(4);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Pacer {
    /// Bytes per second.
    pub(crate) rate: NonZeroU64,
    next_at: Instant,
    is_waiting: bool,
}

impl Pacer {
    pub(crate) fn new(now: Instant, rate: NonZeroU64) -> Pacer {
        Pacer { rate, next_at: now, is_waiting: false }
    }

    /// The data of one millisecond.
    pub(crate) fn burst_bytes(&self) -> usize {
        usize::try_from(self.rate.get() / 1000).unwrap_or(usize::MAX)
    }

    /// Whether the next packet has to wait for the [`Pacer::deadline`].
    pub(crate) fn holds_back(&mut self, now: Instant) -> bool {
        self.is_waiting = now < self.next_at;
        self.is_waiting
    }

    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.is_waiting.then_some(self.next_at)
    }

    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.is_waiting &= now < self.next_at;
    }

    pub(crate) fn on_sent(&mut self, now: Instant, bytes: usize) {
        let unused = now.since(self.next_at).saturating_sub(CREDIT_MAX);
        self.next_at = self.next_at + unused + Duration::from_nanos(bytes as u64 * 1_000_000_000 / self.rate);
    }
}
