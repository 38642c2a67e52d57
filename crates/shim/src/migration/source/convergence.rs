//! Decides after each pre-copy round whether to pause the job, copy again, throttle it, or switch to post-copy.
//!
//! Rounds continue while they shrink, because each is cheaper than the last. Once they stop shrinking, the job is paused
//! if the predicted downtime meets the goal. Otherwise its writers are throttled to a fraction of the copy rate, which
//! makes rounds shrink by that fraction. If nothing helps, [`Policy`] picks the best moment within a bounded time.
//!
//! Throttling shortens neither the round trips nor the transfer of socket data, so it doesn't try to make up for them.
//!
//! This module does no I/O, so that a dry run can simulate a migration with it.

use std::time::Duration;

use api::{DowntimeCause, MigrationLimits};
use checkpoint::RoundStats;
use checkpoint_memory::{Budget, Next, Policy};

use super::breakdown::Breakdown;
use super::shape::Path;
use super::sockets::SocketRound;

/// A round has shrunk if it leaves at most this fraction of what was dirty before it. All rounds then send about 2.5
/// times the first.
const SHRINKING: f64 = 0.6;
/// With `--post-copy`, only rounds that shrink to this fraction are repeated.
const SHRINKING_FAST: f64 = 0.25;
/// Socket data has shrunk if it is at most this fraction of the least so far.
const SHRINKING_SOCKETS: f64 = 0.8;
/// The bounds of the throttled dirty rate, as fractions of the copy rate.
const SHARE_MAX: f64 = 0.4;
const SHARE_MIN: f64 = 0.025;
/// A shorter round may have met a burst of writes, so throttling waits for [`STALLED_ROUNDS`] of them.
const LONG_ROUND: Duration = Duration::from_millis(300);
const STALLED_ROUNDS: u32 = 3;
/// Another round isn't worthwhile if the dirty pages take less than this, or than a tenth of the rest of the pause.
const NEGLIGIBLE: Duration = Duration::from_millis(1);
/// The copy rate varies, so the dirty pages must fit into the goal this many times.
const MARGIN: f64 = 1.5;
/// The fixed work of a pause may take less than predicted by this fraction.
const WORK_UNCERTAINTY: f64 = 1.0 / 3.0;
/// A last pass pays off if it takes at least this time, and at most this many round trips.
const LAST_PASS_MIN: Duration = Duration::from_millis(5);
const LAST_PASS_ROUND_TRIPS: u32 = 2;
/// Smaller rounds say little about the copy rate.
const MEASURABLE_BYTES: u64 = 1 << 20;
/// Pre-copy ends after this many rounds, or after the base time plus a multiple of the first round's.
const ROUNDS_MAX: u32 = 60;
const TIME_BASE: Duration = Duration::from_secs(20);
const TIME_FACTOR: u32 = 3;
/// The extra rounds that wait for a moment at which all shared memory is tracked.
const INTERRUPTED_ROUNDS_MAX: u32 = 8;

/// The measurements of a round that the target has acknowledged.
#[derive(Debug, Clone, Copy, Default)]
pub struct Round {
    /// The bytes of memory sent, before compression.
    pub sent: u64,
    /// The whole round's duration, and the part of it spent sending.
    pub duration: Duration,
    pub sending: Duration,
    /// The bytes that are dirty now.
    pub dirty: u64,
    pub sockets: SocketRound,
    pub path: Path,
    /// The predicted downtime without dirty pages and new socket data.
    pub fixed: Duration,
    /// Additional downtime that another round may avoid, because tracking was interrupted.
    pub avoidable: Duration,
}

/// What to do after a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Step {
    /// Run another round.
    Copy,
    /// Run another round, with the job's dirty rate limited.
    Throttle { bytes_per_second: u64 },
    /// Leave the dirty pages on the source, to be fetched after the commit.
    PostCopy,
    /// Pause the job.
    Pause,
    /// Abort: the downtime would exceed its limit.
    Refuse,
}

