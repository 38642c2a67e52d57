//! Decides whether the net thread busy-polls briefly before it sleeps.
//!
//! Between a request and its response, the net thread would sleep and be woken at each step. A cross-CPU wake-up costs
//! tens of microseconds on a virtual machine, much more than the work itself. So after several sleeps shorter than
//! [`WINDOW`], the thread first polls for that long. Polling stops after a few misses, so that an idle thread sleeps;
//! during bulk transfers, because the programs need the CPU more; and when a second connection becomes active, because
//! events of many connections are better handled in batches.

use std::time::Duration;

/// Longest time to poll.
pub(crate) const WINDOW: Duration = Duration::from_micros(50);

/// Number of consecutive short sleeps after which polling starts.
const CREDIT_TO_SPIN: u8 = 4;
const CREDIT_MAX: u8 = 16;
/// The credit that a poll without an event costs: a quarter of the maximum.
const MISS_PENALTY: u8 = 4;

/// A credit for polling, earned by short waits.
#[derive(Debug, Default)]
pub(crate) struct BusyPoll {
    credit: u8,
    /// The key of the socket that was served last.
    latest: u64,
    /// Set on a single CPU, where polling would starve everything else.
    disabled: bool,
}

impl BusyPoll {
    pub(crate) fn new() -> BusyPoll {
        BusyPoll { credit: 0, latest: 0, disabled: crate::cpus::count() == Some(1) }
    }

    /// Whether to poll before sleeping.
    pub(crate) fn is_worthwhile(&self) -> bool {
        !self.disabled && self.credit >= CREDIT_TO_SPIN
    }

    /// Records a sleep that an event interrupted after `time`.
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
        self.credit = self.credit.saturating_sub(MISS_PENALTY);
    }

    /// Records that `socket` was served. A change of socket stops polling.
    pub(crate) fn note_socket(&mut self, socket: u64) {
        if socket != self.latest {
            self.latest = socket;
            self.credit = 0;
        }
    }

    /// Records a bulk packet, which stops polling.
    pub(crate) fn note_bulk(&mut self) {
        self.credit = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_sleeps_enable_polling_and_misses_disable_it() {
        let mut busy_poll = BusyPoll::default();
        for _ in 0..CREDIT_TO_SPIN {
            assert!(!busy_poll.is_worthwhile());
            busy_poll.slept(WINDOW / 2);
        }
        assert!(busy_poll.is_worthwhile());
        for _ in 0..100 {
            busy_poll.hit();
        }
        let mut polls = 0;
        while busy_poll.is_worthwhile() {
            busy_poll.missed();
            polls += 1;
        }
        assert!(polls <= 4, "{polls}");
        for _ in 0..100 {
            busy_poll.slept(WINDOW * 2);
        }
        assert!(!busy_poll.is_worthwhile());
    }

    #[test]
    fn bulk_traffic_or_a_single_cpu_disables_polling() {
        let eager = || BusyPoll { credit: CREDIT_MAX, latest: 7, disabled: false };
        let mut busy_poll = eager();
        busy_poll.note_bulk();
        assert!(!busy_poll.is_worthwhile());
        assert!(!BusyPoll { disabled: true, ..eager() }.is_worthwhile());
    }

    #[test]
    fn a_second_connection_disables_polling() {
        let mut busy_poll = BusyPoll { credit: CREDIT_MAX, latest: 7, disabled: false };
        busy_poll.note_socket(7);
        assert!(busy_poll.is_worthwhile());
        busy_poll.note_socket(8);
        assert!(!busy_poll.is_worthwhile());
    }
}
