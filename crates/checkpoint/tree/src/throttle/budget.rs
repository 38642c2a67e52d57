//! Decides which threads to pause, and for how long, so that a job dirties memory at a given rate. It does no I/O.
//!
//! All threads draw from one token bucket. While the bucket is in debt, the steady writers that have written the most
//! over the last seconds are paused in proportion to their writes. A thread that writes little, or only in bursts, keeps
//! running: it may be serving requests, or be a garbage collector for which all other threads wait. Bursts lose that
//! exemption if the steady writers can't pay for them.

use std::time::Duration;

use rustc_hash::FxHashMap;

/// The time constant with which a thread's past writes are forgotten, in seconds.
const HISTORY_SECONDS: f64 = 4.0;
/// The bucket's credit and debt are bounded by this many seconds at the allowed rate.
const CREDIT_SECONDS: f64 = 0.01;
const DEBT_SECONDS: f64 = 2.0;
/// Pauses are twice as long at this debt, and grow no further than [`PENALTY_MAX`].
const PENALTY_SECONDS: f64 = 0.1;
const PENALTY_MAX: f64 = 3.0;
/// A thread is a heavy writer if it has written at least this fraction of the heaviest one's bytes. The second value
/// applies once half of the maximum debt is reached.
const HEAVY_SHARE: f64 = 0.5;
const HEAVY_SHARE_IN_DEBT: f64 = 0.05;
/// A thread is active for this long after a write, which is longer than a pause.
const ACTIVE_SECONDS: f64 = 0.04;
/// A steady writer is active for this fraction of about the last second.
const STEADY_ACTIVITY: f64 = 0.4;
/// Threads that are found within this time of the start have no history, and count as steady.
const START_SECONDS: f64 = 0.1;
/// Bursts are throttled once half of the maximum debt has lasted this long, or at once if no steady writer is heavy.
const OVERDRAWN_SECONDS: f64 = 3.0;
/// Shorter pauses are saved up.
const PAUSE_MIN: Duration = Duration::from_millis(2);

/// See the module documentation.
#[derive(Debug)]
pub struct Budget {
    bytes_per_second: f64,
    longest_pause: Duration,
    balance: f64,
    /// Seconds since the start, and for which the debt has been high.
    age: f64,
    overdrawn: f64,
    accounts: FxHashMap<u32, Account>,
}

#[derive(Debug, Default)]
struct Account {
    /// Bytes written, decayed.
    written: f64,
    /// Seconds of pause that are due.
    owed: f64,
    /// Seconds since the last write, and the fraction of the recent time in which the thread was active.
    idle: f64,
    activity: f64,
}

impl Budget {
    pub fn new(bytes_per_second: u64, longest_pause: Duration) -> Budget {
        let accounts = FxHashMap::default();
        let mut budget =
            Budget { bytes_per_second: 0.0, longest_pause, balance: 0.0, age: 0.0, overdrawn: 0.0, accounts };
        budget.set_rate(bytes_per_second);
        budget
    }

    pub fn set_rate(&mut self, bytes_per_second: u64) {
        self.bytes_per_second = bytes_per_second.max(1) as f64;
    }

    /// Refills the bucket.
    pub fn advance(&mut self, elapsed: Duration) {
        let rate = self.bytes_per_second;
        self.balance = (self.balance + rate * elapsed.as_secs_f64()).clamp(-rate * DEBT_SECONDS, rate * CREDIT_SECONDS);
        let seconds = elapsed.as_secs_f64();
        self.age += seconds;
        if self.overdrawn < OVERDRAWN_SECONDS {
            self.overdrawn = if self.balance < -rate * DEBT_SECONDS / 2.0 { self.overdrawn + seconds } else { 0.0 };
        }
        let (decay, weight) = ((-seconds / HISTORY_SECONDS).exp(), 1.0 - (-seconds).exp());
        for account in self.accounts.values_mut() {
            account.written *= decay;
            account.activity += (f64::from(account.idle < ACTIVE_SECONDS) - account.activity) * weight;
            account.idle += seconds;
        }
    }

    /// Records that a thread has dirtied `bytes`.
    pub fn charge(&mut self, thread: u32, bytes: u64) {
        let bytes = bytes as f64;
        self.balance -= bytes;
        let activity = f64::from(self.age < START_SECONDS);
        let account = self.accounts.entry(thread).or_insert(Account { activity, ..Account::default() });
        (account.written, account.idle) = (account.written + bytes, 0.0);
        let debt_seconds = -self.balance / self.bytes_per_second;
        if debt_seconds <= 0.0 {
            return;
        }
        let is_deep = debt_seconds > DEBT_SECONDS / 2.0;
        let is_overdrawn = self.overdrawn >= OVERDRAWN_SECONDS || is_deep && !self.has_heavy_steady_writer();
        let is_liable = |account: &Account| is_overdrawn || account.activity >= STEADY_ACTIVITY;
        let written = || self.accounts.values().filter(|account| is_liable(account)).map(|account| account.written);
        let share = if is_deep { HEAVY_SHARE_IN_DEBT } else { HEAVY_SHARE };
        let heavy = written().fold(0.0, f64::max) * share;
        let writers = written().filter(|written| *written >= heavy).count() as f64;
        let penalty = (1.0 + debt_seconds / PENALTY_SECONDS).min(PENALTY_MAX);
        if let Some(account) =
            self.accounts.get_mut(&thread).filter(|account| is_liable(account) && account.written >= heavy)
        {
            account.owed += bytes * writers * penalty / self.bytes_per_second;
        }
    }

