//! Congestion control: how much may be in flight.
//!
//! [`Controller`] holds the state common to all algorithms (cwnd, ssthresh, slow start with HyStart++). The algorithm
//! determines only the growth in congestion avoidance and the new ssthresh after a loss. All sizes are in bytes.

mod cubic;
mod hystart;

use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::cubic::Cubic;
use self::hystart::HyStart;
use super::seq::Seq;
use crate::{Congestion, Instant};

/// RFC 6928: the initial window, in segments.
//= https://www.rfc-editor.org/rfc/rfc6928#section-2
//# The initial window is up to ten segments.
pub(crate) const INITIAL_WINDOW_SEGMENTS: usize = 10;
/// An upper bound for cwnd, larger than any window that a peer can advertise.
const WINDOW_MAX: usize = 1 << 30;

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Algorithm {
    Cubic(Cubic),
    Reno(Reno),
}

/// RFC 5681: one segment more per window acknowledged.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Reno {
    acked: usize,
}

/// The controller's input for an ACK of new data.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Acked {
    pub(crate) now: Instant,
    /// Bytes acknowledged.
    pub(crate) bytes: usize,
    /// SND.UNA and SND.NXT, for counting rounds.
    pub(crate) una: Seq,
    pub(crate) nxt: Seq,
    /// The round-trip time this acknowledgment measured.
    pub(crate) rtt: Option<Duration>,
    /// The smoothed RTT.
    pub(crate) smoothed_rtt: Duration,
    pub(crate) mss: usize,
}

/// The state to restore if a window reduction proves spurious.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Saved {
    cwnd: usize,
    ssthresh: usize,
    algorithm: Algorithm,
}

impl Saved {
    /// Checks that the values read from an image are in range.
    pub(crate) fn is_consistent(&self) -> bool {
        (1..=WINDOW_MAX).contains(&self.cwnd) && self.ssthresh <= WINDOW_MAX
    }
}

/// The congestion state of a connection.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Controller {
    cwnd: usize,
    ssthresh: usize,
    algorithm: Algorithm,
    hystart: HyStart,
}

impl Controller {
    pub(crate) fn new(kind: Congestion, mss: usize) -> Self {
        Controller {
            cwnd: INITIAL_WINDOW_SEGMENTS * mss,
            ssthresh: WINDOW_MAX,
            algorithm: Algorithm::new(kind),
            hystart: HyStart::default(),
        }
    }

    /// Switches to another algorithm, keeping cwnd and ssthresh.
    pub(crate) fn switch(&mut self, kind: Congestion) {
        if kind != self.kind() {
            self.algorithm = Algorithm::new(kind);
        }
    }

    pub(crate) const fn kind(&self) -> Congestion {
        match self.algorithm {
            Algorithm::Cubic(_) => Congestion::Cubic,
            Algorithm::Reno(_) => Congestion::Reno,
        }
    }

    /// Checks that the values read from an image are in range.
    pub(crate) fn is_consistent(&self) -> bool {
        self.save().is_consistent() && self.hystart.is_consistent()
    }

    /// The congestion window.
    pub(crate) const fn cwnd(&self) -> usize {
        self.cwnd
    }

    /// The slow start threshold.
    pub(crate) const fn ssthresh(&self) -> usize {
        self.ssthresh
    }

    pub(crate) const fn in_slow_start(&self) -> bool {
        self.cwnd < self.ssthresh
    }

    /// Sets cwnd directly. Loss recovery does this on every ACK.
    pub(crate) fn set_cwnd(&mut self, cwnd: usize, mss: usize) {
        self.cwnd = cwnd.clamp(mss, WINDOW_MAX);
    }

    /// Sets the initial window after the handshake. `lossy` means that it has timed out repeatedly (RFC 6928, 2).
    pub(crate) fn start(&mut self, mss: usize, lossy: bool) {
        self.cwnd = if lossy { mss } else { INITIAL_WINDOW_SEGMENTS * mss };
    }

    /// Scales cwnd down after the MSS has shrunk, so that it covers the same number of segments.
    pub(crate) fn rescale(&mut self, before: usize, after: usize) {
        if after < before {
            self.cwnd = (self.cwnd / before.max(1)).max(1) * after;
        }
    }

    /// Grows cwnd for an ACK of new data. Call only while sending is limited by cwnd.
    //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.2
    //# A TCP endpoint MUST implement the basic congestion control algorithms slow start, congestion avoidance, and
    //# exponential backoff of RTO to avoid creating congestion collapse conditions (MUST-19).
    pub(crate) fn on_ack(&mut self, acked: &Acked) {
        let mut bytes = acked.bytes;
        if self.in_slow_start() {
            let exited = self.hystart.on_ack(acked, self.cwnd);
            if exited {
                self.ssthresh = self.cwnd;
            } else {
                let growth = self.hystart.growth(bytes);
                let grown = (self.cwnd + growth).min(self.ssthresh);
                bytes -= bytes.min((grown - self.cwnd) * bytes / growth.max(1));
                self.cwnd = grown;
            }
        }
        if bytes > 0 && !self.in_slow_start() {
            let Acked { now, mss, smoothed_rtt, .. } = *acked;
            self.cwnd = match &mut self.algorithm {
                Algorithm::Cubic(cubic) => cubic.on_ack(now, self.cwnd, bytes, smoothed_rtt, mss),
                Algorithm::Reno(reno) => reno.on_ack(self.cwnd, bytes, mss),
            };
        }
        self.cwnd = self.cwnd.min(WINDOW_MAX);
    }