/// See the module documentation.
#[derive(Debug, Clone)]
pub struct Convergence {
    limits: MigrationLimits,
    /// Created after the first round, whose duration sets its time limit.
    fallback: Option<Policy>,
    before_latest: Option<Policy>,
    elapsed: Duration,
    /// The bytes and seconds of sending, with older rounds weighing less.
    measured: (f64, f64),
    /// The throttled dirty rate as a fraction of the copy rate.
    share: Option<f64>,
    /// Consecutive rounds that haven't shrunk.
    stalled: u32,
    interrupted: u32,
    /// The least socket data of a round, and the rounds since then.
    least_socket_bytes: u64,
    sockets_stalled: u32,
    latest: Round,
}

impl Convergence {
    pub fn new(limits: MigrationLimits) -> Convergence {
        Convergence {
            limits,
            fallback: None,
            before_latest: None,
            elapsed: Duration::ZERO,
            measured: (0.0, 0.0),
            share: None,
            stalled: 0,
            interrupted: 0,
            least_socket_bytes: u64::MAX,
            sockets_stalled: 0,
            latest: Round::default(),
        }
    }

    pub fn after_round(&mut self, round: Round) -> Step {
        // A round also sends the pages that are dirtied ahead of it. Measured against those too, the rounds of a job that
        // writes as fast as it is copied would seem to halve forever.
        let before = if self.fallback.is_some() { round.sent.min(self.latest.dirty) } else { round.sent };
        let best_moment = self.record(round);
        let is_spent = best_moment == Next::Freeze(checkpoint_memory::Reason::BudgetSpent);
        let transfer = self.transfer_time();
        let awaits_sockets = self.awaits_sockets(round.sockets) && !is_spent;
        let rest = round.fixed + self.socket_time();
        // Of a round's duration, a last pass leaves out the round trip.
        let left = if self.needs_last_pass() { transfer.div_duration_f64(transfer + round.path.rtt) } else { 1.0 };
        let fits = transfer.mul_f64(left) <= self.room(rest);
        let ratio = round.dirty as f64 / before.max(1) as f64;
        let negligible = NEGLIGIBLE.max(rest / 10);
        let shrinks = ratio <= SHRINKING && transfer > negligible;
        self.stalled = if ratio <= SHRINKING { 0 } else { self.stalled + 1 };
        if self.exceeds_limit(round.fixed) {
            Step::Refuse
        } else if awaits_sockets && (fits || self.socket_time() > transfer) {
            Step::Copy
        } else if self.limits.post_copy && !fits && (ratio > SHRINKING_FAST || is_spent) {
            Step::PostCopy
        } else if is_spent {
            if self.is_allowed() { Step::Pause } else { Step::Refuse }
        } else if shrinks {
            self.relax(ratio)
        } else if fits && round.avoidable > negligible && self.interrupted < INTERRUPTED_ROUNDS_MAX {
            self.interrupted += 1;
            Step::Copy
        } else if fits && self.exceeds_limit(rest) {
            Step::Refuse
        } else if fits && self.is_allowed() {
            Step::Pause
        } else if self.limits.throttle && self.share.is_none_or(|share| share > SHARE_MIN) {
            self.tighten()
        } else if best_moment != Next::Round && self.is_allowed() {
            Step::Pause
        } else {
            Step::Copy
        }
    }

    /// Records a round's socket data. Returns whether another round is likely to leave less of it for the pause.
    pub fn awaits_sockets(&mut self, sockets: SocketRound) -> bool {
        self.latest.sockets = sockets;
        if (sockets.sent_bytes as f64) < self.least_socket_bytes as f64 * SHRINKING_SOCKETS {
            (self.least_socket_bytes, self.sockets_stalled) = (sockets.sent_bytes, 0);
        } else {
            self.sockets_stalled += 1;
        }
        let (time, fixed) = (self.socket_time(), self.latest.fixed);
        let is_too_long = time > self.room(fixed) || self.exceeds_limit(fixed + time);
        let shrinks = self.sockets_stalled == 0 && time > NEGLIGIBLE.max(fixed / 10);
        sockets.is_precopied && (shrinks || is_too_long && self.sockets_stalled < STALLED_ROUNDS)
    }

