//! Where a job has been. The trail migrates with the job, so that no node sends it back to where it came from.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// How long a job stays away from a node that it has left, and how long a departure is remembered.
pub const RETURN_DELAY: Duration = Duration::from_secs(300);
/// How long a job stays on the node where it started. Its load is known by then.
pub const FIRST_RESIDENCE: Duration = Duration::from_secs(2);
/// How long a job stays on a node after a migration. It doubles with each further recent migration.
pub(crate) const RESIDENCE: Duration = Duration::from_secs(10);
/// The number of departures that are remembered.
const DEPARTURES_MAX: usize = 16;

/// A job's origin and its recent migrations. Times are ages, so that the nodes' clocks need not agree.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Trail {
    /// The node on which the job was started; `None` if that is unknown.
    origin: Option<String>,
    /// The newest last.
    departures: Vec<Departure>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Departure {
    node: String,
    age_ms: u64,
    /// Whether other jobs stayed on the node.
    left_jobs: bool,
}

impl Trail {
    /// The trail of a job that has never migrated.
    pub fn started_on(node: &str) -> Trail {
        Trail { origin: Some(node.to_owned()), departures: Vec::new() }
    }

    /// The node on which the job was started, if that is known.
    pub fn origin(&self) -> Option<&str> {
        self.origin.as_deref()
    }

    /// Lets time pass.
    pub fn advance(&mut self, time: Duration) {
        let time_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        self.departures.drain(..self.departures.len().saturating_sub(DEPARTURES_MAX));
        self.departures.retain_mut(|departure| {
            departure.age_ms = departure.age_ms.saturating_add(time_ms);
            Duration::from_millis(departure.age_ms) < RETURN_DELAY
        });
    }

    /// Records that the job is leaving a node, and whether other jobs stay there.
    pub fn leave(&mut self, node: &str, left_jobs: bool) {
        self.departures.push(Departure { node: node.to_owned(), age_ms: 0, left_jobs });
    }

    /// How long the job stays on its node at least.
    pub(super) fn residence(&self) -> Duration {
        match self.departures.len() {
            0 => FIRST_RESIDENCE,
            count => (RESIDENCE * (1 << (count - 1).min(DEPARTURES_MAX))).min(RETURN_DELAY),
        }
    }

    /// Whether a migration from `source` to `target`, which has `target_jobs`, would move the job back.
    ///
    /// It doesn't count as that if the jobs for which it made room are all gone, as at the end of a batch. That
    /// exception applies once.
    pub(super) fn would_return(&self, source: &str, target: &str, target_jobs: u32) -> bool {
        let has_returned = || self.departures.iter().any(|departure| departure.node == source);
        let mut visits = self.departures.iter().filter(|departure| departure.node == target);
        visits.any(|departure| !departure.left_jobs || target_jobs > 0 || has_returned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_returns_only_after_the_delay_or_once_to_a_node_that_has_emptied() {
        let mut trail = Trail::started_on("a");
        trail.leave("a", true);
        assert!(trail.would_return("b", "a", 1) && !trail.would_return("b", "c", 1));
        assert!(!trail.would_return("b", "a", 0));
        trail.leave("b", true);
        assert!(trail.would_return("a", "b", 0));
        assert_eq!(trail.residence(), RESIDENCE * 2);
        trail.advance(RETURN_DELAY);
        assert_eq!(trail, Trail::started_on("a"));
        trail.leave("a", false);
        assert!(trail.would_return("b", "a", 0), "it fled from the node's own load");
    }
}
