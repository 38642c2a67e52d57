//! Records of jobs that were lost with their nodes, kept for listings and so that other nodes can restart the jobs.

use super::{Cluster, ClusterError, assignment::Assignment};
use crate::{
    allocator::RecordedState,
    records::{
        AddressRecord, JobId, JobRecord, LOST, LostJob, RESTARTS, ReservationRecord, address_key, decode, encode,
        lost_key, restart_key,
    },
    store::{Expect, Outcome, Revision, Transaction},
};

/// The restart settings for [`Cluster::recreate_job`].
#[derive(Debug, Clone, Default)]
pub struct RestartSpec {
    /// The job's restart record: opaque data that the caller needs to restart the job if its node is lost.
    pub with: Option<Vec<u8>>,
    /// The lost or exited job that the new job replaces. The new job gets its addresses if they are still available. If
    /// both have the same ID, the epochs continue.
    pub of: Option<LostJob>,
}

impl Cluster {
    /// All jobs that were lost with their nodes.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn lost_jobs(&self) -> Result<Vec<LostJob>, ClusterError> {
        let listing = self.store.list(LOST).await?;
        Ok(listing.entries.iter().map(|e| decode(&e.key, &e.versioned.value)).collect::<Result<_, _>>()?)
    }

    /// The restart records ([`RestartSpec::with`]) of all jobs that have one.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn restarts(&self) -> Result<Vec<(JobId, Vec<u8>)>, ClusterError> {
        let entries = self.store.list(RESTARTS).await?.entries.into_iter();
        let read =
            |entry: crate::store::Entry| Some((entry.key.strip_prefix(RESTARTS)?.parse().ok()?, entry.versioned.value));
        Ok(entries.filter_map(read).collect())
    }

    /// A job's restart record.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn restart_of(&self, id: &JobId) -> Result<Option<Vec<u8>>, ClusterError> {
        Ok(self.store.get(&restart_key(id)).await?.map(|found| found.value))
    }

    /// Updates a job's restart record. Does nothing if the job has none.
    ///
    /// # Errors
    /// [`ClusterError::Directory`], [`ClusterError::Contended`].
    pub async fn update_restart(&self, id: &JobId, update: impl FnOnce(&[u8]) -> Vec<u8>) -> Result<(), ClusterError> {
        let key = restart_key(id);
        let Some(found) = self.store.get(&key).await? else { return Ok(()) };
        let put = Transaction::default().expect(&key, Expect::Revision(found.revision)).put(&key, update(&found.value));
        match self.store.transact(&put).await? {
            Outcome::Done(_) => Ok(()),
            Outcome::Conflict { .. } => Err(ClusterError::Contended),
        }
    }

    /// Deletes the record of a lost job and its restart record. Returns whether the lost job was recorded.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn forget_lost(&self, id: &JobId) -> Result<bool, ClusterError> {
        let key = lost_key(id);
        let Some(found) = self.store.get(&key).await? else { return Ok(false) };
        let forget =
            Transaction::default().expect(&key, Expect::Revision(found.revision)).delete(&key).delete(restart_key(id));
        Ok(matches!(self.store.transact(&forget).await?, Outcome::Done(_)))
    }

    /// Deletes the restart record of a job that no longer exists.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn forget_restart(&self, id: &JobId) -> Result<(), ClusterError> {
        self.store.transact(&Transaction::default().delete(restart_key(id))).await?;
        Ok(())
    }

    /// Claims the addresses of a lost job, substituting others for any that have been reassigned. As with a
    /// reservation, the quarantine is skipped, because the same service returns.
    pub(super) async fn assignments_of_lost(
        &self,
        lost: &LostJob,
    ) -> Result<(Option<ReservationRecord>, Vec<Assignment>), ClusterError> {
        if let Some(name) = &lost.job.reservation {
            match self.claims_of_reservation(name).await {
                Err(ClusterError::NoReservation(_)) => {}
                Ok((reservation, assignments)) => return Ok((reservation, self.complete(assignments).await?)),
                Err(error) => return Err(error),
            }
        }
        let quarantined = encode(&AddressRecord::Resting { last: Some(lost.job.id) });
        let mut assignments = Vec::new();
        for address in lost.job.addresses() {
            let found = self.store.get(&address_key(address)).await?;
            if found.as_ref().is_some_and(|found| found.value == quarantined) {
                assignments.push(Assignment { address, before: Expect::value(quarantined.clone()), pick: None });
                continue;
            }
            match self.pick_address(address).await {
                // The address is in another node's block, and has been reassigned or reserved.
                Ok(assignment) if assignment.pick.is_none() && found.is_some() => {}
                Ok(assignment) => assignments.push(assignment),
                Err(ClusterError::AddressUnavailable { .. }) => {}
                Err(error) => {
                    self.put_back(&assignments, None);
                    return Err(error);
                }
            }
        }
        Ok((None, self.complete(assignments).await?))
    }

    /// Marks a job's addresses as in use since `revision`, if they are in this node's blocks.
    pub(super) fn mark_in_use(&self, job: &JobRecord, revision: Revision) {
        let mut state = self.state();
        for address in job.addresses() {
            state.allocator.correct(address, Some(RecordedState::Held(revision)), self.now());
        }
    }
}
