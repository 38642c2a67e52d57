//! Emptying a node: the request, the jobs concerned, and what happens to each of them.

use serde::{Deserialize, Serialize};

/// How to empty a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DrainRequest {
    /// The node; the one that is asked when missing.
    pub node: Option<String>,
    /// Most jobs that move at the same time; 0 counts as 1.
    pub parallel: usize,
    /// Whether to move the jobs that can move even if others can't.
    pub keep_going: bool,
    /// Begin no move after this time, and end the stream, in milliseconds.
    pub timeout_ms: Option<u64>,
    /// Only answer what would be done; the node isn't marked.
    pub dry_run: bool,
    /// Let the node take jobs again after its machine was started anew. Only for the node that is asked.
    pub until_boot: bool,
}

/// Answer to [`super::DaemonRequest::Drain`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainReport {
    /// The node.
    pub node: String,
    /// How it ended; `None` while jobs are moving.
    pub outcome: Option<DrainOutcome>,
    /// All jobs whose processes or sockets are or were on the node.
    pub jobs: Vec<DrainJob>,
    /// What else the operator should know, one sentence each.
    pub notes: Vec<String>,
}

/// How the emptying of a node ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrainOutcome {
    /// No job is left on the node.
    Empty,
    /// Some jobs can't move. None was moved, and the node takes jobs as before.
    Refused,
    /// Jobs are left on the node, which takes no new ones.
    Remaining,
    /// The time limit was reached; jobs may be left on the node, which takes no new ones.
    TimedOut,
    /// Somebody has let the node take jobs again meanwhile.
    Undrained,
    /// It was only asked what would be done.
    Planned,
}

/// A job that has to leave.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainJob {
    /// Its id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// The node of its processes. Not the node that is emptied if only the job's sockets are there.
    pub from: String,
    /// The target: planned, or of the present or last move.
    pub to: Option<String>,
    /// What is happening to it.
    pub state: DrainState,
    /// The phase of the move and how far it is, or why the job doesn't move at this moment; in words.
    pub phase: Option<String>,
    /// For how long it stood still, in microseconds, once it has moved.
    pub downtime_us: Option<u64>,
    /// What keeps it from moving, or kept its last move from succeeding.
    pub obstacles: Vec<DrainObstacle>,
}

/// What is happening to a job that has to leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrainState {
    /// Its turn has not come.
    Waiting,
    /// It is moving.
    Moving,
    /// It is on another node, with its sockets.
    Moved,
    /// It ended by itself.
    Ended,
    /// It can't move, or no node took it.
    Stays,
}

/// Something that keeps a job where it is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainObstacle {
    /// What it is.
    pub what: String,
    /// What helps.
    pub remedy: String,
}

/// An event while a node is being emptied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DrainEvent {
    /// The present state of a job, which may be new in the list.
    Job(DrainJob),
    /// The end. Ends the stream.
    Done(DrainOutcome),
}
