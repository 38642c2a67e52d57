//! Records of jobs that run although the directory doesn't know them: it was put back from an older copy, or somebody took
//! their node for gone.

use std::net::IpAddr;

use super::{Cluster, ClusterError, RACES_MAX};
use crate::{
    records::{AddressRecord, JobId, JobRecord, Owner, address_key, decode, encode, encode_over, job_key, name_key},
    store::{Expect, Outcome, Transaction, Versioned},
};

/// What became of a job that [`Cluster::restore_job`] was to record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RestoreOutcome {
    /// It has this record now.
    Recorded(JobRecord),
    /// The directory names this owner, at the same epoch or a later one.
    Known(Owner),
    /// Another job has one of its addresses by now.
    Taken {
        /// The address.
        address: IpAddr,
        /// The other job.
        job: JobId,
    },
}

impl Cluster {
    /// Records a job that runs on the node that `job` names as its owner, if the directory doesn't know it or only an
    /// earlier owner. If its name is another job's by now, it is called by its short id.
    ///
    /// The caller vouches that the job runs there and is not on its way to another node.
    ///
    /// # Errors
    /// [`ClusterError::Directory`], [`ClusterError::Contended`].
    pub async fn restore_job(&self, job: &JobRecord) -> Result<RestoreOutcome, ClusterError> {
        let key = job_key(&job.id);
        for _ in 0..RACES_MAX {
            let there = self.directory.get(&key).await?;
            let mut record = match &there {
                Some(found) => {
                    let known: JobRecord = decode(&key, &found.value)?;
                    if known.owner.epoch >= job.owner.epoch {
                        return Ok(RestoreOutcome::Known(known.owner));
                    }
                    JobRecord { owner: job.owner.clone(), home: job.home.clone(), ..known }
                }
                None => job.clone(),
            };
            let mut transaction = Transaction::default().expect(&key, unchanged(there.as_ref()));
            let mut name = name_key(&record.name);
            let mut claimed = self.directory.get(&name).await?;
            if let Some(found) = &claimed
                && decode::<JobId>(&name, &found.value)? != job.id
            {
                record.name = job.id.short().to_owned();
                name = name_key(&record.name);
                claimed = self.directory.get(&name).await?;
            }
            transaction = transaction.expect(&name, unchanged(claimed.as_ref())).put(&name, encode(&job.id));
            for address in job.addresses() {
                let key = address_key(address);
                let found = self.directory.get(&key).await?;
                match found.as_ref().map(|found| decode(&key, &found.value)).transpose()? {
                    Some(AddressRecord::Held { job: other }) if other != job.id => {
                        return Ok(RestoreOutcome::Taken { address, job: other });
                    }
                    Some(AddressRecord::Reserved { name }) => record.reservation = Some(name),
                    Some(AddressRecord::Held { .. } | AddressRecord::Resting { .. }) | None => {}
                }
                let held = encode(&AddressRecord::Held { job: job.id.clone() });
                transaction = transaction.expect(&key, unchanged(found.as_ref())).put(&key, held);
            }
            let encoded = match &there {
                Some(found) => encode_over(&record, &found.value)?,
                None => encode(&record),
            };
            transaction = transaction.put(&key, encoded);
            if let Outcome::Done(revision) = self.directory.transact(&transaction).await? {
                self.suspend_writes(&record, revision);
                return Ok(RestoreOutcome::Recorded(record));
            }
        }
        Err(ClusterError::Contended)
    }

    /// Whether a job without a record has ended: one of its addresses rests after it, or is back with its reservation. Otherwise the
    /// directory has lost the record.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn has_ended(&self, job: &JobRecord) -> Result<bool, ClusterError> {
        for address in job.addresses() {
            let key = address_key(address);
            let Some(found) = self.directory.get(&key).await? else { continue };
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
