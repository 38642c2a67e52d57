//! Decides when to end pre-copy and freeze the job.
//!
//! A dirty page threshold isn't enough. A program that writes in bursts alternates between far above and far below any
//! threshold, and a steady writer may never get below it. The policy freezes immediately if few pages are dirty, and
//! continues while rounds shrink. Otherwise it waits for a round with comparatively few dirty pages, and lowers its
//! standard over time. Rounds and time are bounded.
//!
//! The policy does no I/O; the caller supplies the time.

use std::time::Duration;

use crate::sink::RoundStats;

/// The limits of pre-copy, and the amount of dirty memory that is acceptable at the freeze.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Budget {
    /// Freeze immediately if at most this many bytes are dirty. A good value is the amount that the connection carries
    /// in a tenth of the acceptable downtime.
    pub freeze_bytes: u64,
    /// The maximum number of rounds.
    pub rounds: u32,
    /// No round starts after this much time.
    pub time: Duration,
}

impl Default for Budget {
    /// 4 MiB dirty, 40 rounds, 20 seconds.
    fn default() -> Budget {
        Budget { freeze_bytes: 4 << 20, rounds: 40, time: Duration::from_secs(20) }
    }
}

/// The decision after a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Next {
    /// Run another round.
    Round,
    /// Freeze immediately, before more pages become dirty.
    Freeze(Reason),
}

/// Why it's time to freeze.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// At most [`Budget::freeze_bytes`] are dirty.
    LittleLeft,
    /// Rounds have stopped shrinking, and this one left comparatively few dirty pages.
    GoodMoment,
    /// The limit on rounds or time has been reached.
    BudgetSpent,
}

/// Decides after each round.
#[derive(Debug, Clone)]
pub struct Policy {
    budget: Budget,
    rounds: u32,
    /// `dirty_left` of the rounds since they stopped shrinking.
    seen: Vec<u64>,
    last_bytes: Option<u64>,
}

/// Number of non-shrinking rounds to observe before [`Reason::GoodMoment`] is possible.
const OBSERVED_ROUNDS: usize = 4;

impl Policy {
    /// Creates a policy for one migration.
    #[must_use]
    pub fn new(budget: Budget) -> Policy {
        Policy { budget, rounds: 0, seen: Vec::new(), last_bytes: None }
    }

    /// Decides what to do after a round. `elapsed` is the time since the first round began.
    pub fn after_round(&mut self, stats: RoundStats, elapsed: Duration) -> Next {
        self.rounds += 1;
        let left = stats.dirty_left;
        if left <= self.budget.freeze_bytes {
            return Next::Freeze(Reason::LittleLeft);
        }
        if self.rounds >= self.budget.rounds || elapsed >= self.budget.time {
            return Next::Freeze(Reason::BudgetSpent);
        }
        // While rounds get shorter, each leaves fewer dirty pages, so continue.
        let shrinks = self.last_bytes.is_none_or(|last| stats.bytes < last / 4 * 3);
        self.last_bytes = Some(stats.bytes);
        if shrinks {
            return Next::Round;
        }
        let is_good = self.seen.len() >= OBSERVED_ROUNDS && left <= self.acceptable(elapsed);
        self.seen.push(left);
        if is_good { Next::Freeze(Reason::GoodMoment) } else { Next::Round }
    }

    /// The acceptable number of dirty bytes: initially the minimum observed, then a percentile that grows as the budget
    /// is used.
    fn acceptable(&self, elapsed: Duration) -> u64 {
        let spent = (elapsed.as_secs_f64() / self.budget.time.as_secs_f64())
            .max(f64::from(self.rounds) / f64::from(self.budget.rounds))
            .clamp(0.0, 1.0);
        let mut sorted = self.seen.clone();
        sorted.sort_unstable();
        let rank = (spent * spent * sorted.len() as f64) as usize;
        let value = sorted.get(rank.min(sorted.len().saturating_sub(1))).copied().unwrap_or(0);
        // Allow 10% tolerance.
        value + value / 10
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Simulates a program that dirties `written(from, to)` bytes between two times in milliseconds, and a connection
    /// of 1 MiB/ms. Returns the dirty bytes at the freeze, the rounds, the milliseconds and the reason.
    fn run(initial: u64, written: impl Fn(u64, u64) -> u64) -> (u64, u32, u64, Reason) {
        let mut policy = Policy::new(Budget::default());
        let (mut now, mut dirty) = (0, initial);
        for round in 1.. {
            let bytes = dirty;
            let end = now + bytes / MIB + 1;
            dirty = written(now, end);
            now = end;
            let stats = RoundStats { bytes, pages: bytes / 4096, dirty_left: dirty };
            if let Next::Freeze(reason) = policy.after_round(stats, Duration::from_millis(now)) {
                return (dirty, round, now, reason);
            }
        }
        unreachable!()
    }

    #[test]
    fn an_idle_program_freezes_after_one_round() {
        assert_eq!(run(1024 * MIB, |_, _| 0), (0, 1, 1025, Reason::LittleLeft));
    }

    #[test]
    fn a_steady_writer_converges() {
        // A tenth of what the connection carries.
        let (left, rounds, _, reason) = run(1024 * MIB, |from, to| (to - from) * MIB / 10);
        assert!(left <= 4 * MIB && rounds <= 4, "{left} {rounds}");
        assert_eq!(reason, Reason::LittleLeft);
    }

    #[test]
    fn a_writer_faster_than_the_connection_is_frozen_in_bounded_time() {
        let (left, rounds, time, _) = run(256 * MIB, |from, to| ((to - from) * 2 * MIB).min(200 * MIB));
        assert!(left <= 220 * MIB);
        assert!(rounds <= 40 && time < 21_000, "{rounds} rounds, {time} ms");
    }

    #[test]
    fn a_bursty_writer_is_frozen_between_bursts() {
        // 64 MiB in 15 of every 97 milliseconds.
        let burst = |at: u64| if at % 97 < 15 { 64 * MIB / 15 } else { 0 };
        let (left, rounds, time, reason) = run(1024 * MIB, |from, to| (from..to).map(burst).sum::<u64>().min(64 * MIB));
        assert!(left <= 4 * MIB, "{left} bytes left after {rounds} rounds, {time} ms, {reason:?}");
        assert!(time < 3000, "{time} ms");
    }

    #[test]
    fn a_varying_writer_is_frozen_at_a_low_point() {
        // The dirty set is never small, but varies widely.
        let left = |from: u64, _| if from.is_multiple_of(7) { 20 * MIB } else { (60 + from % 50) * MIB };
        let (left, rounds, ..) = run(100 * MIB, left);
        assert!(left <= 80 * MIB && rounds < 40, "{left} after {rounds}");
    }
}
