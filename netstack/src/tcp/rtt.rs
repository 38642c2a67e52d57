//! Round-trip time estimation and the retransmission timeout (RFC 6298), with Linux's bounds.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::Instant;
use crate::time::is_measurable;

/// RFC 6298 recommends 1 s, but peers and programs expect Linux's 200 ms (`TCP_RTO_MIN`).
pub(crate) const RTO_MIN: Duration = Duration::from_millis(200);
/// `TCP_RTO_MAX`; RFC 6298 allows any ceiling of 60 s or more.
//= https://www.rfc-editor.org/rfc/rfc6298#section-2.5
//# The RTO has an upper bound of at least 60 seconds.
pub(crate) const RTO_MAX: Duration = Duration::from_secs(120);
/// RFC 6298 (2.1): before any measurement.
//= https://www.rfc-editor.org/rfc/rfc6298#section-2.1
//# Before the first RTT measurement the RTO is one second.
pub(crate) const RTO_INITIAL: Duration = Duration::from_secs(1);
/// RFC 6298 (5.7): the RTO before any measurement, if the SYN was retransmitted.
//= https://www.rfc-editor.org/rfc/rfc6298#section-5.7
//# If the SYN was retransmitted, data transfer starts with an RTO of three seconds.
const RTO_FALLBACK: Duration = Duration::from_secs(3);
/// How long a minimum RTT sample stays valid (Linux: `tcp_min_rtt_wlen`).
const MIN_RTT_WINDOW: Duration = Duration::from_secs(300);

/// The estimator of one connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RttEstimator {
    smoothed: Option<Duration>,
    variance: Duration,

    minimum: Duration,
    minimum_since: Instant,
    backoff: u8,
    /// The SYN was retransmitted, so the RTT may exceed the initial RTO.
    slow: bool,
}

impl Default for RttEstimator {
    fn default() -> Self {
        RttEstimator {
            smoothed: None,
            variance: Duration::ZERO,

            minimum: Duration::MAX,
            minimum_since: Instant::ZERO,
            backoff: 0,
            slow: false,
        }
    }
}

impl RttEstimator {
    /// Checks that the durations read from an image can't overflow in later arithmetic.
    pub(crate) fn is_consistent(&self) -> bool {
        let measured = self.smoothed.is_none_or(|smoothed| is_measurable(smoothed) && is_measurable(self.minimum));
        measured && is_measurable(self.variance)
    }

    /// Adds an RTT sample, taken from timestamps or from a segment that was never retransmitted (Karn's algorithm).
    //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.1
    //# The RTO MUST be computed according to the algorithm in [10], including Karn's algorithm for taking RTT samples
    //# (MUST-18).
    //= https://www.rfc-editor.org/rfc/rfc6298#section-3
    //# No RTT sample is taken from a retransmitted segment, unless timestamps identify the transmission.
    pub(crate) fn sample(&mut self, now: Instant, rtt: Duration) {
        let rtt = rtt.max(Duration::from_micros(1));

        if rtt <= self.minimum || now.since(self.minimum_since) > MIN_RTT_WINDOW {
            self.minimum = rtt;
            self.minimum_since = now;
        }
        match self.smoothed {
            //= https://www.rfc-editor.org/rfc/rfc6298#section-2.2
            //# The first measurement R sets SRTT to R and RTTVAR to R/2.
            // RFC 6298 (2.2)
            None => {
                self.smoothed = Some(rtt);
                self.variance = rtt / 2;
            }
            //= https://www.rfc-editor.org/rfc/rfc6298#section-2.3
            //# Later measurements update RTTVAR with a gain of 1/4 and SRTT with a gain of 1/8.
            // RFC 6298 (2.3)
            Some(smoothed) => {
                self.variance = (self.variance * 3 + smoothed.abs_diff(rtt)) / 4;
                self.smoothed = Some((smoothed * 7 + rtt) / 8);
            }
        }
    }

    /// The smoothed RTT, if there has been a sample.
    pub(crate) const fn smoothed(&self) -> Option<Duration> {
        self.smoothed
    }

