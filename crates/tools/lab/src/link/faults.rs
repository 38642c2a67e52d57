//! The fault model of an emulated link. It is a pure function of a seed and the packets, without I/O or clocks.

use std::time::Duration;

use fastrand::Rng;

use serde::Serialize;

/// The impairments of one direction of a link. The default has none. Probabilities range from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(default)]
pub struct Faults {
    /// One-way delay.
    pub delay: Duration,
    /// Maximum additional random delay. It does not reorder packets.
    pub jitter: Duration,
    /// Probability that a packet is lost, independently of other packets.
    pub loss: f64,
    /// Burst loss.
    pub bursts: Option<Bursts>,
    /// Probability that a packet is delayed by `reorder_by`, so that others overtake it.
    pub reorder: f64,
    /// Additional delay of reordered packets.
    pub reorder_by: Duration,
    /// Probability that a packet is duplicated.
    pub duplicate: f64,
    /// Probability that one bit of a packet is flipped.
    pub corrupt: f64,
    /// A bandwidth limit with a drop-tail queue.
    pub rate: Option<Rate>,
    /// Maximum IP packet length. Longer packets are dropped without an ICMP error.
    pub mtu: Option<usize>,
}

/// Burst loss in the Gilbert model: all packets are lost while the link is in the bad state.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Bursts {
    /// Per-packet probability of entering the bad state.
    pub begin: f64,
    /// Per-packet probability of leaving the bad state.
    pub end: f64,
}

/// A bottleneck.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Rate {
    /// Bandwidth, excluding link-layer headers.
    pub bits_per_second: u64,
    /// Queue size in bytes; excess packets are dropped.
    pub queue: usize,
}

impl Default for Faults {
    fn default() -> Self {
        Faults {
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            loss: 0.0,
            bursts: None,
            reorder: 0.0,
            reorder_by: Duration::ZERO,
            duplicate: 0.0,
            corrupt: 0.0,
            rate: None,
            mtu: None,
        }
    }
}

/// The faults applied to one packet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Fate {
    /// When the packet arrives, and when its duplicate does.
    pub(super) arrivals: [Option<Duration>; 2],
    /// The bit that is flipped, counted from the IP header on.
    pub(super) flipped: Option<usize>,
}

/// One direction of a running link. Times count from the link's start.
#[derive(Clone, Debug)]
pub(super) struct Channel {
    faults: Faults,
    random: Rng,
    bad: bool,
    /// When the bottleneck's queue will be empty.
    free_at: Duration,
    /// The earliest arrival time of the next packet, so that jitter does not reorder packets.
    latest: Duration,
}

impl Channel {
    pub(super) fn new(faults: Faults, seed: u64) -> Channel {
        Channel { faults, random: Rng::with_seed(seed), bad: false, free_at: Duration::ZERO, latest: Duration::ZERO }
    }

    /// Changes the faults from the next packet on.
    pub(super) fn set(&mut self, faults: Faults) {
        self.faults = faults;
    }

    /// Decides what happens to a packet of `length` bytes that enters the link.
    pub(super) fn enter(&mut self, now: Duration, length: usize) -> Fate {
        let Faults { delay, jitter, loss, bursts, reorder, reorder_by, duplicate, corrupt, rate, mtu } = self.faults;
        let mut fate = Fate::default();
        if mtu.is_some_and(|mtu| length > mtu) {
            return fate;
        }
        let mut leaves = now;
        if let Some(Rate { bits_per_second, queue }) = rate {
            let bits = bits_per_second.max(1) as f64;
            let waiting = self.free_at.saturating_sub(now).as_secs_f64() * bits / 8.0;
            if waiting > queue as f64 {
                return fate;
            }
            self.free_at = self.free_at.max(now) + Duration::from_secs_f64(length as f64 * 8.0 / bits);
            leaves = self.free_at;
        }
        if self.is_lost(loss, bursts) {
            return fate;
        }
        let mut arrives = (leaves + delay + jitter.mul_f64(self.random.f64())).max(self.latest);
        if happens(&mut self.random, reorder) {
            arrives += reorder_by;
        } else {
            self.latest = arrives;
        }
        fate.arrivals[0] = Some(arrives);
        if happens(&mut self.random, duplicate) {
            fate.arrivals[1] = Some(arrives);
        }
        if happens(&mut self.random, corrupt) {
            fate.flipped = Some(self.random.usize(..(length * 8).max(1)));
        }
        fate
    }

