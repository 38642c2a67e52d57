//! The figures of a migration: predicted before it, measured while it runs, and summarized after it.

use std::ops::{Deref, DerefMut};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::migration::downtime_cause::DowntimeCause;
use crate::migration::move_summary::MoveSummary;
use crate::wire::micros;

/// The measured properties of the connection between two nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkQuality {
    /// Its throughput.
    pub bytes_per_second: u64,
    /// Its round-trip time.
    #[serde(rename = "rtt_us", with = "micros")]
    pub rtt: Duration,
}

impl LinkQuality {
    /// A link with this throughput and round-trip time.
    pub fn new(bytes_per_second: u64, rtt: Duration) -> Self {
        Self { bytes_per_second, rtt }
    }
}

/// The expected course of a migration, from a dry run.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Prediction {
    /// The duration of the whole migration.
    #[serde(rename = "duration_us", with = "micros")]
    pub duration: Duration,
    /// The bytes sent.
    pub bytes: u64,
    /// The downtime.
    #[serde(rename = "downtime_us", with = "micros")]
    pub downtime: Duration,
    /// The largest part of the downtime. Earlier releases don't report it.
    pub downtime_cause: Option<DowntimeCause>,
    /// Whether the job dirties memory too fast to reach the downtime goal without throttling.
    pub needs_throttling: bool,
    /// The rate at which the job dirties memory.
    pub dirty_bytes_per_second: u64,
    /// The rate at which data would be sent.
    pub link_bytes_per_second: u64,
    /// The round-trip time between the nodes.
    #[serde(rename = "rtt_us", with = "micros")]
    pub rtt: Duration,
}

/// The current rates of a migration, as far as they are known.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rates {
    /// The rate at which data is sent.
    pub bytes_per_second: Option<u64>,
    /// The rate at which the job dirties memory.
    pub dirty_bytes_per_second: Option<u64>,
    /// The percentage of time for which the job's writing threads are paused.
    pub throttle_percent: Option<u8>,
    /// The estimated time until the migration ends.
    #[serde(rename = "time_left_us", with = "micros::optional")]
    pub time_left: Option<Duration>,
}

/// A [`MoveSummary`] with additional fields. Each decodes as the other.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MigrationSummary {
    /// The fields that every release reports.
    #[serde(flatten)]
    pub basic: MoveSummary,
    /// How long the job was throttled, if it was.
    #[serde(rename = "throttled_us", with = "micros::optional", default, skip_serializing_if = "Option::is_none")]
    pub throttled: Option<Duration>,
    /// The downtime that was predicted when the job was paused.
    #[serde(rename = "predicted_downtime_us", with = "micros::optional")]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub predicted_downtime: Option<Duration>,
    /// The post-copy phase, if there was one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub post_copy: Option<PostCopySummary>,
}

impl From<MoveSummary> for MigrationSummary {
    fn from(basic: MoveSummary) -> Self {
        Self { basic, throttled: None, predicted_downtime: None, post_copy: None }
    }
}

impl Deref for MigrationSummary {
    type Target = MoveSummary;

    fn deref(&self) -> &MoveSummary {
        &self.basic
    }
}

impl DerefMut for MigrationSummary {
    fn deref_mut(&mut self) -> &mut MoveSummary {
        &mut self.basic
    }
}

/// Statistics of the phase in which a job ran on the target while pages were still on the source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PostCopySummary {
    /// Bytes sent in this phase.
    pub bytes: u64,
    /// The page faults for which a thread had to wait for the source.
    pub faults: u64,
    /// The time from the job's resumption to the arrival of the last page.
    #[serde(rename = "duration_us", with = "micros")]
    pub duration: Duration,
}
