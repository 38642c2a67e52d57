//! Recreates the records of running jobs that are missing from the store, because it was restored from an older backup
//! or their node was wrongly declared lost.

use std::net::IpAddr;

use super::companion::{self, Companion};
use super::{Cluster, ClusterError, RACES_MAX};
use crate::{
    records::{AddressRecord, JobId, JobRecord, Owner, address_key, decode, encode, encode_over, job_key, name_key},
    store::{Expect, Outcome, Transaction, Versioned},
};

/// The result of [`Cluster::restore_job`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreOutcome {
    /// The job now has this record.
    Recorded(JobRecord),
    /// The store already records this owner, at the same or a later epoch.
    Known(Owner),
    /// One of the job's addresses has been assigned to another job.
    Taken {
        /// The address.
        address: IpAddr,
        /// The other job.
        job: JobId,
    },
}

impl Cluster {
    /// Records a running job with the owner given in `job`, if the store has no record of it or only an earlier owner.
    /// If another job has taken its name, the job is renamed to its short ID.
    ///
    /// The caller must ensure that the job runs on that node and isn't being migrated.
    ///
    /// # Errors
    /// [`ClusterError::Directory`], [`ClusterError::Contended`].
    pub async fn restore_job(&self, job: &JobRecord) -> Result<RestoreOutcome, ClusterError> {
        self.reinsert_job(job, &companion::none).await
    }

    pub(super) async fn reinsert_job(
        &self,
        job: &JobRecord,
        companion: Companion<'_>,
    ) -> Result<RestoreOutcome, ClusterError> {
        let key = job_key(&job.id);
        for _ in 0..RACES_MAX {
            let stored = self.store.get(&key).await?;
            let mut record = match &stored {
                Some(found) => {
                    let known: JobRecord = decode(&key, &found.value)?;
                    if known.owner.epoch >= job.owner.epoch {
                        return Ok(RestoreOutcome::Known(known.owner));
                    }
                    JobRecord { owner: job.owner.clone(), home: job.home.clone(), ..known }
                }
                None => job.clone(),
            };
            let mut transaction = Transaction::default().expect(&key, unchanged(stored.as_ref()));
            let mut name = name_key(&record.name);
            let mut claimed = self.store.get(&name).await?;
            if let Some(found) = &claimed
                && decode::<JobId>(&name, &found.value)? != job.id
            {
                record.name = job.id.short().to_owned();
                name = name_key(&record.name);
                claimed = self.store.get(&name).await?;
            }
            transaction = transaction.expect(&name, unchanged(claimed.as_ref())).put(&name, encode(&job.id));
            for address in job.addresses() {
                let key = address_key(address);
                let found = self.store.get(&key).await?;
                match found.as_ref().map(|found| decode(&key, &found.value)).transpose()? {
                    Some(AddressRecord::Held { job: other }) if other != job.id => {
                        return Ok(RestoreOutcome::Taken { address, job: other });
                    }
                    Some(AddressRecord::Reserved { name }) => record.reservation = Some(name),
                    Some(AddressRecord::Held { .. } | AddressRecord::Resting { .. }) | None => {}
                }
                let held = encode(&AddressRecord::Held { job: job.id });
                transaction = transaction.expect(&key, unchanged(found.as_ref())).put(&key, held);
            }
            let encoded = match &stored {
                Some(found) => encode_over(&record, &found.value)?,
                None => encode(&record),
            };
            let companion = companion(&record);
            match self.store.transact(&transaction.put(&key, encoded).and(&companion)).await? {
                Outcome::Done(revision) => {
                    self.mark_in_use(&record, revision);
                    return Ok(RestoreOutcome::Recorded(record));
                }
                outcome if companion::has_failed(&companion, &outcome) => break,
                Outcome::Conflict { .. } => {}
            }
        }
        Err(ClusterError::Contended)
    }

    /// Whether a job without a record was released, rather than lost by the store. It was released if one of its
    /// addresses is quarantined after its use, or is back with a reservation.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn has_ended(&self, job: &JobRecord) -> Result<bool, ClusterError> {
        for address in job.addresses() {
            let key = address_key(address);
            let Some(found) = self.store.get(&key).await? else { continue };
            match decode(&key, &found.value)? {
                AddressRecord::Resting { last } if last.as_ref() == Some(&job.id) => return Ok(true),
                AddressRecord::Reserved { .. } => return Ok(true),
                AddressRecord::Resting { .. } | AddressRecord::Held { .. } => {}
            }
        }
        Ok(false)
    }
}

fn unchanged(found: Option<&Versioned>) -> Expect {
    found.map_or(Expect::Absent, |found| Expect::Revision(found.revision))
}
