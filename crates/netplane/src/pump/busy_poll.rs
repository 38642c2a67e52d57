//! Decides whether the net thread polls for the next event for a moment before it sleeps.
//!
//! Between a request and its answer the net thread would sleep and be woken again at each step. A wake-up across
//! processors costs tens of microseconds on a virtual machine, much more than the work itself. So after sleeps shorter
//! than a [`WINDOW`] the thread first polls for that long. It stops polling after a few polls without an event, so that
//! an idle thread sleeps; while packets are large, because the programs need the processor more; and when another
//! connection becomes active, because events of many connections are better handled together.

use std::time::Duration;

/// Longest time to poll.
pub(crate) const WINDOW: Duration = Duration::from_micros(50);

/// Short sleeps in a row before polling begins.
const CREDIT_TO_SPIN: u8 = 4;
const CREDIT_MAX: u8 = 16;
/// The credit that a poll without an event costs: a quarter of the maximum.
const CREDIT_A_MISS: u8 = 4;

/// A credit for polling, earned by short waits.
#[derive(Debug, Default)]
pub(crate) struct BusyPoll {
    credit: u8,
    /// The socket that was served last.
    latest: u64,
    /// There is only one processor: polling would keep everything else from running.
    never: bool,
}

impl BusyPoll {
    pub(crate) fn new() -> BusyPoll {
        BusyPoll {
            credit: 0,
            latest: 0,
            never: std::thread::available_parallelism().is_ok_and(|count| count.get() == 1),
        }
    }

    /// Whether to poll before sleeping.
    pub(crate) fn pays(&self) -> bool {
        !self.never && self.credit >= CREDIT_TO_SPIN
    }

    /// An event ended a sleep.
    pub(crate) fn slept(&mut self, time: Duration) {
        if time < WINDOW {
            self.hit();
        } else {
            self.missed();
        }
    }

    /// Polling found an event.
    pub(crate) fn hit(&mut self) {
        self.credit = (self.credit + 1).min(CREDIT_MAX);
    }

    /// Polling found no event.
    pub(crate) fn missed(&mut self) {
        self.credit = self.credit.saturating_sub(CREDIT_A_MISS);
    }

    /// A socket is served.
    pub(crate) fn note_socket(&mut self, socket: u64) {
        if socket != self.latest {
            self.latest = socket;
            self.credit = 0;
        }
    }

    /// A large packet passed.
    pub(crate) fn note_bulk(&mut self) {
        self.credit = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_sleeps_begin_it_and_looks_in_vain_end_it() {
        let mut busy_poll = BusyPoll::default();
        for _ in 0..CREDIT_TO_SPIN {
            assert!(!busy_poll.pays());
            busy_poll.slept(WINDOW / 2);
        }
        assert!(busy_poll.pays());
        for _ in 0..100 {
            busy_poll.hit();
        }
        let mut looks = 0;
        while busy_poll.pays() {
            busy_poll.missed();
            looks += 1;
        }
        assert!(looks <= 4, "{looks}");
        for _ in 0..100 {
            busy_poll.slept(WINDOW * 2);
        }
        assert!(!busy_poll.pays());
    }

    #[test]
    fn bulk_and_a_lonely_processor_forbid_it() {
        let eager = || BusyPoll { credit: CREDIT_MAX, latest: 7, never: false };
        let mut busy_poll = eager();
        busy_poll.note_bulk();
        assert!(!busy_poll.pays());
        assert!(!BusyPoll { never: true, ..eager() }.pays());
    }

    #[test]
    fn it_is_for_one_connection_alone() {
        let mut busy_poll = BusyPoll { credit: CREDIT_MAX, latest: 7, never: false };
        busy_poll.note_socket(7);
        assert!(busy_poll.pays());
        busy_poll.note_socket(8);
        assert!(!busy_poll.pays());
    }
}