    /// Whether a pause is due for a thread.
    pub fn is_due(&self, thread: u32) -> bool {
        self.accounts.get(&thread).is_some_and(|account| account.owed >= PAUSE_MIN.as_secs_f64())
    }

    /// Takes the pause that is due for a thread.
    pub fn take_pause(&mut self, thread: u32) -> Option<Duration> {
        let account = self.is_due(thread).then(|| self.accounts.get_mut(&thread))??;
        Some(Duration::from_secs_f64(std::mem::take(&mut account.owed).min(self.longest_pause.as_secs_f64())))
    }

    /// Forgets a thread that has exited or stopped writing.
    pub fn forget(&mut self, thread: u32) {
        self.accounts.remove(&thread);
    }

    /// Only the first write to a page in each round counts, so a steady writer that soon dirties all its memory looks
    /// like a burst. No other thread can pay for it.
    fn has_heavy_steady_writer(&self) -> bool {
        let heavy = self.accounts.values().map(|account| account.written).fold(0.0, f64::max) * HEAVY_SHARE_IN_DEBT;
        self.accounts.values().any(|account| account.activity >= STEADY_ACTIVITY && account.written >= heavy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MB: u64 = 1_000_000;
    const TICK: Duration = Duration::from_micros(100);
    const LONGEST: Duration = Duration::from_millis(20);

    /// Simulates ten seconds at 50 MB/s. A thread's function gives its speed in MB/s by the millisecond. Returns each
    /// thread's megabytes and its time paused.
    fn simulate(threads: &[&dyn Fn(u32) -> u64]) -> Vec<(u64, Duration)> {
        let mut budget = Budget::new(50 * MB, LONGEST);
        let mut states = vec![(0, Duration::ZERO, Duration::ZERO); threads.len()];
        for tick in 0..100_000 {
            budget.advance(TICK);
            for ((thread, speed), (bytes, paused, until)) in (0..).zip(threads).zip(&mut states) {
                if TICK * tick >= *until {
                    let written = speed(tick / 10) * MB / 10_000;
                    *bytes += written;
                    if written > 0 {
                        budget.charge(thread, written);
                    }
                    let pause = budget.take_pause(thread).unwrap_or_default();
                    assert!(pause <= LONGEST);
                    (*paused, *until) = (*paused + pause, TICK * tick + pause);
                }
            }
        }
        states.into_iter().map(|(bytes, paused, _)| (bytes / MB, paused)).collect()
    }

    #[test]
    fn heavy_writers_share_the_rate_and_light_ones_are_never_paused() {
        let found = simulate(&[&|_| 2000, &|_| 500, &|_| 1]);
        let total: u64 = found.iter().map(|(megabytes, _)| megabytes).sum();
        assert!((450..=520).contains(&total), "{found:?}");
        assert!(found[0].0 < 3 * found[1].0, "{found:?}");
        assert_eq!(found[2], (10, Duration::ZERO));
    }

    #[test]
    fn a_job_within_its_rate_is_never_paused() {
        assert_eq!(simulate(&[&|_| 40]), [(400, Duration::ZERO)]);
    }

    #[test]
    fn a_garbage_collection_is_paid_for_by_the_allocating_thread() {
        let found = simulate(&[&|_| 200, &|ms| if ms % 3000 >= 2900 { 900 } else { 0 }]);
        assert_eq!(found[1], (270, Duration::ZERO));
        assert!((450..=560).contains(&(found[0].0 + found[1].0)), "{found:?}");
    }

    #[test]
    fn a_writer_that_was_missed_at_the_start_is_throttled_in_its_first_round() {
        // The steady writer is too light to pay for it.
        let found = simulate(&[&|ms| if (500..550).contains(&ms) { 2000 } else { 0 }, &|_| 1]);
        assert!(found[0].0 < 60 && !found[0].1.is_zero(), "{found:?}");
    }

    #[test]
    fn bursts_are_throttled_if_they_alone_exceed_the_rate() {
        let found = simulate(&[&|ms| if ms % 1000 >= 900 { 2000 } else { 0 }]);
        assert!(found[0].0 < 1000 && !found[0].1.is_zero(), "{found:?}");
    }
}