    pub(crate) const fn variance(&self) -> Duration {
        self.variance
    }

    /// The minimum recent RTT, if there has been a sample.
    pub(crate) fn minimum(&self) -> Option<Duration> {
        self.smoothed.map(|_| self.minimum)
    }

    /// The RTO without backoff.
    pub(crate) fn base_rto(&self) -> Duration {
        match self.smoothed {
            None if self.slow => RTO_FALLBACK,
            None => RTO_INITIAL,
            // Like Linux, apply the minimum to the variance term, so that a steady path doesn't get an RTO equal to
            // SRTT.
            Some(smoothed) => (smoothed + (self.variance * 4).max(RTO_MIN)).min(RTO_MAX),
        }
    }

    /// The current RTO, including backoff.
    pub(crate) fn rto(&self) -> Duration {
        self.base_rto().saturating_mul(1 << self.backoff.min(16)).min(RTO_MAX)
    }

    pub(crate) const fn backoff(&self) -> u8 {
        self.backoff
    }

    /// RFC 6298 (5.5): doubles the RTO after a timeout.
    //= https://www.rfc-editor.org/rfc/rfc6298#section-5.5
    //# Each time the timer expires, the RTO doubles.
    pub(crate) fn back_off(&mut self) {
        self.backoff = self.backoff.saturating_add(1).min(32);
    }

    /// Resets the backoff after the handshake. `repeated` means that the SYN was retransmitted.
    pub(crate) fn on_established(&mut self, repeated: bool) {
        self.backoff = 0;
        self.slow = repeated;
    }

    /// Resets the backoff after an ACK of new data.
    pub(crate) fn reset_backoff(&mut self) {
        self.backoff = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_sample_and_floor() {
        //= https://www.rfc-editor.org/rfc/rfc6298#section-2.1
        //= type=test
        //# Before the first RTT measurement the RTO is one second.
        //= https://www.rfc-editor.org/rfc/rfc6298#section-2.2
        //= type=test
        //# The first measurement R sets SRTT to R and RTTVAR to R/2.
        let mut rtt = RttEstimator::default();
        assert_eq!(rtt.rto(), RTO_INITIAL);
        rtt.sample(Instant::ZERO, Duration::from_millis(100));
        assert_eq!(rtt.smoothed(), Some(Duration::from_millis(100)));
        assert_eq!(rtt.rto(), Duration::from_millis(300));
        for _ in 0..100 {
            rtt.sample(Instant::ZERO, Duration::from_millis(100));
        }
        assert_eq!(rtt.rto().as_millis(), 300, "the floor holds on a steady path");
    }

    #[test]
    fn backs_off_to_the_ceiling() {
        //= https://www.rfc-editor.org/rfc/rfc6298#section-2.5
        //= type=test
        //# The RTO has an upper bound of at least 60 seconds.
        let mut rtt = RttEstimator::default();
        rtt.sample(Instant::ZERO, Duration::from_millis(100));
        let mut last = rtt.rto();
        for _ in 0..20 {
            rtt.back_off();
            assert!(rtt.rto() >= last);
            last = rtt.rto();
        }
        assert_eq!(last, RTO_MAX);
        rtt.reset_backoff();
        assert_eq!(rtt.rto(), Duration::from_millis(300));
    }

    #[test]
    fn later_samples_are_smoothed() {
        //= https://www.rfc-editor.org/rfc/rfc6298#section-2.3
        //= type=test
        //# Later measurements update RTTVAR with a gain of 1/4 and SRTT with a gain of 1/8.
        let mut rtt = RttEstimator::default();
        rtt.sample(Instant::ZERO, Duration::from_millis(100));
        rtt.sample(Instant::ZERO, Duration::from_millis(180));
        assert_eq!(rtt.smoothed(), Some(Duration::from_millis(110)));
        // 3/4 * 50 + 1/4 * |100 - 180|
        assert_eq!(rtt.variance(), Duration::from_micros(57_500));
    }
}
