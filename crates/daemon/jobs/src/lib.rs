//! The jobs on this node, and operations on jobs anywhere in the cluster.
//!
//! This crate is an internal part of `daemon`. Its interface may change in any release.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`commands`] | `migd stop`, `start`, `update`, `rm`, `upgrade` and the other commands on a job |
//! | [`failover`] | replaces the jobs whose node was lost, and keeps their standby copies |
//! | [`streams`] | a job's output, input, packets and forwarded ports |
//! | [`run`] | starts, drives and supervises the jobs of this node |
//! | [`recovery`] | corrects the records after a failed migration, a lost node or a restore of the store |
//! | [`context`], [`renewals`] | the state that these share, and the node's requests to its witnesses |
//!
//! # Invariants
//!
//! * Only a job's driver changes the job. Its state machine acknowledges a change once it is durable. A new run starts
//!   only after the last one's shim and cgroup are gone, and while the node has the job's claim.

pub mod commands;
pub mod context;
pub mod failover;
pub mod recovery;
pub mod renewals;
pub mod run;
pub mod streams;
