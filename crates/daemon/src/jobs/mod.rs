//! The jobs on this node, and operations on jobs anywhere in the cluster.
//!
//! Only a job's [`driver`] changes the job, as its state machine in the crate `lifecycle` directs.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`driver`], [`handle`] | carries out the state machine's effects; its queue and its status |
//! | [`description`], [`files`] | a job's definition, and the files in its directory |
//! | [`stored_definition`], [`restart_record`] | the definition in the store |
//! | [`registry`], [`view`] | the local jobs and the phases of their runs; one in listings |
//! | [`supervise`] | follows a run's shim, and reports to the driver |
//! | [`launch`], [`adopt`] | creates a job; resumes those in the state directory |
//! | [`commands`] | `migd stop`, `start`, `update` and `rm` |
//! | [`relocate`], [`protocol`] | hands a job that doesn't run to another node |
//! | [`held_addresses`], [`retention`] | a stopped job's addresses; the limits on exited jobs |
//! | [`sweep`] | corrects the records of jobs that this node lacks |
//! | [`locate`] | finds and lists jobs on any node |
//! | [`query`] | `migd inspect`, and queries to a job's shim |
//! | [`signals`] | `migd kill` |
//! | [`attach`] | a job's output and input, across migrations |
//! | [`log_times`] | when a job wrote its output |
//! | [`exec`] | additional commands in a job |
//! | [`capture`] | a job's packets, across migrations |
//! | [`port_forward`] | connections to a job's loopback |
//! | [`failover`] | replaces jobs whose node was lost |
//! | [`reassigned_addresses`] | handles jobs whose addresses the cluster has reassigned |
//! | [`upgrade`] | `migd upgrade` and `migd restart` |
//! | [`upgrade_shim`] | replaces an old shim by migrating the job away and back |
//! | [`users`] | resolves `--user` |
//! | [`truncate`] | shortens command lines for records and listings |

pub mod adopt;
pub mod attach;
pub mod capture;
pub mod commands;
mod compat;
pub mod description;
pub mod driver;
pub mod exec;
pub mod failover;
pub mod files;
pub mod handle;
pub mod held_addresses;
pub mod launch;
pub mod locate;
pub mod log_times;
pub mod port_forward;
pub mod protocol;
pub mod query;
pub mod reassigned_addresses;
pub mod registry;
pub mod relocate;
pub mod restart_record;
pub mod retention;
pub mod signals;
pub mod stored_definition;
pub mod supervise;
pub mod sweep;
pub mod truncate;
pub mod upgrade;
pub mod upgrade_shim;
pub mod users;
pub mod view;
