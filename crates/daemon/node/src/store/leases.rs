//! The records of automatic failover.
//!
//! | key | exists | value |
//! | --- | --- | --- |
//! | `lease/ID` | During a run of a job whose manifest has `--failover auto` | [`Appointment`] |
//! | `lost-reason/ID` | While such a job is lost, after an attempt to replace it has failed | The error |

use api::ApiError;
use cluster_addr::records::{decode, encode};
use cluster_addr::store::{ClusterStore, Transaction};
use cluster_addr::{JobId, Owner, StoreError};
use lifecycle::lease::Term;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::handle::Store;
use super::keys::RESTORED;
use super::manifests::{self, LEASES, REASONS, Read, Records, lease_key, reason_key};
use crate::peer::protocol::RestoreRecord;
use crate::task::boxed;

/// Names the only node that may declare a job lost. It is void once the job has another owner or epoch, and in a store
/// that was restored since.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Appointment {
    pub owner: Owner,
    /// The time of the store's latest restore.
    pub restore: u64,
    pub witness: Option<(String, Term)>,
    /// Makes each write change the value, so that all delayed writes fail afterwards.
    pub nonce: u64,
}

/// All records on which an appointment or a declaration depends.
pub struct Basis {
    pub records: Records,
    appointment: Option<Read<Appointment>>,
    restore: Option<Read<RestoreRecord>>,
}

impl Basis {
    /// # Errors
    /// If the store is unreachable.
    #[boxed]
    pub async fn read(store: &Store, id: &JobId) -> Result<Basis, ApiError> {
        let (client, key) = (store.cluster().map(|_| store.client())?, lease_key(id));
        let explain = |error: StoreError| store.report_error(error.into());
        let restore = Read::get(&*client, RESTORED).await.map_err(explain)?;
        let appointment = Read::get(&*client, &key).await.map_err(explain)?;
        Ok(Basis { records: Records::read(store, id).await?, appointment, restore })
    }

    pub fn restore(&self) -> u64 {
        self.restore.as_ref().map_or(0, |restore| restore.value.at_ms)
    }

    /// The job's appointment, unless it is void.
    pub fn appointment(&self) -> Option<&Appointment> {
        let appointment = &self.appointment.as_ref()?.value;
        let applies = self.records.claim()?.owner == appointment.owner && appointment.restore == self.restore();
        (applies && self.records.has_failover()).then_some(appointment)
    }

    /// Replaces the appointment.
    ///
    /// # Errors
    /// [`api::ErrorKind::Conflict`] if a record has changed. After any other error the write may still be applied.
    #[boxed]
    pub async fn appoint(&self, store: &Store, appointment: &Appointment) -> Result<(), ApiError> {
        let write = self.guard(self.records.unchanged()).put(lease_key(&self.records.id), encode(appointment));
        manifests::commit(store, &write).await.map_err(|error| store.report_error(error))
    }

    /// Records the job as lost, and releases its claim.
    ///
    /// # Errors
    /// As [`Basis::appoint`].
    #[boxed]
    pub async fn declare_lost(&self, store: &Store) -> Result<(), ApiError> {
        let id = &self.records.id;
        let loss = self.guard(self.records.lose(true)).delete(lease_key(id)).delete(reason_key(id));
        self.records.release_with(store, &loss).await
    }

    fn guard(&self, transaction: Transaction) -> Transaction {
        transaction
            .expect(lease_key(&self.records.id), Read::unchanged(self.appointment.as_ref()))
            .expect(RESTORED, Read::unchanged(self.restore.as_ref()))
    }
}

/// All appointments, including void ones.
///
/// # Errors
/// If the store is unreachable.
#[boxed]
pub async fn appointments(store: &Store) -> Result<Vec<(JobId, Appointment)>, ApiError> {
    list(store, LEASES).await
}

/// Records why a lost job with automatic failover has not been replaced.
///
/// # Errors
/// As [`Basis::appoint`].
#[boxed]
pub async fn set_reason(store: &Store, id: &JobId, reason: &ApiError) -> Result<(), ApiError> {
    let records = Records::read(store, id).await?;
    if records.lost().is_none() || !records.has_failover() {
        return Ok(());
    }
    let write = records.unchanged().put(reason_key(id), encode(reason));
    manifests::commit(store, &write).await.map_err(|error| store.report_error(error))
}

/// Why jobs have not been replaced. A job may have turned up since.
#[boxed]
pub async fn reasons(store: &Store) -> Vec<(JobId, ApiError)> {
    list(store, REASONS).await.unwrap_or_default()
}

async fn list<T: DeserializeOwned>(store: &Store, prefix: &str) -> Result<Vec<(JobId, T)>, ApiError> {
    let client = store.cluster().map(|_| store.client())?;
    let entries = client.list(prefix).await.map_err(|error| store.report_error(error.into()))?.entries;
    let read = entries.iter().filter_map(|entry| {
        Some((entry.key.strip_prefix(prefix)?.parse().ok()?, decode(&entry.key, &entry.versioned.value).ok()?))
    });
    Ok(read.collect())
}
