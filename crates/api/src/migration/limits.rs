//! The limits within which a migration must stay.

use std::num::NonZeroU64;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::wire::micros;

/// The limits that a shim applies to a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MigrationLimits {
    /// The migration is aborted rather than pause the job for longer than this.
    #[serde(rename = "max_downtime_us", with = "micros::optional")]
    pub max_downtime: Option<Duration>,
    /// The job is paused once the predicted downtime is below this. Never above `max_downtime`.
    #[serde(rename = "downtime_goal_us", with = "micros")]
    pub downtime_goal: Duration,
    /// The highest rate at which data is sent while the job runs, in bytes per second. Never 0.
    pub bandwidth: Option<u64>,
    /// The migration is aborted if the job has not been paused after this time.
    #[serde(rename = "timeout_us", with = "micros::optional")]
    pub timeout: Option<Duration>,
    /// Whether threads that dirty memory faster than it is copied may be slowed down.
    pub throttle: bool,
    /// Whether the job may resume on the target before all its memory has arrived.
    pub post_copy: bool,
    /// The number of connections over which memory is copied; `None` lets the shim choose.
    pub connections: Option<u8>,
    /// The part of the downtime that is reserved for the commit: the cluster store's response time, if the target has
    /// measured it.
    #[serde(rename = "store_latency_us", with = "micros::optional", skip_serializing_if = "Option::is_none")]
    pub store_latency: Option<Duration>,
}

impl Default for MigrationLimits {
    fn default() -> Self {
        Self {
            max_downtime: None,
            downtime_goal: Duration::from_millis(50),
            bandwidth: None,
            timeout: None,
            throttle: true,
            post_copy: false,
            connections: None,
            store_latency: None,
        }
    }
}

/// The [`MigrationLimits`] that a command or a configuration sets. `None` selects the default, and zero lifts a limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestedLimits {
    /// See [`MigrationLimits::max_downtime`].
    #[serde(rename = "max_downtime_us", with = "micros::optional")]
    pub max_downtime: Option<Duration>,
    /// See [`MigrationLimits::downtime_goal`].
    #[serde(rename = "downtime_goal_us", with = "micros::optional")]
    pub downtime_goal: Option<Duration>,
    /// See [`MigrationLimits::bandwidth`].
    pub bandwidth: Option<u64>,
    /// See [`MigrationLimits::timeout`].
    #[serde(rename = "timeout_us", with = "micros::optional")]
    pub timeout: Option<Duration>,
    /// See [`MigrationLimits::throttle`].
    pub throttle: Option<bool>,
    /// See [`MigrationLimits::post_copy`].
    pub post_copy: Option<bool>,
    /// See [`MigrationLimits::connections`].
    pub connections: Option<u8>,
}

impl RequestedLimits {
    /// Takes the limits that are not set from `defaults`, and then from [`MigrationLimits::default`].
    pub fn resolve(&self, defaults: &RequestedLimits) -> MigrationLimits {
        let built_in = MigrationLimits::default();
        let is_limit = |limit: &Duration| !limit.is_zero();
        let max_downtime = self.max_downtime.or(defaults.max_downtime).filter(is_limit);
        let goal = self.downtime_goal.or(defaults.downtime_goal).filter(is_limit).unwrap_or(built_in.downtime_goal);
        MigrationLimits {
            max_downtime,
            downtime_goal: max_downtime.map_or(goal, |max| goal.min(max)),
            bandwidth: self.bandwidth.or(defaults.bandwidth).and_then(NonZeroU64::new).map(NonZeroU64::get),
            timeout: self.timeout.or(defaults.timeout).filter(is_limit),
            throttle: self.throttle.or(defaults.throttle).unwrap_or(built_in.throttle),
            post_copy: self.post_copy.or(defaults.post_copy).unwrap_or(built_in.post_copy),
            connections: self.connections.or(defaults.connections).filter(|count| *count > 0),
            store_latency: None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_limits_override_the_defaults_and_bound_the_goal() {
        let ms = |ms| Some(Duration::from_millis(ms));
        let defaults = RequestedLimits {
            max_downtime: ms(20),
            bandwidth: Some(1000),
            throttle: Some(false),
            ..Default::default()
        };
        let limits = RequestedLimits::default().resolve(&defaults);
        assert_eq!((limits.max_downtime, Some(limits.downtime_goal)), (ms(20), ms(20)));
        assert_eq!((limits.bandwidth, limits.throttle), (Some(1000), false));
        let lifted =
            RequestedLimits { max_downtime: ms(0), bandwidth: Some(0), throttle: Some(true), ..Default::default() };
        assert_eq!(lifted.resolve(&defaults), MigrationLimits::default());
    }
}
