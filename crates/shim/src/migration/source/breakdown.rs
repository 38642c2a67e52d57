//! A downtime, predicted or measured, as the sum of its parts.

use std::time::Duration;

use api::DowntimeCause;

/// See the module documentation.
#[derive(Debug, Clone, Default)]
pub struct Breakdown(Vec<(DowntimeCause, Duration)>);

impl Breakdown {
    pub fn add(&mut self, cause: DowntimeCause, time: Duration) {
        match self.0.iter_mut().find(|(known, _)| *known == cause) {
            Some((_, sum)) => *sum += time,
            None => self.0.push((cause, time)),
        }
    }

    pub fn part(&self, cause: DowntimeCause) -> Duration {
        self.0.iter().find(|(known, _)| *known == cause).map_or(Duration::ZERO, |(_, time)| *time)
    }

    pub fn total(&self) -> Duration {
        self.0.iter().map(|(_, time)| *time).sum()
    }

    pub fn largest(&self) -> Option<(DowntimeCause, Duration)> {
        self.0.iter().copied().max_by_key(|(_, time)| *time)
    }
}