    /// Whether the pause should follow one more pass that awaits no acknowledgement, because much of what it would send
    /// has accumulated during that wait.
    pub fn needs_last_pass(&self) -> bool {
        let Round { path, sockets, .. } = self.latest;
        let time = self.transfer_time() + if sockets.is_precopied { self.socket_time() } else { Duration::ZERO };
        self.limits.bandwidth.is_none() && (LAST_PASS_MIN..LAST_PASS_ROUND_TRIPS * path.rtt).contains(&time)
    }

    /// Records the bytes that are dirty after that pass.
    pub fn after_last_pass(&mut self, dirty: u64) {
        self.latest.dirty = dirty;
    }

    /// Leaves the latest round out of the limits on rounds and time, because the pause was delayed for another reason.
    pub fn excuse_round(&mut self) {
        if let Some(before) = self.before_latest.take() {
            self.fallback = Some(before);
            self.elapsed -= self.latest.duration;
        }
    }

    /// Adds what the latest round has left to the fixed `parts` of the downtime. Of its dirty bytes, `untracked_bytes`
    /// are always dirty.
    pub fn downtime(&self, mut parts: Breakdown, untracked_bytes: u64, is_post_copy: bool) -> Breakdown {
        parts.add(DowntimeCause::SharedMemory, self.latest.avoidable);
        parts.add(DowntimeCause::SocketData, self.socket_time());
        if !is_post_copy {
            let is_untracked = untracked_bytes > self.latest.dirty / 2;
            let cause = if is_untracked { DowntimeCause::UntrackedMemory } else { DowntimeCause::DirtyMemory };
            parts.add(cause, self.transfer_time());
        }
        parts
    }

    /// The latest round.
    pub fn latest(&self) -> Round {
        self.latest
    }

    /// The rate at which the job dirtied memory during the latest round.
    pub fn dirty_rate(&self) -> Option<u64> {
        let Round { dirty, duration, .. } = self.latest;
        (!duration.is_zero()).then(|| (dirty as f64 / duration.as_secs_f64()) as u64)
    }

    /// The fraction of its size that the current round is expected to leave dirty.
    pub fn expected_ratio(&self) -> f64 {
        self.share.unwrap_or(self.latest.dirty as f64 / self.latest.sent.max(1) as f64).min(SHRINKING)
    }

    fn record(&mut self, round: Round) -> Next {
        let sent = round.sent + round.sockets.sent_bytes;
        if sent >= MEASURABLE_BYTES || self.fallback.is_none() {
            let (bytes, seconds) = self.measured;
            self.measured = (bytes / 4.0 + sent as f64, seconds / 4.0 + round.sending.as_secs_f64());
        }
        self.latest = round;
        self.before_latest.clone_from(&self.fallback);
        self.elapsed += round.duration;
        let budget = Budget { freeze_bytes: 0, rounds: ROUNDS_MAX, time: TIME_BASE + TIME_FACTOR * round.duration };
        // One byte, so that the policy judges an idle job by its budget too.
        let stats = RoundStats { bytes: round.sent, pages: 0, dirty_left: round.dirty.max(1) };
        self.fallback.get_or_insert_with(|| Policy::new(budget)).after_round(stats, self.elapsed)
    }

    /// Bytes per second.
    fn rate(&self) -> f64 {
        let (bytes, seconds) = self.measured;
        bytes.max(MEASURABLE_BYTES as f64) / seconds.max(NEGLIGIBLE.as_secs_f64())
    }

    /// The time that the dirty pages of the latest round take. If that round was too small to measure the rate, it may
    /// still prove that they take less than at the rate of the first round, which includes TCP's slow start.
    fn transfer_time(&self) -> Duration {
        let Round { sent, sending, dirty, .. } = self.latest;
        let time = Duration::from_secs_f64(dirty as f64 / self.rate());
        let is_comparable = sent < MEASURABLE_BYTES && dirty < 2 * sent;
        if is_comparable { time.min(sending.mul_f64(dirty as f64 / sent as f64)) } else { time }
    }

