//! The jobs on this node, and operations on jobs anywhere in the cluster.
//!
//! This crate is an internal part of `daemon`. Its interface may change in any release.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`driver`] | carries out the state machine's effects |
//! | [`supervise`] | follows a run's shim, and reports to the driver |
//! | [`launch`], [`adopt`] | creates a job; resumes those in the state directory |
//! | [`commands`] | `migd stop`, `start`, `update` and `rm` |
//! | [`convert`], [`revert`] | `migd volume convert` and `revert` |
//! | `refresh` | `migd refresh` |
//! | `live_settings` | changes a running job's limits and network policy |
//! | [`relocate`] | hands a job that doesn't run to another node |
//! | [`addressed_sends`] | reports a job that needs the kernel TCP engine |
//! | [`held_addresses`], [`retention`] | a stopped job's addresses; the limits on exited jobs |
//! | [`sweep`], `sweep_request` | corrects the records of jobs that this node lacks; asks a node to do so |
//! | [`query`] | a job's details, and queries to its shim |
//! | [`signals`] | `migd kill` |
//! | [`attach`] | a job's output and input, across migrations |
//! | [`log_times`] | when a job wrote its output |
//! | [`exec`] | additional commands in a job |
//! | [`capture`] | a job's packets, across migrations |
//! | [`port_forward`] | connections to a job's loopback |
//! | [`standby`] | keeps second copies of the jobs' volumes |
//! | [`failover`] | replaces jobs whose node was lost |
//! | `lease`, [`renewals`], [`witness`], [`failover_options`] | automatic failover: its two sides, and the options that it needs |
//! | `lost_owner` | lets the node of a lost job take it back |
//! | [`handover`] | replaces jobs that this node can't start |
//! | [`readiness`], `prerequisites` | whether a failover would succeed; the files that it needs on a node |
//! | `silent_owner` | stops or replaces a job whose node doesn't respond |
//! | [`tombstones`] | ends jobs that no node holds |
//! | `receipts` | repeats stops and removals that a restored store has lost |
//! | [`reassigned_addresses`] | handles jobs whose addresses the cluster has reassigned |
//! | [`upgrade`] | `migd upgrade` and `migd restart` |
//! | [`users`] | resolves `--user` |
//! | [`containers`] | jobs that run from images |
//! | [`rollback`] | returns a job that a migration's target could not start |
//! | [`resolve`] | ends a migration that is stuck on an unreachable store |
//! | [`lost_records`] | recreates the missing records of running jobs |
//! | [`selectors`] | commands for `JOB/NAME`, on the node that gets them |
//! | `follow` | keeps a client's request with a job that migrates |
//!
//! # Invariants
//!
//! * Only a job's driver changes the job. Its state machine acknowledges a change once it is durable. A new run starts
//!   only after the last one's shim and cgroup are gone, and while the node has the job's claim.

pub mod addressed_sends;
pub mod adopt;
pub mod attach;
pub mod capture;
pub mod commands;
pub mod containers;
pub mod context;
mod convert;
pub mod driver;
pub mod exec;
pub mod failover;
pub mod failover_options;
mod follow;
pub mod handover;
mod held_addresses;
pub mod launch;
mod lease;
mod live_settings;
pub mod log_times;
mod lost_owner;
pub mod lost_records;
pub mod port_forward;
mod prerequisites;
pub mod query;
pub mod readiness;
pub mod reassigned_addresses;
mod receipts;
mod refresh;
pub mod relocate;
pub mod renewals;
pub mod resolve;
mod retention;
mod revert;
pub mod rollback;
pub mod selectors;
pub mod signals;
mod silent_owner;
pub mod standby;
pub mod supervise;
pub mod sweep;
mod sweep_request;
pub mod tombstones;
pub mod upgrade;
mod users;
pub mod witness;