    fn is_lost(&mut self, loss: f64, bursts: Option<Bursts>) -> bool {
        let Some(Bursts { begin, end }) = bursts else {
            self.bad = false;
            return happens(&mut self.random, loss);
        };
        if !self.bad {
            self.bad = happens(&mut self.random, begin);
        }
        let lost = self.bad;
        if self.bad && happens(&mut self.random, end) {
            self.bad = false;
        }
        lost || happens(&mut self.random, loss)
    }
}

/// Returns true with probability `chance`. A probability of 0 draws no number, so a disabled fault does not affect the
/// others.
fn happens(random: &mut Rng, chance: f64) -> bool {
    chance > 0.0 && random.f64() < chance
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn run(faults: Faults, packets: u32) -> Vec<Fate> {
        let mut channel = Channel::new(faults, 7);
        (0..packets).map(|index| channel.enter(MS * index, 1000)).collect()
    }

    fn share(fates: &[Fate], matches: impl Fn(&Fate) -> bool) -> f64 {
        fates.iter().filter(|fate| matches(fate)).count() as f64 / fates.len() as f64
    }

    #[test]
    fn default_has_no_faults_and_seeds_are_reproducible() {
        for (index, fate) in (0..).zip(run(Faults::default(), 100)) {
            assert_eq!(fate, Fate { arrivals: [Some(MS * index), None], flipped: None });
        }
        let bad = Faults { loss: 0.3, duplicate: 0.2, corrupt: 0.1, jitter: 5 * MS, ..Faults::default() };
        assert_eq!(run(bad, 1000), run(bad, 1000));
    }

    #[test]
    fn fault_rates_match_their_probabilities() {
        let faults = Faults { loss: 0.03, duplicate: 0.1, corrupt: 0.2, ..Faults::default() };
        let fates = run(faults, 100_000);
        assert!((share(&fates, |fate| fate.arrivals[0].is_none()) - 0.03).abs() < 0.003);
        assert!((share(&fates, |fate| fate.arrivals[1].is_some()) - 0.097).abs() < 0.005);
        assert!((share(&fates, |fate| fate.flipped.is_some()) - 0.194).abs() < 0.01);
        assert!(fates.iter().all(|fate| fate.flipped.is_none_or(|bit| bit < 8000)));
    }

    #[test]
    fn bursts_have_the_expected_length() {
        let faults = Faults { bursts: Some(Bursts { begin: 0.005, end: 0.25 }), ..Faults::default() };
        let fates = run(faults, 200_000);
        let lost: Vec<bool> = fates.iter().map(|fate| fate.arrivals[0].is_none()).collect();
        let runs = lost.windows(2).filter(|pair| !pair[0] && pair[1]).count() as f64;
        let total = lost.iter().filter(|&&lost| lost).count() as f64;
        assert!((3.5..4.5).contains(&(total / runs)), "{}", total / runs);
        assert!((0.015..0.025).contains(&(total / lost.len() as f64)));
    }

    #[test]
    fn jitter_keeps_the_order_and_reordering_does_not() {
        let arrivals = |faults| run(faults, 1000).into_iter().map(|fate| fate.arrivals[0]).collect::<Vec<_>>();
        assert!(arrivals(Faults { jitter: 20 * MS, ..Faults::default() }).is_sorted());
        let held = arrivals(Faults { reorder: 0.01, reorder_by: 5 * MS, ..Faults::default() });
        assert!(!held.is_sorted());
        assert!(held.iter().zip(0..).all(|(arrival, index)| arrival.is_some_and(|at| at <= MS * index + 5 * MS)));
    }

    #[test]
    fn bottleneck_paces_and_drops_packets() {
        // 1000 bytes take a millisecond; 10 fit into the queue beyond the one that is leaving.
        let rate = Rate { bits_per_second: 8_000_000, queue: 10_000 };
        let mut channel = Channel::new(Faults { rate: Some(rate), ..Faults::default() }, 1);
        let arrivals: Vec<_> = (0..20).filter_map(|_| channel.enter(Duration::ZERO, 1000).arrivals[0]).collect();
        assert_eq!(arrivals.len(), 11);
        assert!(arrivals.iter().zip(1..).all(|(&arrival, index)| arrival == MS * index), "{arrivals:?}");
    }

    #[test]
    fn packets_above_the_mtu_are_dropped() {
        let mut channel = Channel::new(Faults { mtu: Some(1280), ..Faults::default() }, 1);
        assert!(channel.enter(Duration::ZERO, 1280).arrivals[0].is_some());
        assert!(channel.enter(Duration::ZERO, 1281).arrivals[0].is_none());
    }
}
