//! The records of volumes in the store.
//!
//! A removal leaves a *tombstone* for as long as a node may have a copy or a job names the volume. Only a tombstone
//! makes a copy garbage, because a restored store lacks records too.

use api::{ApiError, ErrorKind};
use cluster_addr::records::{decode, encode};
use cluster_addr::store::{ClusterStore, Transaction};
use cluster_addr::{StoredVolume, VolumeKind, VolumeRecord};
use daemon_node::store::handle::Store;
use daemon_node::store::manifests;
use daemon_node::task::boxed;

/// The value under a volume's ID is its last record.
const TOMBSTONES: &str = "removed-volume/";

/// All volumes of the cluster.
///
/// # Errors
/// If the store doesn't respond.
#[boxed]
pub async fn list(store: &Store) -> Result<Vec<StoredVolume>, ApiError> {
    store.cluster()?.volumes().await.map_err(|error| store.report_error(error))
}

/// The record of the job that uses a volume, if any.
///
/// # Errors
/// If the store doesn't respond.
pub(crate) async fn user_of(store: &Store, volume: &VolumeRecord) -> Result<Option<cluster_addr::JobRecord>, ApiError> {
    let Some(job) = &volume.job else { return Ok(None) };
    store.cluster()?.job(job).await.map_err(|error| store.report_error(error))
}

/// Refuses a volume that a job uses.
///
/// # Errors
/// [`ErrorKind::Conflict`].
pub(crate) async fn refuse_if_used(store: &Store, volume: &VolumeRecord) -> Result<(), ApiError> {
    let Some(job) = user_of(store, volume).await? else { return Ok(()) };
    let place =
        if job.is_in_file() { "in a checkpoint file".to_owned() } else { format!("on node {}", job.owner.node) };
    Err(in_use(volume, &format!("{} {place}", job.name), &stop_command(&job)))
}

/// The command after which a job no longer uses its volumes.
pub(crate) fn stop_command(job: &cluster_addr::JobRecord) -> String {
    format!("migd {} {}", if job.is_in_file() { "rm" } else { "kill" }, job.name)
}

/// The refusal of a volume that `job` uses until `command` stops it.
pub(crate) fn in_use(volume: &VolumeRecord, job: &str, command: &str) -> ApiError {
    ApiError::new(ErrorKind::Conflict, format!("volume {} is in use by job {job}", volume.name()))
        .hint(format!("only one job can use a volume at a time; to stop that job: {command}"))
}

/// The volume with this ID.
///
/// # Errors
/// If the store doesn't respond.
pub(crate) async fn find(store: &Store, id: &str) -> Result<Option<StoredVolume>, ApiError> {
    Ok(list(store).await?.into_iter().find(|stored| stored.record.id == id))
}

/// Writes a record, provided that it is still `before`.
///
/// # Errors
/// [`ErrorKind::Conflict`] if it isn't; if the store doesn't respond.
#[boxed]
pub async fn put(
    store: &Store,
    before: Option<&StoredVolume>,
    volume: &VolumeRecord,
) -> Result<StoredVolume, ApiError> {
    let stored = store.cluster()?.put_volume(before, volume).await.map_err(|error| store.report_error(error))?;
    stored.ok_or_else(|| changed(volume))
}

/// Replaces a record with a tombstone.
///
/// # Errors
/// As [`put`].
pub(crate) async fn bury(store: &Store, stored: &StoredVolume) -> Result<(), ApiError> {
    let volume = &stored.record;
    let unchanged = Transaction { writes: Vec::new(), ..volume.replace(Some(stored)) };
    commit(store, volume, &unchanged.delete(volume.key()).put(tombstone_key(volume), encode(volume))).await
}

/// Adds the tombstone of a volume to the transaction that replaces its record.
pub(crate) fn with_tombstone(transaction: Transaction, volume: &VolumeRecord) -> Transaction {
    transaction.put(tombstone_key(volume), encode(volume))
}

/// The last records of the removed volumes.
///
/// # Errors
/// If the store doesn't respond.
pub(crate) async fn tombstones(store: &Store) -> Result<Vec<VolumeRecord>, ApiError> {
    let listing = store.client().list(TOMBSTONES).await;
    let read = listing.and_then(|it| it.entries.iter().map(|it| decode(&it.key, &it.versioned.value)).collect());
    read.map_err(|error| store.report_error(error.into()))
}

/// # Errors
/// If the store doesn't respond.
pub(crate) async fn delete_tombstone(store: &Store, volume: &VolumeRecord) -> Result<(), ApiError> {
    commit(store, volume, &Transaction::default().delete(tombstone_key(volume))).await
}

/// Applies a transaction about a volume.
///
/// # Errors
/// As [`put`].
pub(crate) async fn commit(store: &Store, volume: &VolumeRecord, transaction: &Transaction) -> Result<(), ApiError> {
    manifests::commit(store, transaction).await.map_err(|error| match error {
        cluster_addr::ClusterError::Contended => changed(volume),
        error => store.report_error(error),
    })
}

/// The record of a volume whose name another one takes.
pub(crate) fn renamed(volume: &VolumeRecord) -> VolumeRecord {
    let mut renamed = volume.clone();
    if let VolumeKind::Managed { name, .. } = &mut renamed.kind {
        *name = format!("{name:.50}-{:.12}", volume.id);
    }
    renamed
}

/// A word that selects the volume in a command. Several volumes may have one path.
pub(crate) fn selector(volume: &VolumeRecord) -> String {
    volume.directory().map_or_else(|| volume.name().to_owned(), |_| format!("{:.12}", volume.id))
}

/// Whether a volume is named like a container's writable layer.
pub fn is_layer(volume: &VolumeRecord) -> bool {
    volume.name().starts_with("layer-")
}

fn tombstone_key(volume: &VolumeRecord) -> String {
    format!("{TOMBSTONES}{}", volume.id)
}

fn changed(volume: &VolumeRecord) -> ApiError {
    let message = format!("another command has changed volume {} meanwhile", volume.name());
    ApiError::new(ErrorKind::Conflict, message).hint("`migd volume ls` shows which job uses it")
}
