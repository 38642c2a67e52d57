//! Automatic balancing, and the eviction of guests from lent nodes.

use std::time::Duration;

use balance::balancer::Loan;
use balance::policy::{Motive, PolicyName};
use serde::{Deserialize, Serialize};

use crate::migration::limits::RequestedLimits;
use crate::wire::micros;

/// Whether a cluster balances itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BalanceMode {
    /// The nodes migrate jobs.
    On,
    /// The nodes only record what they would do.
    DryRun,
    /// Only the guests of lent nodes are moved.
    #[default]
    #[serde(other)]
    Off,
}

/// The balancing setting of a cluster.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BalanceSetting {
    /// Whether it is on.
    pub mode: BalanceMode,
    pub policy: PolicyName,
    /// The limits that override the defaults of the source node.
    pub limits: RequestedLimits,
}

/// The state of balancing in a cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BalanceReport {
    /// The setting that applies.
    #[serde(flatten)]
    pub setting: BalanceSetting,
    /// The nodes that have responded, by name.
    pub nodes: Vec<NodeBalance>,
    /// Why the other nodes are missing.
    pub warnings: Vec<String>,
}

/// The state of one node's balancer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeBalance {
    /// The node's name.
    pub name: String,
    /// Whether it has more runnable tasks than CPUs.
    pub is_overloaded: bool,
    /// Whether it is about to run out of memory.
    pub is_short_of_memory: bool,
    /// The terms on which it is lent, if it is.
    pub loan: Option<Loan>,
    /// Why it takes no guests, if it is lent and its own load has returned.
    pub reclaimed: Option<String>,
    /// Its decisions, the oldest first.
    pub decisions: Vec<BalanceDecision>,
    /// The jobs that should leave it but stay.
    pub staying: Vec<StayingJob>,
}

/// A balancer's decision to migrate a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct BalanceDecision {
    /// When it was made, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// The job's name.
    pub job: String,
    /// The job's full ID.
    pub id: String,
    /// The source.
    pub from: String,
    /// The target.
    pub to: String,
    /// The kind of reason.
    pub motive: Option<Motive>,
    /// The reason, with its figures.
    pub reason: String,
    /// The predicted duration of the migration.
    #[serde(rename = "predicted_duration_us", with = "micros")]
    pub predicted_duration: Duration,
    /// Its predicted downtime.
    #[serde(rename = "predicted_downtime_us", with = "micros")]
    pub predicted_downtime: Duration,
    /// What has become of it.
    pub state: DecisionState,
    /// Why the migration has failed, or would.
    pub error: Option<String>,
}

/// What has become of a [`BalanceDecision`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DecisionState {
    /// It belongs to a dry run.
    #[default]
    Planned,
    /// The migration is in progress.
    Moving,
    /// The job runs on the target.
    Moved,
    /// The migration was refused or aborted.
    Failed,
}

/// A job that should leave its node but stays.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StayingJob {
    /// The job's name.
    pub job: String,
    /// The job's full ID.
    pub id: String,
    /// Why it stays.
    pub reason: String,
}
