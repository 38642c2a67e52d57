//! The requests by which one node asks another to take a job.
//!
//! A node queries a few others, and reserves room on the best. The reservation succeeds only if that node has accepted
//! no job since its response, so concurrent placements see each other.

use balance::placement::{Candidate, Constraints, Demand, Violation};
use serde::{Deserialize, Serialize};

/// A job that needs a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Applicant {
    /// Its name; empty if its node is to derive one.
    pub name: String,
    pub constraints: Constraints,
    pub demand: Demand,
    /// The TCP engine that the node must be able to run.
    pub tcp: api::TcpEngine,
    /// The node with its standby copy, which comes first if it has room.
    #[serde(skip)]
    pub standby: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PlacementQuery {
    /// [`Response::Open`] or [`Response::Refused`]. Changes nothing.
    Query(Applicant),
    /// [`Response::Reserved`] if the node's [`Response::Open::version`] is still this one; otherwise as `Query`.
    Reserve(Applicant, u64),
    /// No response. Cancels the reservation with this token, unless its job has arrived.
    Release(u64),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The node would take the job.
    Open {
        /// Its load, with the jobs that are on their way.
        candidate: Candidate,
        /// Changes with each job that the node accepts.
        version: u64,
    },
    /// The node counts the job as its own. This is the reservation's token.
    Reserved(u64),
    Refused(Refusal),
}

/// Why a job can't go to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Refusal {
    /// The node is drained.
    Drained,
    /// The node is unknown or doesn't respond.
    Down,
    /// The node is lent, and its own load has returned.
    Reclaimed,
    /// The job's constraints, or another job's, forbid it.
    Constraint(Violation),
    /// The node can't run the kernel TCP engine, for this reason.
    NoKernelTcp(String),
}
