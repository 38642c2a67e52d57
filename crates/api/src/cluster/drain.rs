//! Draining a node: the request, and the progress of each job.

use crate::JobId;
use serde::{Deserialize, Serialize};

/// A request to migrate all jobs off a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainRequest {
    /// The node; defaults to the node that receives the request.
    pub node: Option<String>,
    /// Maximum number of concurrent migrations; 0 is treated as 1.
    pub parallel: usize,
    /// Whether to move the jobs that can move even if others can't.
    pub keep_going: bool,
    /// After this many milliseconds, start no more migrations and close the stream.
    pub timeout_ms: Option<u64>,
    /// Only report the plan, without marking the node as drained.
    pub dry_run: bool,
    /// Let the node accept jobs again after its next reboot. Only valid for the node that receives the request.
    pub until_boot: bool,
}

/// Response to [`crate::request::Drain`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainReport {
    pub node: String,
    /// The outcome; `None` while the drain is in progress.
    pub outcome: Option<DrainOutcome>,
    /// All jobs whose processes or sockets are or were on the node.
    pub jobs: Vec<DrainJob>,
    /// Further information for the operator, one sentence each.
    pub notes: Vec<String>,
}

/// The outcome of a drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrainOutcome {
    /// No job is left on the node.
    Empty,
    /// Some jobs can't be migrated, so none was. The node still accepts jobs.
    Refused,
    /// Jobs are left on the node, which takes no new ones.
    Remaining,
    /// The time limit was reached; jobs may be left on the node, which takes no new ones.
    TimedOut,
    /// The node was undrained meanwhile.
    Undrained,
    /// This was a dry run.
    Planned,
}

/// A job that has to leave the drained node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainJob {
    pub id: JobId,
    pub name: String,
    /// The node where its processes run. This is not the drained node if that is only the job's home node.
    pub from: String,
    /// The planned target, or that of the current or last migration.
    pub to: Option<String>,
    /// Its state in the drain.
    pub state: DrainState,
    /// Text for display: the migration's phase and progress, or the reason why the job is waiting.
    pub phase: Option<String>,
    /// The downtime in microseconds, once the job has migrated.
    pub downtime_us: Option<u64>,
    /// The reasons why the job can't migrate, or why its last migration failed.
    pub obstacles: Vec<DrainObstacle>,
}

/// The state of a job in a drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrainState {
    /// Its migration hasn't started.
    Waiting,
    /// It is being migrated.
    Moving,
    /// It is on another node, with its sockets.
    Moved,
    /// It exited before it was migrated.
    Ended,
    /// It can't be migrated, or no node accepted it.
    Stays,
}

/// A reason why a job can't be migrated.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainObstacle {
    /// The cause.
    pub what: String,
    /// How to remove the obstacle.
    pub remedy: String,
}

/// An event during a drain.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrainEvent {
    /// The current state of a job, which may not have been listed before.
    Job {
        /// The job's state.
        #[serde(flatten)]
        job: DrainJob,
        /// Information from the job's migration for the user, one sentence each.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        notes: Vec<String>,
    },
    /// The drain has finished. Last event of the stream.
    Done(DrainOutcome),
}

/// Requests about the jobs and volumes that remain on a node after its running jobs have left.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IdleRequest {
    /// Lists those of the node with this name, with their planned targets. Reply: `Vec<IdleItem>`.
    Plan(String),
    /// Moves one off a drained node. Reply: `Vec<IdleItem>` with the outcome; empty if it is no longer there.
    Move {
        /// The drained node.
        node: String,
        /// See [`IdleItem::id`].
        id: String,
    },
    /// Moves an unused volume, whether or not its node is drained. Reply: an empty `Vec<IdleItem>`.
    MoveVolume {
        /// The volume's ID.
        id: String,
        /// The target.
        to: String,
    },
    /// Makes a stale copy the current one of a volume whose node was forgotten. Reply: an empty `Vec<IdleItem>`.
    RecoverVolume {
        /// The volume's ID.
        id: String,
        /// The node with the stale copy.
        on: String,
        /// The greatest acceptable age of that copy.
        allow_stale_ms: u64,
    },
    /// Takes the next step in moving a replica of the store. Repeat it until the node has none. Reply: an empty
    /// `Vec<IdleItem>`.
    MoveReplica {
        /// The node that has the replica.
        from: String,
        /// The nodes that may get it.
        to: Vec<String>,
    },
}

/// A job that doesn't run, with its volumes, or a volume that no job of its node has.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IdleItem {
    /// The ID of the job, or else of the volume.
    pub id: String,
    /// The job's name.
    pub job: Option<String>,
    /// The names of the volumes whose current copies are on the node.
    pub volumes: Vec<String>,
    /// The target; `None` if it stays.
    pub to: Option<String>,
    /// Why it stays.
    pub reason: Option<String>,
}
