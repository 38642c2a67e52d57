//! A job's volumes and files.
//!
//! | module | what |
//! | --- | --- |
//! | [`attach`] | gives a job its volumes, with their current copies on this node |
//! | [`mounts`] | what a job's shim mounts |
//! | [`copies`] | the state of this node's copy of a volume |
//! | [`commands`] | `migd volume` |
//! | [`plan`] | decides for each volume and file of a migration: shared, equal, copied, created, or an obstacle |
//! | [`paths`] | what a path says about a file: temporary, a log, or in a directory of the system |
//! | [`departure`], [`arrival`] | the two daemons' ends of a transfer; [`transfers`] lists those under way |
//! | [`snapshot`] | the state of a job's files in a checkpoint |
//!
//! # Invariants
//!
//! * The cluster store names the node with a volume's current copy. While a job uses the volume, that changes only in the transaction that
//!   changes the job's owner, after the copy is durable at the target.
//! * A volume has at most one job.
//! * No job starts on a copy that isn't current, unless `--allow-stale` says so.

pub mod attach;
pub mod commands;
pub mod copies;
pub mod mounts;
pub mod paths;
pub mod plan;
pub mod receive;
pub mod send;
pub mod snapshot;
pub mod transfers;
