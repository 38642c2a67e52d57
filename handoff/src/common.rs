//! Types that both state machines use: timeouts, and the result of an ownership request.

use std::time::Duration;

/// The timeouts of a migration.
///
/// The state machines only name a [`Timer`]; the driver runs it. A timeout limits the time without progress, so the
/// driver restarts the timer whenever data of the current phase is transferred.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// Timeout for the peer's `Hello`.
    pub hello: Duration,
    /// Timeout for the offer, and for the response to it.
    pub offer: Duration,
    /// Timeout for progress during pre-copy, while the job runs.
    pub precopy: Duration,
    /// Timeout for progress of the residual transfer, while the job is paused.
    pub residual: Duration,
    /// Timeout for the target's response to the residual, while the job is paused.
    pub commit: Duration,
    /// Delay before a failed request to the cluster store is retried.
    pub retry: Duration,
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            hello: Duration::from_secs(5),
            offer: Duration::from_secs(15),
            precopy: Duration::from_secs(20),
            residual: Duration::from_secs(10),
            commit: Duration::from_secs(5),
            retry: Duration::from_millis(200),
        }
    }
}

/// A protocol timer. Only one runs at a time: arming a timer replaces the previous one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Timer {
    /// Waiting for the peer's `Hello`.
    Hello,
    /// Waiting for the offer or the response to it.
    Offer,
    /// Waiting for progress of the pre-copy.
    Precopy,
    /// Waiting for progress of the residual transfer.
    Residual,
    /// Waiting for the target's response to the residual.
    Commit,
    /// Waiting to retry a request to the cluster store.
    Retry,
}

impl Limits {
    /// The duration of `timer`.
    pub fn duration(&self, timer: Timer) -> Duration {
        match timer {
            Timer::Hello => self.hello,
            Timer::Offer => self.offer,
            Timer::Precopy => self.precopy,
            Timer::Residual => self.residual,
            Timer::Commit => self.commit,
            Timer::Retry => self.retry,
        }
    }
}

/// The result of a compare-and-swap on a job's owner in the cluster store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ownership {
    /// The swap succeeded.
    Won {
        /// The new epoch.
        epoch: u64,
    },
    /// The swap failed, because the record has another owner or epoch than expected.
    Lost {
        /// The owner in the record.
        owner: String,
        /// The epoch in the record.
        epoch: u64,
    },
    /// No response arrived: the swap may or may not have been applied.
    Unknown,
    /// This request definitely had no effect: it was never sent, or the store reported that it didn't apply it.
    Unasked,
}

impl Ownership {
    /// Interprets the result for `node`, which requested `(before, _) -> (before + 1, node)`. A retry that finds its
    /// own earlier write in the record counts as won.
    pub(crate) fn interpreted_for(self, node: &str, before: u64) -> Ownership {
        match self {
            Ownership::Lost { owner, epoch } if owner == node && epoch == before + 1 => Ownership::Won { epoch },
            other => other,
        }
    }
}
