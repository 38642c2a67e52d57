//! Standby copies of a job's volumes, and failover to them.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// A second copy of a job's volumes and image, on another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Standby {
    /// The node; `None` lets the job's node choose. While the job runs on this node, another one is chosen too.
    pub node: Option<String>,
    /// The time between the starts of two refreshes.
    pub interval_ms: u64,
}

impl Standby {
    /// The shortest interval.
    pub const INTERVAL_MIN: Duration = Duration::from_secs(1);

    /// The time between the starts of two refreshes.
    pub fn interval(&self) -> Duration {
        Duration::from_millis(self.interval_ms)
    }
}

impl Default for Standby {
    fn default() -> Standby {
        Standby { node: None, interval_ms: 30_000 }
    }
}

/// The value of `--standby`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StandbyChoice {
    /// No standby copy.
    None,
    /// On any other node.
    Auto,
    /// On this node.
    Node(String),
}

impl FromStr for StandbyChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "none" => Ok(StandbyChoice::None),
            "auto" => Ok(StandbyChoice::Auto),
            name => match cluster_addr::cluster::check_name(name) {
                Ok(()) => Ok(StandbyChoice::Node(name.to_owned())),
                Err(_) => Err("expected a node's name, auto or none".to_owned()),
            },
        }
    }
}

/// The value of `--failover`: what restarts a job whose node is down.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Failover {
    /// `migd node forget`.
    #[default]
    Manual,
    /// The other nodes, once the job has certainly stopped.
    Auto,
}

impl Failover {
    /// Whether this is the default.
    pub fn is_manual(&self) -> bool {
        *self == Failover::Manual
    }
}

impl FromStr for Failover {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "manual" => Ok(Failover::Manual),
            "auto" => Ok(Failover::Auto),
            _ => Err("expected manual or auto".to_owned()),
        }
    }
}

impl fmt::Display for Failover {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(if self.is_manual() { "manual" } else { "auto" })
    }
}

/// Changes to a job's standby copy and failover. `None` keeps a setting.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StandbyUpdate {
    /// See [`Standby::node`].
    pub node: Option<StandbyChoice>,
    /// See [`Standby::interval_ms`].
    pub interval_ms: Option<u64>,
    /// See [`JobDefinition::failover`](crate::JobDefinition::failover).
    pub failover: Option<Failover>,
    /// See [`StorageRequest::allow_stale_ms`](crate::StorageRequest::allow_stale_ms).
    pub allow_stale_ms: Option<u64>,
}

impl StandbyUpdate {
    /// Whether it changes nothing.
    pub fn is_empty(&self) -> bool {
        *self == StandbyUpdate::default()
    }
}

/// The state of a running job's standby copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StandbyStatus {
    /// The node, once one is chosen.
    pub node: Option<String>,
    /// See [`Standby::interval_ms`].
    pub interval_ms: u64,
    /// The point in time that the copy holds, in milliseconds since the Unix epoch; `None` until there is a copy.
    pub since_ms: Option<u64>,
    /// How long the last refresh paused the job, in microseconds.
    pub pause_us: u64,
    /// The bytes that it sent.
    pub sent_bytes: u64,
    /// Why the last refresh has failed.
    pub error: Option<String>,
}
