//! The jobs on this node, and operations on jobs anywhere in the cluster.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`registry`] | the local jobs and their phases |
//! | [`state`], [`redefine`] | a job's definition and history, which outlast its shim |
//! | [`view`] | a local job in listings |
//! | [`launch`] | starts a job |
//! | [`supervise`] | follows a job's shim, and cleans up after it |
//! | [`lifecycle`] | `migd stop`, `start`, `update` and `rm` |
//! | [`after_exit`] | restart policies and `--rm` |
//! | [`relaunch`], [`held_addresses`] | starts a job again, with the addresses that it had |
//! | [`locate`] | finds and lists jobs on any node |
//! | [`query`] | `migd inspect`, and queries to a job's shim |
//! | [`signals`] | `migd kill` |
//! | [`attach`] | a job's output and input, across migrations |
//! | [`log_times`] | when a job wrote its output |
//! | [`exec`] | additional commands in a job |
//! | [`capture`] | a job's packets, across migrations |
//! | [`port_forward`] | connections to a job's loopback |
//! | [`failover`], [`restart_record`] | restarts `--restart` jobs whose node was lost |
//! | [`reassigned_addresses`] | handles jobs whose addresses the cluster has reassigned |
//! | [`upgrade`] | `migd upgrade` and `migd restart` |
//! | [`upgrade_shim`] | replaces an old shim by migrating the job away and back |
//! | [`users`] | resolves `--user` |
//! | [`truncate`] | shortens command lines for records and listings |

pub mod after_exit;
pub mod attach;
pub mod capture;
pub mod exec;
pub mod failover;
pub mod held_addresses;
pub mod launch;
pub mod lifecycle;
pub mod locate;
pub mod log_times;
pub mod port_forward;
pub mod query;
pub mod reassigned_addresses;
pub mod redefine;
pub mod registry;
pub mod relaunch;
pub mod restart_record;
pub mod signals;
pub mod state;
pub mod supervise;
pub mod truncate;
pub mod upgrade;
pub mod upgrade_shim;
pub mod users;
pub mod view;
