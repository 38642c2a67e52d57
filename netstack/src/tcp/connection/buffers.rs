//! The size of a connection's buffers, and their share of the host's memory.

use super::super::Env;
use super::super::receive::CAPPED_BYTES;
use super::super::ring::Ring;
use super::super::seq::Seq;
use super::super::timers::Timer;
use super::{Connection, RELEASE_AFTER};
use crate::{Direction, MemoryBudget};

/// The limit of an autotuned send buffer until cwnd calls for more.
const SEND_LIMIT: usize = 256 << 10;
/// The data that a lean send buffer takes beyond what the next round trip can carry.
const SEND_AHEAD: usize = 32 << 10;

impl Connection {
    /// The current size limit of the send buffer.
    pub(super) fn send_limit(&self, env: &Env<'_>) -> usize {
        let flight = 2 * self.congestion.cwnd();
        let most = flight.max(SEND_LIMIT).min(env.config.send_buffer);
        let limit = match env.options.send_buffer {
            Some(limit) => limit.max(4096),
            // A program may write to itself before it reads.
            None if self.looped || !env.is_lean => most,
            None => most.min(flight.min(self.window.size) + SEND_AHEAD.max(2 * self.mss())),
        };
        if self.rcv.is_capped { limit.min(self.snd.memory().max(CAPPED_BYTES)) } else { limit }
    }

    /// Charges the buffers to `budget`, and caps them if it is exhausted. The cap changes only while the connection is
    /// used, so another thread can't take away the space that a status has just reported.
    pub(crate) fn account(&mut self, budget: &MemoryBudget) {
        self.charge.set(budget, self.snd.memory() + self.rcv.memory());
        self.rcv.is_capped = budget.is_exhausted();
    }

    /// Keeps the buffers from growing until the next [`Connection::account`].
    pub(crate) fn cap_buffers(&mut self) {
        self.rcv.is_capped = true;
    }

    /// A buffer, its stream's initial sequence number, and that of its first byte.
    pub(crate) fn queue(&self, direction: Direction) -> (&Ring, Seq, Seq) {
        match direction {
            Direction::Send => (&self.snd.ring, self.snd.iss(), self.snd.base()),
            Direction::Receive => (&self.rcv.ring, self.rcv.irs(), self.rcv.base()),
        }
    }

    pub(crate) fn ring_mut(&mut self, direction: Direction) -> &mut Ring {
        match direction {
            Direction::Send => &mut self.snd.ring,
            Direction::Receive => &mut self.rcv.ring,
        }
    }

    /// Frees empty buffers without waiting for the release timer.
    pub(crate) fn release_idle(&mut self) {
        let sent = self.snd.release();
        if self.rcv.release() && sent {
            self.timers.stop(Timer::Release);
        }
    }

    /// Frees the space that the connection doesn't need at its present rate.
    pub(super) fn on_release(&mut self, env: &Env<'_>) {
        if env.now.since(self.last_data_sent) >= RELEASE_AFTER {
            self.snd.ring.shrink_to(0);
        } else {
            self.snd.ring.shrink_to(2 * self.send_limit(env));
        }
        if env.now.since(self.last_data_received) >= RELEASE_AFTER && !self.rcv.release() {
            self.rcv.ring.shrink_to(0);
        }
        if self.snd.memory() + self.rcv.memory() > 0 {
            self.timers.set(Timer::Release, env.now + RELEASE_AFTER);
        }
    }
}
