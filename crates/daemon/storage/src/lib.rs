//! A job's volumes and files.
//!
//! This crate is an internal part of `daemon`. Its interface may change in any release.
//!
//! | module | purpose |
//! | --- | --- |
//! | [`archives`] | exports and imports of volumes, and `migd cp` |
//! | [`commands`] | `migd volume` |
//! | [`results`] | `migd fetch` |
//! | [`attach`] | gives a job its volumes and mounts, and fetches the current copies |
//! | [`containers`] | images and writable layers |
//! | [`deletion`] | deletes copies on all nodes |
//! | [`binds`] | the files and read-only directories that stay on their node |
//! | [`transfer`] | the two sides of a migration's, a fetch's or a standby copy's transfer |
//! | [`upkeep`] | keeps this node's copies and the store in agreement |
//! | [`disks`] | full and failed disks |
//! | [`context`] | the state that the modules above share |
//! | [`plan`] | decides for each volume and file of a migration: shared, equal, copied, created, or an obstacle |
//! | [`snapshot`] | the state of a job's files in a checkpoint |
//! | [`link`] | the connections over which files are sent |
//! | [`bind_files`] | the origins and copies of binds on this node |
//! | [`copies`] | where a volume's copies are, with their marks and records |
//! | [`files`] | the files that a running job uses |
//!
//! # Invariants
//!
//! * The cluster store names the node with a volume's current copy. While a job uses the volume, that changes only in
//!   the transaction that changes the job's owner, after the copy is durable at the target.
//! * A volume has at most one job.
//! * No job starts on a copy that isn't current, unless `--allow-stale` is given.
//! * Only `--force` deletes a job's volume, a directory's last copy, or files in a directory that migd didn't create.
//! * A standby copy is one moment of all its volumes. It changes only by applying a committed journal
//!   (`volumes/src/transfer/journal.rs`), and never while a job of its node uses it (`transfer/standby/receiver.rs`).
//! * No job gets a copy that another program has changed, unless `--allow-stale any` is given
//!   (`volumes/src/transfer/guard.rs`, `volumes/src/copies/seal.rs`).
//! * No command writes to a copy that has begun to leave its node (`volumes/src/copies/locks.rs`).
//! * A read-only bind's origin is never changed, and a migration never changes the content that the job sees (`binds`).
//!   The copy of a writable file is deleted only after its write-back. `binds/simulation.rs` checks this on real files,
//!   with crashes and repeated requests.

pub mod archives;
pub mod attach;
pub mod bind_files;
pub mod binds;
pub mod commands;
pub mod containers;
pub mod context;
pub mod copies;
pub mod deletion;
pub mod disks;
pub mod files;
pub mod link;
pub mod plan;
pub mod results;
pub mod snapshot;
pub mod transfer;
pub mod upkeep;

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
