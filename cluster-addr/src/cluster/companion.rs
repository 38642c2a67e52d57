//! Changes a job's record together with records that the caller keeps about the job.

use super::{Cluster, ClusterError, NewJob, RestartSpec, RestoreOutcome};
use crate::records::JobRecord;
use crate::store::{Outcome, Transaction};

/// Builds the caller's conditions and writes from the job's record. It is called again for each attempt.
pub type Companion<'a> = &'a (dyn Fn(&JobRecord) -> Transaction + Sync);

/// The argument of [`Cluster::change_job`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum JobChange {
    /// As [`Cluster::recreate_job`].
    Create(NewJob, RestartSpec),
    /// As [`Cluster::restore_job`].
    Restore(JobRecord),
    /// As [`Cluster::release_lost`].
    Release(JobRecord, Option<u64>),
}

impl Cluster {
    /// Makes a change and its companion in one transaction. Returns the record that was written or deleted.
    ///
    /// If the creation of a job that had a record before ends in [`crate::StoreError::Unknown`], the caller fences it
    /// by changing a key that the companion expects.
    ///
    /// # Errors
    /// [`ClusterError::Contended`] if a condition of the companion fails, or the job has another owner by now.
    /// [`ClusterError::AddressUnavailable`] if another job has an address of a restored one. Otherwise as the change.
    pub async fn change_job(&self, change: JobChange, companion: Companion<'_>) -> Result<JobRecord, ClusterError> {
        match change {
            JobChange::Create(job, restart) => self.insert_job(job, restart, companion).await,
            JobChange::Restore(job) => match self.reinsert_job(&job, companion).await? {
                RestoreOutcome::Recorded(record) => Ok(record),
                RestoreOutcome::Known(_) => Err(ClusterError::Contended),
                RestoreOutcome::Taken { address, job } => {
                    Err(ClusterError::AddressUnavailable { address, why: format!("job {} has it", job.short()) })
                }
            },
            JobChange::Release(job, since_ms) => {
                self.delete_job(&job, since_ms, companion).await?.then_some(job).ok_or(ClusterError::Contended)
            }
        }
    }
}

/// The companion that adds nothing.
pub(super) fn none(_: &JobRecord) -> Transaction {
    Transaction::default()
}

/// Whether a condition of the companion has made the transaction fail.
pub(super) fn has_failed(companion: &Transaction, outcome: &Outcome) -> bool {
    let Outcome::Conflict { key: lost, found } = outcome else { return false };
    companion.conditions.iter().any(|(key, expect)| key == lost && !expect.holds(found.as_ref()))
}
