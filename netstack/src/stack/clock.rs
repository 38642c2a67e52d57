//! The stack's own clock.
//!
//! It advances with the driver's clock but has its own epoch, and it stops while the stack is frozen. Times in an image
//! therefore stay valid after a thaw on another machine, and the TCP timestamps sent to peers don't jump.

use serde::{Deserialize, Serialize};

use crate::Instant;

/// The initial time of a new stack, large enough that subtracting an age can't underflow.
const START: Instant = Instant::from_millis(1 << 30);

/// Translates between the driver's clock and the stack's.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Clock {
    /// The stack's time minus the driver's, modulo 2^64.
    ahead: u64,
    latest: Instant,
}

impl Clock {
    pub(crate) const fn new(driver: Instant) -> Self {
        Clock::resume(START, driver)
    }

    /// Creates a clock that reads `own` when the driver's clock reads `driver`.
    pub(crate) const fn resume(own: Instant, driver: Instant) -> Self {
        Clock { ahead: own.as_nanos().wrapping_sub(driver.as_nanos()), latest: own }
    }

    /// Advances the clock and returns the stack's time. It is monotonic even if the driver's clock isn't.
    pub(crate) fn enter(&mut self, driver: Instant) -> Instant {
        self.latest = self.peek(driver);
        self.latest
    }

    /// Returns the stack's time without advancing the clock.
    pub(crate) fn peek(&self, driver: Instant) -> Instant {
        let own = Instant::from_nanos(driver.as_nanos().wrapping_add(self.ahead));
        // Stay monotonic if the driver's clock went backwards.
        own.max(self.latest)
    }

    /// The latest time the stack has seen.
    pub(crate) const fn latest(&self) -> Instant {
        self.latest
    }

    /// Converts a stack time to driver time. Saturates at zero: a deadline from before a thaw may precede the driver's
    /// epoch.
    pub(crate) const fn leave(&self, own: Instant) -> Instant {
        let (own, latest) = (own.as_nanos(), self.latest.as_nanos());
        let driver = latest.wrapping_sub(self.ahead);
        Instant::from_nanos(match own.checked_sub(latest) {
            Some(ahead) => driver.saturating_add(ahead),
            None => driver.saturating_sub(latest - own),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resumes_at_the_time_of_the_freeze() {
        let mut clock = Clock::new(Instant::from_millis(5));
        let before = clock.enter(Instant::from_millis(1005));
        let mut thawed = Clock::resume(before, Instant::from_nanos(3));
        assert_eq!(thawed.enter(Instant::from_nanos(13)).as_nanos(), before.as_nanos() + 10);
        assert_eq!(thawed.leave(before), Instant::from_nanos(3));
        assert_eq!(
            thawed.enter(Instant::from_nanos(4)).as_nanos(),
            before.as_nanos() + 10,
            "the clock must be monotonic"
        );
    }

    #[test]
    fn deadlines_before_a_thaw_expire_at_once() {
        let mut clock = Clock::new(Instant::from_millis(5));
        let [due, frozen] = [1005, 1006].map(|at| clock.enter(Instant::from_millis(at)));
        let thawed = Clock::resume(frozen, Instant::from_nanos(3));
        assert_eq!(thawed.leave(due), Instant::from_nanos(0));
        assert_eq!(Clock::resume(frozen, Instant::from_millis(7)).leave(due), Instant::from_millis(6));
    }
}
