//! The store's records of the jobs that drains have moved, for `migd undrain --return`.
//!
//! A drain writes a job's record before it migrates the job, so that no interruption loses it. The record stays while
//! the balancer or other drains move the job. It is deleted when an operator moves the job, when the job returns, and
//! when the node's next drain begins.

use std::time::Duration;

use api::{ApiError, DisplacedJob, Initiator, JobId};
use cluster_addr::JobRecord;
use cluster_addr::records::{decode, encode};
use cluster_addr::store::{ClusterStore, StoreError, TRANSACTION_MAX, Transaction};
use daemon_node::store::handle::Store;
use daemon_node::task::boxed;
use serde::{Deserialize, Serialize};

/// Prefix of the keys. The job's ID, a slash and the node's name follow.
const PREFIX: &str = "return/";
/// How long the end of a migration waits for the store.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Serialize, Deserialize)]
struct Record {
    job: JobId,
    /// The drained node.
    node: String,
    /// The job's epoch on that node, which orders the records of a job.
    epoch: u64,
}

/// Records that a drain is about to move a job away from its node.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn record(store: &Store, job: &JobRecord) -> Result<(), ApiError> {
    let record = Record { job: job.id, node: job.owner.node.clone(), epoch: job.owner.epoch };
    let write = Transaction::default().put(format!("{PREFIX}{}/{}", record.job, record.node), encode(&record));
    store.client().transact(&write).await.map(drop).map_err(|error| store.report_error(error.into()))
}

/// Updates a job's records after it has migrated to node `to`.
#[boxed]
pub async fn note_migration(store: &Store, id: JobId, to: &str, initiator: &Initiator) {
    if !matches!(initiator, Initiator::Operator | Initiator::Return) {
        return;
    }
    let update = async {
        let mut records = list(store, &format!("{PREFIX}{id}/")).await?;
        if *initiator == Initiator::Return {
            // The job still returns to the nodes that it had left before this one.
            let left = records.iter().find(|(_, record)| record.node == to).map(|(_, record)| record.epoch);
            records.retain(|(_, record)| left.is_some_and(|left| record.epoch >= left));
        }
        delete(store, records).await
    };
    if !matches!(tokio::time::timeout(UPDATE_TIMEOUT, update).await, Ok(Ok(()))) {
        tracing::warn!(job = %id, "can't update the store, so `migd undrain --return` may move the job back");
    }
}

/// Deletes the records of the jobs that left node `name`.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn forget(store: &Store, name: &str) -> Result<(), StoreError> {
    let mut records = list(store, PREFIX).await?;
    records.retain(|(_, record)| record.node == name);
    delete(store, records).await
}

/// The jobs that are to return to node `name`.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn displaced(store: &Store, name: &str) -> Result<Vec<DisplacedJob>, ApiError> {
    let (mut jobs, _) = store.cluster()?.jobs().await.map_err(|error| store.report_error(error))?;
    let mut records = list(store, PREFIX).await.map_err(|error| store.report_error(error.into()))?;
    records.retain(|(_, record)| record.node == name);
    jobs.retain(|job| job.owner.node != name && !job.is_in_file());
    jobs.retain(|job| records.iter().any(|(_, record)| record.job == job.id));
    jobs.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(jobs.into_iter().map(|job| DisplacedJob { id: job.id, name: job.name }).collect())
}

/// The readable records under a prefix, with their keys.
async fn list(store: &Store, prefix: &str) -> Result<Vec<(String, Record)>, StoreError> {
    let entries = store.client().list(prefix).await?.entries.into_iter();
    Ok(entries.filter_map(|it| decode(&it.key, &it.versioned.value).ok().map(|record| (it.key, record))).collect())
}

async fn delete(store: &Store, records: Vec<(String, Record)>) -> Result<(), StoreError> {
    for some in records.chunks(TRANSACTION_MAX) {
        let deletion = some.iter().fold(Transaction::default(), |deletion, (key, _)| deletion.delete(key));
        store.client().transact(&deletion).await?;
    }
    Ok(())
}