    /// Lowers ssthresh after a loss or an ECN echo. The caller reduces cwnd to it, using PRR.
    pub(crate) fn on_congestion(&mut self, flight: usize, mss: usize) {
        self.hystart = HyStart::default();
        self.ssthresh = match &mut self.algorithm {
            Algorithm::Cubic(cubic) => cubic.on_congestion(self.cwnd, mss),
            Algorithm::Reno(_) => flight.min(self.cwnd) / 2,
        }
        .max(2 * mss);
    }

    /// Saves the state for [`Controller::restore`].
    pub(crate) fn save(&self) -> Saved {
        Saved { cwnd: self.cwnd, ssthresh: self.ssthresh, algorithm: self.algorithm.clone() }
    }

    /// Undoes a spurious window reduction (RFC 3522, RFC 2883).
    //= https://www.rfc-editor.org/rfc/rfc9438#section-4.9
    //# Undoing a spurious reduction also restores the state of the cubic function.
    pub(crate) fn restore(&mut self, saved: Saved) {
        let Saved { cwnd, ssthresh, algorithm } = saved;
        self.cwnd = self.cwnd.max(cwnd);
        self.ssthresh = self.ssthresh.max(ssthresh);
        self.algorithm = algorithm;
    }

    /// Decays cwnd when sending resumes after `idle` (RFC 5681, 4.1; RFC 9438, 5.8).
    pub(crate) fn on_idle(&mut self, idle: Duration, rto: Duration, mss: usize) {
        if let Algorithm::Cubic(cubic) = &mut self.algorithm {
            cubic.on_idle(idle);
        }
        //= https://www.rfc-editor.org/rfc/rfc5681#section-4.1
        //# After an idle period the congestion window is at most the initial window.
        let restart = (INITIAL_WINDOW_SEGMENTS * mss).min(self.cwnd);
        if idle > rto {
            // RFC 2861: halve cwnd for each RTO of idle time.
            self.ssthresh = self.ssthresh.max(self.cwnd / 4 * 3);
            let halvings = u32::try_from(idle.as_nanos() / rto.as_nanos().max(1)).unwrap_or(u32::MAX);
            self.cwnd = self.cwnd.checked_shr(halvings).unwrap_or(0).max(restart);
        }
    }
}

impl Algorithm {
    fn new(kind: Congestion) -> Self {
        match kind {
            Congestion::Cubic => Algorithm::Cubic(Cubic::default()),
            Congestion::Reno => Algorithm::Reno(Reno::default()),
        }
    }
}

