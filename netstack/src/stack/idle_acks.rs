//! The ACKs that a stack sends after a thaw, because its peers' segments may have been lost in the pause.
//!
//! Those of idle connections are paced, so that thousands of them don't delay the busy connections. Each batch is timed
//! from the one before, since a driver may keep a thawed stack paused for many intervals.

use std::cmp::Reverse;
use std::time::Duration;

use super::Stack;
use super::summary::Summaries;
use crate::Instant;
use crate::tcp::connection::AfterThaw;

/// A connection that has been idle for this long sends no ACK.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// Batches grow if there would be more than `BATCHES_MAX`, by when the peers have retransmitted anyway.
const BATCH: usize = 64;
const INTERVAL: Duration = Duration::from_micros(2500);
const BATCHES_MAX: usize = 160;

/// The idle connections that have yet to send their ACK. They aren't part of an image: each thaw finds them again.
pub(super) struct IdleAcks {
    /// The time of each one's last activity and its slot, the most recent first.
    slots: std::vec::IntoIter<(Reverse<Instant>, u32)>,
    batch_len: usize,
    pub due: Instant,
}

impl Stack {
    /// Makes every connection that isn't idle send an ACK, and reports all sockets but the idle connections as changed.
    pub(super) fn ack_after_thaw(&mut self, now: Instant, summaries: &Summaries) {
        let mut idle = Vec::with_capacity(self.sockets.len());
        for slot in self.sockets.indices() {
            let after = match summaries.get(&self.sockets, slot).and_then(|summary| summary.idle_since) {
                Some(latest) => Some(AfterThaw::Idle { latest }),
                None if self.sockets.get(slot).is_none() => continue,
                None => self.with_connection(now, slot, |connection, _| connection.wake_after_thaw()),
            };
            match after {
                Some(AfterThaw::Idle { latest }) if now.since(latest) < IDLE_MAX => idle.push((Reverse(latest), slot)),
                Some(AfterThaw::Idle { .. }) => {}
                _ => {
                    self.touch(slot);
                    self.note_change(slot);
                }
            }
        }
        idle.sort_unstable();
        let batch_len = idle.len().div_ceil(BATCHES_MAX).max(BATCH);
        self.idle_acks = Some(IdleAcks { slots: idle.into_iter(), batch_len, due: now });
        self.send_idle_acks(now);
    }

    /// Queues the next batch if it is due.
    pub(super) fn send_idle_acks(&mut self, now: Instant) {
        let Some(mut acks) = self.idle_acks.take_if(|acks| acks.due <= now) else { return };
        for (_, slot) in acks.slots.by_ref().take(acks.batch_len) {
            if self.with_connection(now, slot, |connection, _| connection.ack_if_idle()) == Some(true) {
                self.touch(slot);
            }
        }
        self.idle_acks = (acks.slots.len() > 0).then_some(IdleAcks { due: now + INTERVAL, ..acks });
    }
}
