//! The inputs and outputs of the balancer.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::cost::{Estimate, Limits};
use crate::load::{JobLoad, NodeLoad};
use crate::policy::{Motive, PolicyName, Proposal};

/// One period's measurement of a running job.
#[derive(Debug, Clone, Copy)]
pub struct Observed<'a> {
    /// The job's ID.
    pub id: &'a str,
    pub load: JobLoad,
    /// Whether it is migrating away, for any reason.
    pub is_leaving: bool,
    /// Whether a migration may have to copy files.
    pub has_files: bool,
}

/// The gossiped load of another node.
#[derive(Debug, Clone, Copy)]
pub struct Peer<'a> {
    /// The node's name.
    pub name: &'a str,
    /// The time since the measurement.
    pub age: Duration,
    pub load: &'a NodeLoad,
}

/// A node's knowledge of its cluster. The balancer consults it only if a job should leave.
pub trait Surroundings {
    /// The number of nodes.
    fn node_count(&self) -> usize;

    /// The nodes whose load is known, which may include this one. They come in a stable, circular order, from the
    /// position `first`, which is less than the number of nodes or 0.
    fn peers(&self, first: usize) -> impl Iterator<Item = Peer<'_>>;

    /// Checks whether a job's constraints and a node's state allow the job to go there.
    ///
    /// # Errors
    /// The reason why they don't.
    fn permits(&self, job: &str, node: &str) -> Result<(), String>;

    /// The node with a job's standby copy. It is the first choice among those that the policy accepts.
    fn standby(&self, _job: &str) -> Option<String> {
        None
    }
}

/// What a plan is for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Rules {
    /// The policy; `None` if balancing is off, so that only guests are evicted.
    pub policy: Option<PolicyName>,
    /// The limits of migrations for an [urgent](Motive::is_urgent) motive.
    pub urgent_limits: Limits,
    /// The limits of the other migrations.
    pub limits: Limits,
    /// Set for a pass that an operator asked for at this time. It leaves out the jobs that came later, and assumes
    /// that the present load will last.
    pub asked_at: Option<Duration>,
    /// Whether to plan beyond the limit of concurrent migrations, consider all nodes, and explain why jobs stay. Such
    /// a plan is only for display.
    pub is_preview: bool,
}

/// The decisions of one period.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Plan {
    /// The migrations to begin.
    pub moves: Vec<Move>,
    /// In a preview, the IDs of the jobs that should leave but stay, with the reasons.
    pub stays: Vec<(String, Stay)>,
}

/// The decision to migrate a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Move {
    /// The target's name.
    pub target: String,
    /// The request to the target, which names the job.
    pub request: RoomRequest,
    /// The figures behind the motive, as a sentence.
    pub reason: String,
    /// The expected course.
    pub estimate: Estimate,
    /// Whether the estimate is a guess, so that the link and the job's files are to be measured instead of migrating.
    pub needs_survey: bool,
}

/// A source's request that a target make room for a job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoomRequest {
    /// The job's ID.
    pub job: String,
    /// The source's policy.
    pub policy: PolicyName,
    /// Why the job leaves.
    pub motive: Motive,
    /// The figures on which the source has decided.
    pub proposal: Proposal,
    /// The expected duration of the migration.
    pub duration_ms: u64,
}

/// Why a target rejects a [`RoomRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rejection {
    /// It has no recent measurement of its load.
    Unmeasured,
    /// It is lent, and its own load has returned.
    Reclaimed,
    /// It has reached the limit of concurrent arrivals.
    Receiving,
    /// It has too little memory.
    Memory,
    /// Its load is no longer what the source knew.
    Load,
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Rejection::Unmeasured => "has not measured its load yet",
            Rejection::Reclaimed => "is lent, and its own load has returned",
            Rejection::Receiving => "is receiving other jobs",
            Rejection::Memory => "has too little memory available",
            Rejection::Load => "would be no better for the job",
        })
    }
}

/// How a [`Move`] has ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The job runs on the target.
    Moved,
    /// The target rejected the request or didn't respond. The text is a sentence that names the target.
    Rejected(String),
    /// The measurements that [`Move::needs_survey`] asked for.
    Surveyed {
        /// The throughput of the link to the target.
        link_bytes_per_second: u64,
        /// The file data that a migration would copy.
        file_bytes: u64,
    },
    /// The migration was refused or aborted.
    Failed {
        /// The cause.
        reason: String,
        /// Whether it may succeed a moment later.
        is_transient: bool,
        /// Whether it may succeed with another target.
        is_target_specific: bool,
    },
}

/// Why a job stays although it should leave. Later variants are closer to a migration, and so more telling.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stay {
    /// The load of no other node is known.
    Alone,
    /// No target would be an improvement.
    NoGain,
    /// The target that would be an improvement lacks memory or is reclaimed.
    Unfit(String),
    /// A constraint of the job, or the target's state.
    Forbidden(String),
    /// The job has left this node recently.
    WouldReturn(String),
    /// The target has rejected a request for room, or a migration to it has failed.
    Rejected(String),
    /// The migration would take this long, which the gain doesn't justify yet.
    Costly(Duration),
    /// The predicted downtime exceeds the limit.
    Downtime(Duration, Duration),
    /// The job's minimum residence lasts this much longer.
    Residence(Duration),
    /// The last migration failed, and is retried after this time.
    BackOff(Duration, String),
}

impl fmt::Display for Stay {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = |time: &Duration| time.as_millis().div_ceil(1000);
        match self {
            Stay::Alone => f.write_str("the load of no other node is known"),
            Stay::NoGain => f.write_str("no other node would be better"),
            Stay::Unfit(reason) | Stay::Forbidden(reason) | Stay::Rejected(reason) => f.write_str(reason),
            Stay::WouldReturn(node) => write!(f, "it has left node {node} recently, and is not moved back"),
            Stay::Costly(duration) => {
                write!(f, "its migration would take {} s, which the gain doesn't justify yet", seconds(duration))
            }
            Stay::Downtime(predicted, limit) => {
                write!(f, "its predicted downtime of {} ms exceeds the limit of {limit:?}", predicted.as_millis())
            }
            Stay::Residence(left) => write!(f, "it is new on its node, and stays for another {} s", seconds(left)),
            Stay::BackOff(left, reason) => write!(f, "{reason} (next attempt in {} s)", seconds(left)),
        }
    }
}