impl Reno {
    fn on_ack(&mut self, cwnd: usize, bytes: usize, mss: usize) -> usize {
        //= https://www.rfc-editor.org/rfc/rfc5681#section-3.1
        //# In congestion avoidance the window grows by one segment per round trip.
        self.acked += bytes;
        if self.acked < cwnd {
            return cwnd;
        }
        let windows = self.acked / cwnd.max(1);
        self.acked -= windows * cwnd;
        cwnd + windows * mss
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MSS: usize = 1000;

    fn acked(bytes: usize, at_ms: u64) -> Acked {
        Acked {
            now: Instant::from_millis(at_ms),
            bytes,
            una: Seq::initial(0),
            nxt: Seq::initial(0),
            rtt: None,
            smoothed_rtt: Duration::from_millis(100),
            mss: MSS,
        }
    }

    #[test]
    fn slow_start_doubles_and_avoidance_adds_one() {
        //= https://www.rfc-editor.org/rfc/rfc5681#section-3.1
        //= type=test
        //# In congestion avoidance the window grows by one segment per round trip.
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.2
        //= type=test
        //# A TCP endpoint MUST implement the basic congestion control algorithms slow start, congestion avoidance, and
        //# exponential backoff of RTO to avoid creating congestion collapse conditions (MUST-19).
        let mut controller = Controller::new(Congestion::Reno, MSS);
        assert_eq!(controller.cwnd(), 10_000);
        controller.on_ack(&acked(10_000, 0));
        assert_eq!(controller.cwnd(), 20_000);
        controller.on_congestion(20_000, MSS);
        controller.set_cwnd(controller.ssthresh(), MSS);
        assert_eq!(controller.cwnd(), 10_000);
        controller.on_ack(&acked(10_000, 0));
        assert_eq!(controller.cwnd(), 11_000);
    }

    #[test]
    fn cubic_regains_and_exceeds_its_previous_window() {
        //= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.2
        //= type=test
        //# An endpoint MAY implement such alternative algorithms provided that the algorithms are conformant with the
        //# TCP specifications from the IETF Standards Track as described in RFC 2914, RFC 5033 [7], and RFC 8961 [15]
        //# (MAY-18).
        //= https://www.rfc-editor.org/rfc/rfc9438#section-4.2
        //= type=test
        //# In congestion avoidance the window follows C(t-K)^3 + W_max, one round trip ahead.
        //= https://www.rfc-editor.org/rfc/rfc9438#section-4.6
        //= type=test
        //# A congestion event multiplies the window by 0.7.
        let mut controller = Controller::new(Congestion::Cubic, MSS);
        controller.set_cwnd(500_000, MSS);
        controller.on_congestion(500_000, MSS);
        assert_eq!(controller.ssthresh(), 350_000);
        controller.set_cwnd(controller.ssthresh(), MSS);
        // K = cbrt(150 / 0.4) = 7.2 s
        let mut now = 0;
        while now < 7_200 {
            controller.on_ack(&acked(controller.cwnd(), now));
            now += 100;
        }
        let at_k = controller.cwnd();
        assert!((480_000..=520_000).contains(&at_k), "{at_k}");
        while now < 10_000 {
            controller.on_ack(&acked(controller.cwnd(), now));
            now += 100;
        }
        assert!(controller.cwnd() > at_k + 5_000, "{}", controller.cwnd());
    }

    #[test]
    fn undo_restores() {
        //= https://www.rfc-editor.org/rfc/rfc9438#section-4.9
        //= type=test
        //# Undoing a spurious reduction also restores the state of the cubic function.
        let mut controller = Controller::new(Congestion::Cubic, MSS);
        controller.set_cwnd(80_000, MSS);
        let saved = controller.save();
        controller.on_congestion(80_000, MSS);
        controller.set_cwnd(MSS, MSS);
        controller.restore(saved);
        assert_eq!(controller.cwnd(), 80_000);
        assert!(controller.in_slow_start());
    }

    #[test]
    fn fast_convergence_lowers_the_plateau() {
        //= https://www.rfc-editor.org/rfc/rfc9438#section-4.7
        //= type=test
        //# Fast convergence: a flow that didn't reach its previous maximum reduces W_max further, to release bandwidth.
        let recovered = |reductions: &[usize]| {
            let mut controller = Controller::new(Congestion::Cubic, MSS);
            for &window in reductions {
                controller.set_cwnd(window, MSS);
                controller.on_congestion(window, MSS);
                controller.set_cwnd(controller.ssthresh(), MSS);
            }
            // Grow up to the plateau, W_max.
            (0..60).for_each(|step| controller.on_ack(&acked(controller.cwnd(), step * 100)));
            controller.cwnd()
        };
        assert!(recovered(&[500_000, 300_000]) < recovered(&[300_000]) - 20_000);
    }

    #[test]
    fn idle_time_does_not_count() {
        //= https://www.rfc-editor.org/rfc/rfc9438#section-5.8
        //= type=test
        //# Idle time is excluded from the elapsed time t.
        let grown = |idle: Duration| {
            let mut controller = Controller::new(Congestion::Cubic, MSS);
            controller.set_cwnd(500_000, MSS);
            controller.on_congestion(500_000, MSS);
            controller.set_cwnd(controller.ssthresh(), MSS);
            controller.on_ack(&acked(10_000, 0));
            let before = controller.cwnd();
            controller.on_idle(idle, Duration::MAX, MSS);
            let ms = u64::try_from(idle.as_millis()).unwrap_or(0);
            controller.on_ack(&acked(100_000, ms + 100));
            controller.cwnd() - before
        };
        assert_eq!(grown(Duration::from_secs(100)), grown(Duration::ZERO));
    }

    #[test]
    fn cubic_grows_at_least_like_reno_and_at_most_by_half() {
        //= https://www.rfc-editor.org/rfc/rfc9438#section-4.3
        //= type=test
        //# The congestion window is at least Reno's estimated average window.
        //= https://www.rfc-editor.org/rfc/rfc9438#section-4.2
        //= type=test
        //# The target window is between 1 and 1.5 times the current congestion window.
        let mut controller = Controller::new(Congestion::Cubic, MSS);
        controller.set_cwnd(20_000, MSS);
        controller.on_congestion(20_000, MSS);
        controller.set_cwnd(controller.ssthresh(), MSS);
        // With a short RTT the cubic term is still flat, while Reno gains half a segment per round.
        for round in 0..40 {
            let mut one = acked(controller.cwnd(), round);
            one.smoothed_rtt = Duration::from_millis(1);
            controller.on_ack(&one);
        }
        assert!(controller.cwnd() >= 14_000 + 15_000, "{}", controller.cwnd());
        // An hour later the cubic term is huge, but growth is still capped.
        let before = controller.cwnd();
        controller.on_ack(&acked(before, 3_600_000));
        assert!(controller.cwnd() <= before + before / 2, "{} {before}", controller.cwnd());
    }
}
