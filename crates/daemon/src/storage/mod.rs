//! A job's volumes and files.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`attach`] | attaches volumes to a job, and fetches their current copies |
//! | [`mounts`] | the mounts that a job's shim sets up |
//! | [`copies`] | the state of this node's copy of a volume |
//! | [`commands`] | `migd volume` |
//! | [`plan`] | decides for each volume and file of a migration: shared, equal, copied, created, or an obstacle |
//! | [`paths`] | classifies files by path: temporary, log, or in a system directory |
//! | [`send`], [`receive`] | the two sides of a file transfer; [`transfers`] lists those in progress |
//! | [`snapshot`] | the state of a job's files in a checkpoint |
//!
//! # Invariants
//!
//! * The cluster store names the node with a volume's current copy. While a job uses the volume, that changes only in
//!   the transaction that changes the job's owner, after the copy is durable at the target.
//! * A volume has at most one job.
//! * No job starts on a copy that isn't current, unless `--allow-stale` is given.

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
