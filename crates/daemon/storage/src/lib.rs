//! A job's volumes and files.
//!
//! This crate is an internal part of `daemon`. Its interface may change in any release.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`attach`] | attaches volumes to a job, and fetches their current copies |
//! | [`binds`], [`bind_files`] | the files and read-only directories that stay on their node |
//! | [`mounts`] | the mounts that a job's shim sets up |
//! | [`devices`] | the device numbers that are reserved for a volume |
//! | [`copies`] | where a volume's copies are, and their marks |
//! | [`own_copy`], [`staleness`] | this node's copy, as the rules in [`lifecycle::copies`] see it |
//! | [`records`], [`users`] | the volumes in the store, and the jobs that have them |
//! | [`inventory`], [`registration`] | this node's own list of its volumes, which corrects a restored store |
//! | [`commands`] | `migd volume` |
//! | [`resize`] | grows a managed volume |
//! | [`survey`], [`deletion`] | finds and deletes copies on all nodes |
//! | [`leaving`] | marks a copy as stale after an interrupted transfer |
//! | [`crashes`] | the copies whose timestamps may hide a job's last writes |
//! | [`superseded`], [`revert`] | sets aside the newer copies of a job that has failed over, and reverts to them |
//! | [`unclaimed`] | unmarks a directory after an interrupted start |
//! | [`health`] | full disks, and full or failed volumes |
//! | [`failed_disks`] | disks that reject all writes |
//! | [`plan`] | decides for each volume and file of a migration: shared, equal, copied, created, or an obstacle |
//! | [`dependents`], [`lock_tables`], [`job_root`] | the files whose identity a job depends on, found through its root |
//! | [`paths`] | classifies files by path: temporary, log, or in a system directory |
//! | [`send`], [`receive`] | the two sides of a file transfer, over a [`connection`]; [`transfers`] lists those in progress |
//! | [`source_check`] | proves that a transfer copies the tree that the job has mounted |
//! | [`standby`], [`standby_link`] | the two sides of the transfer that keeps a standby copy |
//! | [`snapshot`] | the state of a job's files in a checkpoint |
//! | [`archives`] | exports and imports of volumes, and `migd cp` |
//! | [`checkpoint_pauses`] | lets an export use the pause of a checkpoint |
//! | [`containers`] | images and writable layers |
//! | `replaced` | keeps the data from before an import |
//!
//! # Invariants
//!
//! * The cluster store names the node with a volume's current copy. While a job uses the volume, that changes only in
//!   the transaction that changes the job's owner, after the copy is durable at the target.
//! * A volume has at most one job.
//! * No job starts on a copy that isn't current, unless `--allow-stale` is given.
//! * Only `--force` deletes a job's volume, a directory's last copy, or files in a directory that migd didn't create.
//! * A standby copy is one moment of all its volumes. It changes only by applying a committed journal
//!   (`volumes/src/transfer/journal.rs`), and never while a job of its node uses it (`standby/receiver.rs`).
//! * No job gets a copy that another program has changed, unless `--allow-stale any` is given
//!   (`volumes/src/transfer/guard.rs`, `volumes/src/seal.rs`).
//! * No command writes to a copy that has begun to leave its node (`volumes/src/locks.rs`).
//! * A read-only bind's origin is never changed, and a migration never changes the content that the job sees (`binds`).
//!   The copy of a writable file is deleted only after its write-back. `binds/simulation.rs` checks this on real files,
//!   with crashes and repeated requests.

pub mod archives;
pub mod attach;
pub mod bind_files;
pub mod binds;
mod checkpoint_pauses;
pub mod commands;
pub mod connection;
pub mod containers;
pub mod context;
pub mod copies;
pub mod crashes;
pub mod deletion;
mod dependents;
mod devices;
pub mod failed_disks;
pub mod health;
mod inventory;
pub mod job_root;
pub mod leaving;
mod lock_tables;
pub mod mounts;
mod own_copy;
pub mod paths;
pub mod plan;
pub mod receive;
pub mod records;
pub mod registration;
mod replaced;
pub mod resize;
pub mod revert;
pub mod send;
pub mod snapshot;
mod source_check;
pub mod staleness;
pub mod standby;
pub mod standby_link;
pub mod superseded;
pub mod survey;
mod transfers;
mod unclaimed;
pub mod users;

use std::sync::Arc;

use api::{ApiError, ErrorKind};
use volumes::StorageError;

use self::context::StorageContext;

/// Runs file operations on a blocking thread.
///
/// # Errors
/// The error of `work`, prefixed with the node's name.
pub async fn blocking<T: Send + 'static>(
    node: &Arc<StorageContext>,
    work: impl FnOnce(&StorageContext) -> Result<T, StorageError> + Send + 'static,
) -> Result<T, ApiError> {
    let owned = Arc::clone(node);
    let done = tokio::task::spawn_blocking(move || work(&owned)).await.map_err(ApiError::internal)?;
    done.map_err(|error| ApiError::new(ErrorKind::Conflict, format!("node {}: {error}", node.name)))
}
