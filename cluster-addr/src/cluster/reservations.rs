//! Reservations: addresses kept under a name, so that a restarted service gets the same ones.
//!
//! Reserved addresses pass from one job to the next without quarantine. The same service returns, like a rebooted
//! machine that keeps its address, and the next job's stack derives its sequence numbers from a new secret (RFC 6528).
//! The addresses are quarantined when the reservation is released.

use std::net::IpAddr;

use super::{Cluster, ClusterError, RACES_MAX, check_name, jobs::ATTEMPTS_MAX};
use crate::{
    allocator::Family,
    records::{AddressRecord, ReservationRecord, address_key, decode, encode, reservation_key},
    store::{Expect, Outcome, StoreError, Transaction},
};

impl Cluster {
    /// Reserves one address of each family under a name: those in `wanted`, and others from this node's blocks.
    ///
    /// # Errors
    /// [`ClusterError::ReservationTaken`], [`ClusterError::AddressUnavailable`], [`ClusterError::Exhausted`],
    /// [`ClusterError::BadName`], [`ClusterError::Directory`], [`ClusterError::Contended`].
    pub async fn reserve(&self, name: &str, wanted: &[IpAddr]) -> Result<ReservationRecord, ClusterError> {
        check_name(name)?;
        if name.parse::<IpAddr>().is_ok() {
            return Err(ClusterError::BadName(name.to_owned()));
        }
        for family in Family::BOTH {
            let mut same = wanted.iter().filter(|address| Family::of(**address) == family);
            if let (Some(_), Some(second)) = (same.next(), same.next()) {
                let why = "a job has one address of each family; reserve at most one of each".to_owned();
                return Err(ClusterError::AddressUnavailable { address: *second, why });
            }
        }
        for _ in 0..RACES_MAX {
            let families: Vec<_> = self.record().families().collect();
            let mut assignments = Vec::new();
            let claimed = async {
                for address in wanted {
                    assignments.push(self.pick_address(*address).await?);
                }
                for family in &families {
                    if !wanted.iter().any(|address| Family::of(*address) == *family) {
                        assignments.push(self.pick_any(*family).await?);
                    }
                }
                Ok(())
            };
            if let Err(error) = claimed.await {
                self.put_back(&assignments, None);
                return Err(error);
            }
            let addresses = assignments.iter().map(|assignment| assignment.address).collect();
            let record = ReservationRecord { name: name.to_owned(), addresses, generation: 0 };
            let key = reservation_key(name);
            let reserve = Transaction::default().expect(&key, Expect::Absent).put(&key, encode(&record));
            let reserved = encode(&AddressRecord::Reserved { name: name.to_owned() });
            let reserve = self.with_assignments(reserve, &assignments, &reserved);
            match self.transact_with_retry(&reserve, &key, &encode(&record)).await {
                Ok(Outcome::Done(revision)) => {
                    self.confirm(&assignments, revision);
                    return Ok(record);
                }
                Ok(Outcome::Conflict { key: lost, found }) => {
                    self.handle_conflict(&assignments, &lost, found.as_ref()).await?;
                    if lost == key {
                        return Err(ClusterError::ReservationTaken(name.to_owned()));
                    }
                }
                Err(error) => {
                    // If the reservation was created after all, the addresses' records prevent their reassignment.
                    self.put_back(&assignments, None);
                    return Err(error.into());
                }
            }
        }
        Err(ClusterError::Contended)
    }

    /// Releases a reservation. A job that uses its addresses keeps them until it exits.
    ///
    /// # Errors
    /// [`ClusterError::NoReservation`], [`ClusterError::Directory`], [`ClusterError::Contended`].
    pub async fn release_reservation(&self, name: &str) -> Result<ReservationRecord, ClusterError> {
        let key = reservation_key(name);
        // The reservation as of the last unconfirmed attempt, and the number of such attempts.
        let mut unconfirmed: Option<ReservationRecord> = None;
        let mut unconfirmed_attempts = 0;
        for _ in 0..RACES_MAX {
            let Some(found) = self.store.get(&key).await? else {
                return unconfirmed.ok_or_else(|| ClusterError::NoReservation(name.to_owned()));
            };
            let record: ReservationRecord = decode(&key, &found.value)?;
            let mut end = Transaction::default().expect(&key, Expect::Revision(found.revision)).delete(&key);
            let mut freed = Vec::new();
            for address in &record.addresses {
                let key = address_key(*address);
                let Some(stored) = self.store.get(&key).await? else { continue };
                // These records change when a job starts or stops using the reservation.
                end = end.expect(&key, Expect::Revision(stored.revision));
                if let AddressRecord::Reserved { .. } = decode(&key, &stored.value)? {
                    end = end.put(&key, encode(&AddressRecord::Resting { last: None }));
                    freed.push(*address);
                }
            }
            match self.store.transact(&end).await {
                Ok(Outcome::Done(revision)) => {
                    let mut state = self.state();
                    for address in freed {
                        state.allocator.quarantine(address, revision, self.now());
                    }
                    return Ok(record);
                }
                Ok(Outcome::Conflict { .. }) => {}
                // The next iteration reads whether the release was applied.
                Err(StoreError::Unknown(_)) if unconfirmed_attempts + 1 < ATTEMPTS_MAX => {
                    unconfirmed_attempts += 1;
                    unconfirmed = Some(record);
                }
                Err(error) => return Err(error.into()),
            }
        }
        Err(ClusterError::Contended)
    }
}
