//! A job's state on the disk of its node.

use serde::{Deserialize, Serialize};

/// The delay before the first restart. It doubles with each further one, as in Docker.
pub(crate) const DELAY_MIN_MS: u64 = 100;
/// The longest delay.
pub(crate) const DELAY_MAX_MS: u64 = 60_000;
/// A job that has run for this long starts again with the shortest delay.
pub const STABLE_AFTER_MS: u64 = 10_000;

/// The state that a job is meant to be in. Each overrides those before it, unless [`Version::starts`] grows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Intent {
    /// It runs, and its policy decides whether it is restarted.
    #[default]
    Run,
    /// It is not restarted.
    Exit,
    /// It is terminated, and its addresses are reserved for its next start.
    Stop,
    /// It is deleted, with the volumes that it owns.
    Remove,
}

/// The part of a job's state that the store has too.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Version {
    /// Grows with each new claim, and whenever the job changes its node.
    pub epoch: u64,
    /// Grows with each change of the definition.
    pub generation: u64,
    /// Grows whenever the intent returns to an earlier one.
    pub starts: u64,
    /// The state that the job is meant to be in.
    pub intent: Intent,
}

impl Version {
    /// Sets the intent, unless the current one overrides it.
    pub fn raise(&mut self, intent: Intent) {
        self.intent = self.intent.max(intent);
    }

    /// Sets the intent, so that it overrides every earlier version's.
    pub(crate) fn reset(&mut self, intent: Intent) {
        (self.starts, self.intent) = (self.starts.saturating_add(1), intent);
    }
}

/// Marks a job that another node may hold by now. It is saved before that becomes possible.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Transit {
    /// The job is migrating to or from this node, or has only its sockets here. The claim names the holder.
    Migration,
    /// The job doesn't run, and was offered to another node. The first of the two to raise the epoch holds it.
    Leaving,
    /// The other side of [`Transit::Leaving`].
    Arriving,
}

/// How a job is terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Termination {
    /// The signal that asks it to exit.
    pub signal: i32,
    /// How long it may take before it is killed.
    pub timeout_ms: u64,
}

/// Everything but the definition that a node must remember of a job across a power failure.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct State {
    /// The part that the store has too.
    pub version: Version,
    /// The epoch with which the job was offered to this node; 0 if it was created here.
    pub since_epoch: u64,
    /// The [`StoreView::restore`](crate::StoreView::restore) of the store that last agreed with this state.
    pub restore: u64,
    /// Set while another node may hold the job.
    pub transit: Option<Transit>,
    /// Whether an operator has asked for a start that hasn't happened yet.
    pub is_due: bool,
    /// The signal that terminates the current run, which is then killed at `exit_by_ms`.
    pub stop_signal: Option<i32>,
    /// When a job that was told to exit is expected to have done so.
    pub exit_by_ms: u64,
    /// How often the policy has restarted the job since an operator started it.
    pub restarts: u32,
    /// The delay before the last restart.
    pub delay_ms: u64,
    /// Whether the job was replaced or removed while this node counted as lost. Only its log is of use then.
    pub is_retired: bool,
}

impl State {
    /// The state with which another node receives this job.
    #[must_use]
    pub fn offered(&self, transit: Transit) -> State {
        let State { version, restore, restarts, .. } = *self;
        State { version, since_epoch: version.epoch, restore, transit: Some(transit), restarts, ..State::default() }
    }

    /// The delay before the restart that follows a run of `ran_ms`.
    pub(crate) fn next_delay_ms(&self, ran_ms: u64) -> u64 {
        next_delay_ms(self.delay_ms, ran_ms)
    }
}

/// The delay before the restart that follows a run of `ran_ms`, given the delay before that run.
pub(crate) fn next_delay_ms(delay_ms: u64, ran_ms: u64) -> u64 {
    let last_ms = if ran_ms < STABLE_AFTER_MS { delay_ms } else { 0 };
    last_ms.saturating_mul(2).clamp(DELAY_MIN_MS, DELAY_MAX_MS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_a_minute_and_a_long_run_resets_it() {
        let next = |delay_ms, ran_ms| State { delay_ms, ..State::default() }.next_delay_ms(ran_ms);
        assert_eq!([0, 100, 51_200, u64::MAX].map(|last| next(last, 1000)), [100, 200, 60_000, 60_000]);
        assert_eq!(next(60_000, STABLE_AFTER_MS), 100);
    }
}
