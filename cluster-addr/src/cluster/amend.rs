//! Changes to the record of a job that keep its owner. Only the owner makes them.

use super::{Cluster, ClusterError, RACES_MAX, check_name};
use crate::{
    records::{
        JobId, JobRecord, ReservationRecord, decode, encode, encode_over, job_key, reservation_key, restart_key,
    },
    store::{Expect, Outcome, Transaction},
};

impl Cluster {
    /// Replaces a job's command and its restart record ([`super::RestartSpec::with`]), which `None` deletes. Does
    /// nothing unless this node owns the job.
    ///
    /// # Errors
    /// [`ClusterError::Directory`], [`ClusterError::Contended`].
    pub async fn redefine_job(&self, id: &JobId, command: &[String], with: Option<&[u8]>) -> Result<(), ClusterError> {
        for _ in 0..RACES_MAX {
            let Some((_, transaction)) = self.amend(id, |record| record.command = command.to_vec()).await? else {
                return Ok(());
            };
            let transaction = match with {
                Some(with) => transaction.put(restart_key(id), with.to_vec()),
                None => transaction.delete(restart_key(id)),
            };
            if let Outcome::Done(_) = self.store.transact(&transaction).await? {
                return Ok(());
            }
        }
        Err(ClusterError::Contended)
    }

    /// Creates the reservation `name` for the addresses of a job, so that they outlast its record. A job that uses a
    /// reservation keeps that one. Returns the job's record; `None` unless this node owns the job.
    ///
    /// This is not part of [`Cluster::release`], because watchers must know of the reservation before they see the
    /// record's deletion; see [`Cluster::note_released`].
    ///
    /// # Errors
    /// [`ClusterError::BadName`], [`ClusterError::ReservationTaken`], [`ClusterError::Directory`],
    /// [`ClusterError::Contended`].
    pub async fn reserve_for_job(&self, id: &JobId, name: &str) -> Result<Option<JobRecord>, ClusterError> {
        check_name(name)?;
        let key = reservation_key(name);
        for _ in 0..RACES_MAX {
            let mut former = None;
            let amended = self.amend(id, |record| former = record.reservation.replace(name.to_owned())).await?;
            let Some((record, transaction)) = amended else { return Ok(None) };
            if let Some(former) = former
                && self.store.get(&reservation_key(&former)).await?.is_some()
            {
                return Ok(Some(JobRecord { reservation: Some(former), ..record }));
            }
            let addresses = record.addresses().collect();
            let reservation = ReservationRecord { name: name.to_owned(), addresses, generation: 0 };
            let transaction = transaction.expect(&key, Expect::Absent).put(&key, encode(&reservation));
            match self.store.transact(&transaction).await? {
                Outcome::Done(_) => return Ok(Some(record)),
                Outcome::Conflict { key: lost, .. } if lost == key => {
                    return Err(ClusterError::ReservationTaken(name.to_owned()));
                }
                Outcome::Conflict { .. } => {}
            }
        }
        Err(ClusterError::Contended)
    }

    /// The changed record of a job of this node, and a transaction that writes it if the stored one is unchanged.
    async fn amend(
        &self,
        id: &JobId,
        change: impl FnOnce(&mut JobRecord),
    ) -> Result<Option<(JobRecord, Transaction)>, ClusterError> {
        let key = job_key(id);
        let Some(found) = self.store.get(&key).await? else { return Ok(None) };
        let mut record: JobRecord = decode(&key, &found.value)?;
        if record.owner.node != self.node.name {
            return Ok(None);
        }
        change(&mut record);
        let unchanged = Transaction::default().expect(&key, Expect::Revision(found.revision));
        let transaction = unchanged.put(&key, encode_over(&record, &found.value)?);
        Ok(Some((record, transaction)))
    }
}