    /// The time that the pause takes to send socket data, which isn't compressed.
    fn socket_time(&self) -> Duration {
        let bytes = self.latest.sockets.pending_bytes();
        self.latest.path.transfer_time(bytes).max(Duration::from_secs_f64(bytes as f64 / self.rate()))
    }

    /// The time that copying may add to a pause that takes `rest` anyway.
    fn room(&self, rest: Duration) -> Duration {
        let goal = self.limits.downtime_goal;
        let room = goal.saturating_sub(rest).max(goal.max(rest) / 5).div_f64(MARGIN);
        // With the goal out of reach, saving less than a round trip is no reason to throttle.
        if rest > goal { room.max(self.latest.path.rtt) } else { room }
    }

    /// Whether a predicted downtime is clearly above the limit. In doubt, the pause is attempted.
    pub fn exceeds_limit(&self, downtime: Duration) -> bool {
        let doubt = self.latest.fixed.saturating_sub(self.latest.path.latency()).mul_f64(WORK_UNCERTAINTY);
        self.limits.max_downtime.is_some_and(|max| downtime.saturating_sub(doubt) > max)
    }

    fn is_allowed(&self) -> bool {
        !self.exceeds_limit(self.latest.fixed + self.latest.avoidable + self.socket_time() + self.transfer_time())
    }

    fn tighten(&mut self) -> Step {
        if self.latest.duration < LONG_ROUND && self.stalled < STALLED_ROUNDS {
            return Step::Copy;
        }
        self.stalled = 0;
        self.throttle(self.share.map_or(SHARE_MAX, |share| (share / 2.0).max(SHARE_MIN)))
    }

    /// Throttles less if rounds shrink much faster than they need to.
    fn relax(&mut self, ratio: f64) -> Step {
        match self.share {
            Some(share) if ratio < SHARE_MAX / 2.0 => self.throttle((2.0 * share).min(SHARE_MAX)),
            Some(share) => self.throttle(share),
            None => Step::Copy,
        }
    }

    fn throttle(&mut self, share: f64) -> Step {
        self.share = Some(share);
        Step::Throttle { bytes_per_second: (self.rate() * share) as u64 }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_job_that_writes_at_random_as_fast_as_it_is_copied_is_throttled() {
        let mut convergence = Convergence::new(MigrationLimits::default());
        let second = Duration::from_secs(1);
        // Half of its writes land ahead of the round, and half behind it.
        let round = Round { sent: 500 << 20, dirty: 250 << 20, duration: second, sending: second, ..Round::default() };
        assert_eq!(convergence.after_round(round), Step::Copy);
        assert_matches!(convergence.after_round(round), Step::Throttle { .. });
    }

    /// The steps after rounds that have each sent these megabytes of socket data, at 100 MB/s.
    fn socket_steps(megabytes: &[u64], limit_ms: Option<u64>, is_precopied: bool) -> Vec<Step> {
        let limits = MigrationLimits { max_downtime: limit_ms.map(Duration::from_millis), ..Default::default() };
        let mut convergence = Convergence::new(limits);
        let step = |size: &u64| {
            let (bytes, time) = (size * 1_000_000, Duration::from_millis(size * 10));
            let sockets =
                SocketRound { sent_bytes: bytes, queued_bytes: bytes, is_precopied, ..SocketRound::default() };
            let memory = Round { sent: 8192, dirty: 8192, ..Round::default() };
            convergence.after_round(Round { sockets, duration: time, sending: time, ..memory })
        };
        megabytes.iter().map(step).collect()
    }

    #[test]
    fn socket_data_gets_rounds_while_it_shrinks_and_causes_no_throttling() {
        use Step::{Copy, Pause, Refuse};
        assert_eq!(socket_steps(&[300, 15, 1, 1], Some(100), true), [Copy, Copy, Copy, Pause]);
        assert_eq!(socket_steps(&[50; 4], None, true), [Copy, Copy, Copy, Pause]);
        assert_eq!(socket_steps(&[50; 4], Some(100), true), [Copy, Copy, Copy, Refuse]);
        assert_eq!(socket_steps(&[50], Some(100), false), [Refuse]);
    }
}
