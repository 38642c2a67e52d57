//! The figures of a migration: predicted before it, measured while it runs, and summarized after it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::migration::downtime_cause::DowntimeCause;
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
    /// The largest part of the downtime.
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
