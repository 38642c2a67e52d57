//! Creates jobs, changes their owners and releases them.
//!
//! Each of these is one transaction. The difficulty is a transaction without a response ([`StoreError::Unknown`]): it may
//! have been applied, or may still be on its way. Reading the store doesn't settle that, since the transaction can arrive
//! right after the read. Only a *fence* does: a write that falsifies one of the old transaction's conditions. The store
//! orders the two, so at most one of them succeeds.
//!
//! # An unconfirmed creation
//!
//! Suppose that the creation of a job at 10.77.0.5 times out, and its caller reports a failure. If the node forgot the
//! attempt, a late transaction would leave the record of a job that never runs, and that holds its name and address
//! permanently. So the address stays in use, and [`Cluster::maintain`] later tries to quarantine it, on the condition
//! that the job has no record. If that succeeds, the creation can no longer find the address as it expects. If the job
//! does have a record, it is released like that of a job that has exited.
//!
//! # An unconfirmed transfer
//!
//! Suppose that node B requests a job of (A, epoch 7), and then falls silent. A reads the record, still finds itself
//! there, and resumes the job. Then B's transaction arrives, and the job runs twice. Comparing only the owner's name
//! would have the same effect on a request that is delayed until the job has left A and returned.
//!
//! So a transfer names both the owner and the epoch that it replaces, and always increments the epoch. Before A resumes
//! the job, it transfers it from (A, 7) to (A, 8). If that wins, B's transaction fails whenever it arrives. If it loses,
//! the result names the new owner.
//!
//! A migrating job is paused during its transfer, so the first attempt doesn't read the record. It guesses the stored
//! bytes from a record that the caller already has. A conflict returns the real ones, and the attempt is repeated with
//! those as long as they have the expected owner and epoch.

use std::net::IpAddr;

use ipnet::IpNet;

use super::assignment::Assignment;
use super::companion::{self, Companion};
use super::lost::RestartSpec;
use super::{Cluster, ClusterError, RACES_MAX, check_name};
use crate::{
    allocator::{AddressState, Family, RecordedState},
    records::{
        AddressRecord, BlockRecord, CLUSTER_KEY, JobId, JobRecord, LostJob, Owner, ReservationRecord, address_key,
        block_key, decode, encode, encode_over, job_key, lost_key, name_key, reservation_key, restart_key,
    },
    store::{Expect, Outcome, Revision, StoreError, Transaction, Versioned},
    volumes::VolumeRecord,
};

/// How often a transaction is attempted while its outcome remains unknown.
pub(super) const ATTEMPTS_MAX: usize = 3;
/// Maximum number of unconfirmed writes tracked. Further ones may leak records, which `migd addr check` finds.
const UNCONFIRMED_MAX: usize = 1000;

/// A job to be created.
#[derive(Debug, Clone)]
pub struct NewJob {
    /// A new random ID.
    pub id: JobId,
    /// The job's name, which must not be in use.
    pub name: String,
    /// The command, for listings.
    pub command: Vec<String>,
    /// The start time in milliseconds since the Unix epoch, for listings.
    pub started_ms: u64,
    /// The addresses to assign.
    pub wanted: AddressChoice,
}

/// Selects the addresses of a new job.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum AddressChoice {
    /// Any free addresses.
    #[default]
    Any,
    /// The addresses of the named reservation. If it lacks a family, any free address of that family is added.
    Reservation(String),
    /// This address, and the rest of its reservation if it has one. Otherwise any free address of the other family.
    Address(IpAddr),
}

/// The definite outcome of a change of owner.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Transfer {
    /// The owner was changed. Contains the new owner and epoch.
    Won(Owner),
    /// Another transaction changed the owner first. Contains the current owner; `None` if the job no longer exists.
    Lost(Option<Owner>),
}

/// A job whose record may have been written, although the store didn't confirm it.
#[derive(Debug, Clone)]
pub(super) struct UnconfirmedWrite {
    record: JobRecord,
    assignments: Vec<Assignment>,
}

impl Cluster {
    /// Creates a job: assigns its addresses and makes this node its owner, at epoch 1. This takes one transaction,
    /// unless it conflicts with another node's.
    ///
    /// # Errors
    /// [`ClusterError::NameTaken`], [`ClusterError::BadName`], [`ClusterError::Exhausted`],
    /// [`ClusterError::AddressUnavailable`], [`ClusterError::NoReservation`], [`ClusterError::Directory`],
    /// [`ClusterError::Contended`].
    pub async fn create_job(&self, job: NewJob) -> Result<JobRecord, ClusterError> {
        self.recreate_job(job, RestartSpec::default()).await
    }

    /// Like [`Cluster::create_job`], for a job that is restarted if its node is lost, or that replaces a lost job.
    ///
    /// # Errors
    /// As [`Cluster::create_job`].
    pub async fn recreate_job(&self, job: NewJob, restart: RestartSpec) -> Result<JobRecord, ClusterError> {
        self.insert_job(job, restart, &companion::none).await
    }

    pub(super) async fn insert_job(
        &self,
        job: NewJob,
        restart: RestartSpec,
        companion: Companion<'_>,
    ) -> Result<JobRecord, ClusterError> {
        check_name(&job.name)?;
        for _ in 0..RACES_MAX {
            let (reservation, assignments) = match &restart.of {
                Some(lost) => self.assignments_of_lost(lost).await?,
                None => self.assignments(&job.wanted).await?,
            };
            let Some(mut record) = self.record_of(&job, reservation.as_ref(), &assignments) else {
                self.put_back(&assignments, None);
                return Err(StoreError::Storage("the cluster has no IPv4 prefix".to_owned()).into());
            };
            if let Some(former) = restart.of.as_ref().filter(|former| former.job.id == job.id) {
                record.owner.epoch = former.job.owner.epoch.saturating_add(1);
            }
            let key = job_key(&job.id);
            let encoded = encode(&record);
            let mut transaction = Transaction::default()
                // The first condition, so that a conflict shows whether an earlier attempt has created the job.
                .expect(&key, Expect::Absent)
                .expect(name_key(&job.name), Expect::Absent)
                .put(&key, encoded.clone())
                .put(name_key(&job.name), encode(&job.id));
            if let Some(with) = &restart.with {
                transaction = transaction.put(restart_key(&job.id), with.clone());
            }
            if let Some(reservation) = &reservation {
                let unchanged = Expect::value(encode(reservation));
                transaction = transaction.expect(reservation_key(&reservation.name), unchanged);
            }
            let held = encode(&AddressRecord::Held { job: job.id });
            transaction = self.with_assignments(transaction, &assignments, &held);
            let companion = companion(&record);
            let is_fenced_by_caller = record.owner.epoch > 1 && !companion.conditions.is_empty();
            match self.transact_with_retry(&transaction.and(&companion), &key, &encoded).await {
                Ok(outcome) if companion::has_failed(&companion, &outcome) => {
                    self.put_back(&assignments, None);
                    return Err(ClusterError::Contended);
                }
                Ok(Outcome::Done(revision)) => {
                    self.confirm(&assignments, revision);
                    if restart.of.is_some() {
                        self.mark_in_use(&record, revision);
                    }
                    return Ok(record);
                }
                Ok(Outcome::Conflict { key: lost, found }) => {
                    match self.handle_conflict(&assignments, &lost, found.as_ref()).await {
                        // The job that had the address has just exited, so the address is back with its reservation.
                        Err(ClusterError::AddressUnavailable { .. }) if is_reserved(&lost, found.as_ref()) => continue,
                        other => other?,
                    }
                    if lost == key {
                        return Err(StoreError::Invalid(format!("job {} already exists", job.id)).into());
                    }
                    if let (true, Some(found)) = (lost == name_key(&job.name), found) {
                        let holder: JobId = decode(&lost, &found.value)?;
                        return Err(ClusterError::NameTaken { name: job.name, job: holder.to_string() });
                    }
                }
                Err(error @ StoreError::Unknown(_)) if !is_fenced_by_caller => {
                    // The addresses stay in use until `Cluster::maintain` has determined the transaction's outcome.
                    let mut state = self.state();
                    if state.unconfirmed.len() < UNCONFIRMED_MAX {
                        state.unconfirmed.push(UnconfirmedWrite { record, assignments });
                    }
                    return Err(error.into());
                }
                Err(error) => {
                    self.put_back(&assignments, None);
                    return Err(error.into());
                }
            }
        }
        Err(ClusterError::Contended)
    }

    fn record_of(
        &self,
        job: &NewJob,
        reservation: Option<&ReservationRecord>,
        assignments: &[Assignment],
    ) -> Option<JobRecord> {
        let address = assignments.iter().find_map(|assignment| match assignment.address {
            IpAddr::V4(address) => Some(address),
            IpAddr::V6(_) => None,
        })?;
        let address6 = assignments.iter().find_map(|assignment| match assignment.address {
            IpAddr::V6(address) => Some(address),
            IpAddr::V4(_) => None,
        });
        Some(JobRecord {
            id: job.id,
            name: job.name.clone(),
            address,
            address6,
            reservation: reservation.map(|reservation| reservation.name.clone()),
            home: None,
            owner: Owner { node: self.node.name.clone(), epoch: 1 },
            command: job.command.clone(),
            started_ms: job.started_ms,
        })
    }

    /// Claims one address of each family.
    async fn assignments(
        &self,
        wanted: &AddressChoice,
    ) -> Result<(Option<ReservationRecord>, Vec<Assignment>), ClusterError> {
        let (reservation, assignments) = match wanted {
            AddressChoice::Any => (None, Vec::new()),
            AddressChoice::Reservation(name) => self.claims_of_reservation(name).await?,
            AddressChoice::Address(address) => {
                let key = address_key(*address);
                match self.store.get(&key).await? {
                    Some(found) => match decode(&key, &found.value)? {
                        AddressRecord::Reserved { name } => self.claims_of_reservation(&name).await?,
                        _ => (None, vec![self.pick_address(*address).await?]),
                    },
                    None => (None, vec![self.pick_address(*address).await?]),
                }
            }
        };
        Ok((reservation, self.complete(assignments).await?))
    }

    /// Adds an assignment for each address family that `assignments` lacks.
    pub(super) async fn complete(&self, mut assignments: Vec<Assignment>) -> Result<Vec<Assignment>, ClusterError> {
        let families: Vec<_> = self.record().families().collect();
        for family in families {
            if !assignments.iter().any(|assignment| Family::of(assignment.address) == family) {
                match self.pick_any(family).await {
                    Ok(assignment) => assignments.push(assignment),
                    Err(error) => {
                        self.put_back(&assignments, None);
                        return Err(error);
                    }
                }
            }
        }
        Ok(assignments)
    }

    /// Claims the addresses of a reservation, on the condition that no job has them.
    pub(super) async fn claims_of_reservation(
        &self,
        name: &str,
    ) -> Result<(Option<ReservationRecord>, Vec<Assignment>), ClusterError> {
        check_name(name)?;
        let key = reservation_key(name);
        let Some(found) = self.store.get(&key).await? else {
            return Err(ClusterError::NoReservation(name.to_owned()));
        };
        let reservation: ReservationRecord = decode(&key, &found.value)?;
        let reserved = encode(&AddressRecord::Reserved { name: name.to_owned() });
        let assignment =
            |address: &IpAddr| Assignment { address: *address, before: Expect::value(reserved.clone()), pick: None };
        let assignments = reservation.addresses.iter().map(assignment).collect();
        Ok((Some(reservation), assignments))
    }

    /// Claims a specific address.
    pub(super) async fn pick_address(&self, address: IpAddr) -> Result<Assignment, ClusterError> {
        let unavailable = |why: String| Err(ClusterError::AddressUnavailable { address, why });
        if self.prefix_of(address).is_none() {
            // Another node may have just added the prefix.
            self.refresh_cluster_record().await?;
        }
        for _ in 0..RACES_MAX {
            let record = self.record();
            let Some(prefix) = record.prefix_of(address) else {
                return unavailable(format!("it is outside the cluster's prefixes ({})", record.format_prefixes()));
            };
            let block = match IpNet::new(address, prefix.block_length) {
                Ok(net) => net.trunc(),
                Err(_) => return Err(StoreError::Storage("the cluster's record is corrupt".to_owned()).into()),
            };
            let taken = self.state().allocator.take(address, self.now());
            match taken {
                Ok(pick) => return Ok(Assignment::of(pick)),
                Err(AddressState::Special) => {
                    return unavailable(format!("it has a special meaning in {}; choose another", prefix.net));
                }
                Err(AddressState::Held) => {
                    return unavailable("it is in use or reserved; see `migd addr ls`".to_owned());
                }
                Err(AddressState::Resting(left)) => {
                    return unavailable(format!(
                        "it was released recently and is quarantined for another {} s, so that old packets expire",
                        left.as_secs() + 1
                    ));
                }
                Err(AddressState::Free | AddressState::Foreign) => {}
            }
            match self.read_block(block).await? {
                Some((stored, _)) if stored.node != self.node.name => {
                    // The node that leases the block finds the address taken when it tries to assign it.
                    return Ok(Assignment { address, before: Expect::Absent, pick: None });
                }
                _ => self.lease(block).await?,
            }
        }
        Err(ClusterError::Contended)
    }

    /// Adds the assignments to a transaction: their conditions, the addresses' new records, and leases of free blocks.
    pub(super) fn with_assignments(
        &self,
        mut transaction: Transaction,
        assignments: &[Assignment],
        record: &[u8],
    ) -> Transaction {
        let (identity, is_in_prefixes) = {
            let state = self.state();
            let has = |assignment: &Assignment| {
                state.record.as_ref().is_some_and(|(it, _)| it.prefix_of(assignment.address).is_some())
            };
            (state.identity.clone(), assignments.iter().all(has))
        };
        // An address that no lease covers may be assigned only while the cluster has its prefix.
        let is_uncovered = |assignment: &Assignment| match &assignment.pick {
            Some(pick) => pick.lease.is_none(),
            None => assignment.before == Expect::Absent,
        };
        if assignments.iter().any(is_uncovered) {
            // If the removal of a prefix became known after the assignment, the transaction must fail.
            let expected = if is_in_prefixes { Expect::value(identity) } else { Expect::Absent };
            transaction = transaction.expect(CLUSTER_KEY, expected);
        }
        for assignment in assignments {
            // The block comes first: if its lease was lost, the new holder may have assigned the address as well, and
            // the conflict should then report the block.
            if let Some(pick) = &assignment.pick {
                let block = block_key(pick.block);
                transaction = match pick.lease {
                    Some(lease) => transaction.expect(block, Expect::Revision(lease)),
                    None => transaction.expect(&block, Expect::Absent).put(&block, encode(&self.lease_of(pick.block))),
                };
            }
            let key = address_key(assignment.address);
            transaction = transaction.expect(&key, assignment.before.clone()).put(&key, record.to_vec());
        }
        transaction
    }

    pub(super) fn lease_of(&self, net: IpNet) -> BlockRecord {
        BlockRecord { net, node: self.node.name.clone(), incarnation: self.state().incarnation }
    }

    /// Notes that the assignments were recorded at this revision.
    pub(super) fn confirm(&self, assignments: &[Assignment], revision: Revision) {
        let mut state = self.state();
        for assignment in assignments {
            match &assignment.pick {
                Some(pick) if pick.lease.is_none() => {
                    let held = [(assignment.address, RecordedState::Held(revision))].into();
                    state.allocator.add_block(pick.block, revision, &held, self.now());
                    state.leased.insert(pick.block, self.node.name.clone());
                    state.races_lost = 0;
                }
                Some(pick) => state.allocator.confirm(pick, revision),
                // If the address is reserved and lies in one of this node's blocks, it is already marked as in use.
                None => {}
            }
        }
    }

    /// Frees the addresses of assignments that were not and will not be recorded. Skips the address with the key `except`,
    /// whose state the caller corrects.
    pub(super) fn put_back(&self, assignments: &[Assignment], except: Option<&str>) {
        let mut state = self.state();
        for pick in
            assignments.iter().filter_map(|assignment| assignment.pick.as_ref()).filter(|pick| pick.lease.is_some())
        {
            if except != Some(address_key(pick.address).as_str()) {
                state.allocator.put_back(pick);
            }
        }
    }

    /// Updates the cache after a transaction's condition on the key `lost` failed; `found` is the key's actual value.
    ///
    /// # Errors
    /// If an explicitly requested address is not available, or the store fails.
    pub(super) async fn handle_conflict(
        &self,
        assignments: &[Assignment],
        lost: &str,
        found: Option<&Versioned>,
    ) -> Result<(), ClusterError> {
        self.put_back(assignments, Some(lost));
        if lost == CLUSTER_KEY {
            return self.refresh_cluster_record().await;
        }
        for assignment in assignments {
            let of_address = address_key(assignment.address) == lost;
            match &assignment.pick {
                None if of_address => return Err(self.unavailable(assignment.address, lost, found)?),
                Some(pick) if block_key(pick.block) == lost => {
                    self.update_lease(pick.block, found).await?;
                    if pick.lease.is_none() {
                        self.handle_lease_conflict().await?;
                    }
                    return Ok(());
                }
                Some(pick) if of_address => {
                    let recorded = found.map(|found| recorded(lost, found)).transpose()?;
                    self.state().allocator.correct(assignment.address, recorded, self.now());
                    // The cached state of this block was stale.
                    if pick.lease.is_none() {
                        self.lease(pick.block).await?;
                    } else {
                        self.reconcile_block(pick.block).await?;
                    }
                    return Ok(());
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn unavailable(&self, address: IpAddr, key: &str, found: Option<&Versioned>) -> Result<ClusterError, ClusterError> {
        let why = match found.map(|found| decode(key, &found.value)).transpose()? {
            None => "its reservation has just been released".to_owned(),
            Some(AddressRecord::Held { job }) => {
                format!("job {} uses it; stop that job first (see `migd ps`)", job.short())
            }
            Some(AddressRecord::Reserved { name }) => format!("it is reserved as {name:?}; use `--address {name}`"),
            Some(AddressRecord::Resting { .. }) => {
                "it was released recently and is quarantined; try again in five minutes".to_owned()
            }
        };
        Ok(ClusterError::AddressUnavailable { address, why })
    }

    /// Retries a conditional transaction whose outcome is unknown. `key` must be the first key that it checks, and it
    /// must write `written` there: a conflict with that value shows that an earlier attempt was applied.
    pub(super) async fn transact_with_retry(
        &self,
        transaction: &Transaction,
        key: &str,
        written: &[u8],
    ) -> Result<Outcome, StoreError> {
        let mut unconfirmed = None;
        for _ in 0..ATTEMPTS_MAX {
            match (self.store.transact(transaction).await, &unconfirmed) {
                (Err(error @ StoreError::Unknown(_)), _) => unconfirmed = Some(error),
                // This attempt did nothing, but an earlier one may have.
                (Err(_), Some(_)) => {}
                (Ok(Outcome::Conflict { key: lost, found: Some(found) }), Some(_))
                    if lost == key && found.value == written =>
                {
                    return Ok(Outcome::Done(found.revision));
                }
                (other, _) => return other,
            }
        }
        Err(unconfirmed.unwrap_or_else(|| StoreError::Unreachable("no response".to_owned())))
    }

    /// Resolves job creations that the store didn't confirm, and deletes the jobs that were created. None of them runs,
    /// because their creation was reported as failed.
    ///
    /// # Errors
    /// [`ClusterError::Directory`]; the next call retries the remaining ones.
    pub(super) async fn resolve_unconfirmed(&self) -> Result<(), ClusterError> {
        loop {
            let Some(UnconfirmedWrite { record, assignments }) = self.state().unconfirmed.last().cloned() else {
                return Ok(());
            };
            let id = record.id;
            // The old transaction may still be in flight. Fence it by changing the records that it expects.
            let quarantined = encode(&AddressRecord::Resting { last: Some(record.id) });
            let mut fence = Transaction::default().expect(job_key(&record.id), Expect::Absent);
            // Reserved addresses are fenced by incrementing the reservation's generation instead.
            let is_reserved = |assignment: &&Assignment| {
                record.reservation.is_some() && matches!(assignment.before, Expect::Value(_))
            };
            let fenced: Vec<_> = assignments.iter().filter(|assignment| !is_reserved(assignment)).collect();
            for assignment in &fenced {
                let key = address_key(assignment.address);
                fence = fence.expect(&key, assignment.before.clone()).put(&key, quarantined.clone());
            }
            if let Some(name) = &record.reservation {
                let key = reservation_key(name);
                if let Some(found) = self.store.get(&key).await? {
                    let mut reservation: ReservationRecord = decode(&key, &found.value)?;
                    reservation.generation += 1;
                    fence = fence
                        .expect(&key, Expect::Revision(found.revision))
                        .put(&key, encode_over(&reservation, &found.value)?);
                }
            }
            match self.store.transact(&fence).await? {
                Outcome::Done(revision) => {
                    let mut state = self.state();
                    for assignment in &fenced {
                        if let Some(pick) = &assignment.pick {
                            state.allocator.confirm(pick, revision.saturating_sub(1));
                        }
                        state.allocator.quarantine(assignment.address, revision, self.now());
                    }
                }
                Outcome::Conflict { key, .. } if key == job_key(&record.id) => {
                    self.confirm(&assignments, 0);
                    self.release(&record).await?;
                }
                Outcome::Conflict { key, .. }
                    if record.reservation.is_some_and(|name| key == reservation_key(&name)) =>
                {
                    continue;
                }
                Outcome::Conflict { key, found } => {
                    // Another transaction changed one of the addresses, so the old transaction fails anyway.
                    let found = found.map(|found| recorded(&key, &found)).transpose()?;
                    self.put_back(&assignments, Some(&key));
                    for assignment in assignments
                        .iter()
                        .filter(|assignment| assignment.pick.is_some() && address_key(assignment.address) == key)
                    {
                        self.state().allocator.correct(assignment.address, found, self.now());
                    }
                }
            }
            self.state().unconfirmed.retain(|unconfirmed| unconfirmed.record.id != id);
        }
    }

    /// Changes a job's owner from exactly `from` to the node `to`, at the next epoch. No other operation changes an
    /// owner. Afterwards the job's addresses and sockets are on the node `home`, or on `to` if that is `None`. Given
    /// `known`, any earlier record of the job, this normally takes a single request.
    ///
    /// A transfer to the current owner is a fence: any other transfer from the same epoch then fails.
    ///
    /// # Errors
    /// After [`StoreError::Unknown`], the change may have been applied; check with [`Cluster::job`].
    pub async fn transfer(
        &self,
        id: &JobId,
        from: &Owner,
        to: &str,
        home: Option<&str>,
        known: Option<&JobRecord>,
    ) -> Result<Transfer, ClusterError> {
        self.transfer_with_volumes(id, from, to, home, known, &[]).await
    }

    /// Like [`Cluster::transfer`], but the same transaction records that `to` has the current copy of `volumes`.
    ///
    /// # Errors
    /// As [`Cluster::transfer`].
    pub async fn transfer_with_volumes(
        &self,
        id: &JobId,
        from: &Owner,
        to: &str,
        home: Option<&str>,
        known: Option<&JobRecord>,
        volumes: &[VolumeRecord],
    ) -> Result<Transfer, ClusterError> {
        let key = job_key(id);
        // The fields other than the owner and the home seldom change.
        let believed =
            known.filter(|known| known.id == *id).map(|known| JobRecord { owner: from.clone(), ..known.clone() });
        let mut next = believed.map(|record| {
            let former = encode(&record);
            (Expect::value(former.clone()), record, former)
        });
        // The volumes' stored records are guessed too. A conflict supplies one that has other or unknown fields.
        let mut stored: Vec<_> = volumes.iter().map(|volume| Some(encode(&volume.moved_to(&from.node)))).collect();
        loop {
            let (before, mut record, former) = match next.take() {
                Some(next) => next,
                None => match self.store.get(&key).await? {
                    Some(found) => (Expect::Revision(found.revision), decode(&key, &found.value)?, found.value),
                    None => return Ok(Transfer::Lost(None)),
                },
            };
            if record.owner != *from {
                return Ok(Transfer::Lost(Some(record.owner)));
            }
            record.owner = Owner { node: to.to_owned(), epoch: from.epoch + 1 };
            record.home = home.filter(|home| *home != to).map(str::to_owned);
            let mut swap =
                Transaction::default().expect(&key, before.clone()).put(&key, encode_over(&record, &former)?);
            for (volume, stored) in volumes.iter().zip(&stored) {
                let (key, mut moved) = (volume.key(), volume.moved_to(to));
                swap = match stored {
                    Some(stored) => {
                        // The volume may have been resized since the job got its record.
                        moved.grow_like(&decode(&key, stored)?);
                        swap.expect(&key, Expect::value(stored.clone())).put(&key, encode_over(&moved, stored)?)
                    }
                    None => swap.expect(&key, Expect::Absent).put(&key, encode(&moved)),
                };
            }
            match self.store.transact(&swap).await? {
                Outcome::Done(_) => return Ok(Transfer::Won(record.owner)),
                Outcome::Conflict { key: other, found } if other != key => {
                    for (_, stored) in volumes.iter().zip(&mut stored).filter(|(volume, _)| volume.key() == other) {
                        *stored = found.as_ref().map(|found| found.value.clone());
                    }
                    next = Some((before, JobRecord { owner: from.clone(), ..record }, former));
                }
                // The job was deleted. If its record only differs, the next iteration checks the owner.
                Outcome::Conflict { found: None, .. } => return Ok(Transfer::Lost(None)),
                Outcome::Conflict { found: Some(found), .. } => {
                    next = Some((Expect::Revision(found.revision), decode(&key, &found.value)?, found.value));
                }
            }
        }
    }

    /// Deletes a job's record, provided that its owner is unchanged. The name is free immediately. The addresses are
    /// quarantined, or return to their reservation. Returns `false` if the job has another owner or no longer exists.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn release(&self, record: &JobRecord) -> Result<bool, ClusterError> {
        self.release_lost(record, None).await
    }

    /// Like [`Cluster::release`], but with `since_ms` it also records that the job was lost with its node at that time.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn release_lost(&self, record: &JobRecord, since_ms: Option<u64>) -> Result<bool, ClusterError> {
        self.delete_job(record, since_ms, &companion::none).await
    }

    pub(super) async fn delete_job(
        &self,
        record: &JobRecord,
        since_ms: Option<u64>,
        companion: Companion<'_>,
    ) -> Result<bool, ClusterError> {
        let key = job_key(&record.id);
        let mut record = record.clone();
        let mut before = Expect::value(encode(&record));
        loop {
            let mut release = Transaction::default().expect(&key, before).delete(&key).delete(name_key(&record.name));
            release = match since_ms {
                Some(since_ms) => release.put(lost_key(&record.id), encode(&LostJob { job: record.clone(), since_ms })),
                None => release.delete(restart_key(&record.id)),
            };
            let mut kept = Vec::new();
            if let Some(name) = &record.reservation {
                let reservation = reservation_key(name);
                let found = self.store.get(&reservation).await?;
                let unchanged = found.as_ref().map_or(Expect::Absent, |found| Expect::Revision(found.revision));
                release = release.expect(&reservation, unchanged);
                if let Some(found) = found {
                    kept = decode::<ReservationRecord>(&reservation, &found.value)?.addresses;
                }
            }
            for address in record.addresses() {
                let after = match &record.reservation {
                    Some(name) if kept.contains(&address) => AddressRecord::Reserved { name: name.clone() },
                    _ => AddressRecord::Resting { last: Some(record.id) },
                };
                release = release.put(address_key(address), encode(&after));
            }
            let companion = companion(&record);
            match self.store.transact(&release.and(&companion)).await? {
                outcome if companion::has_failed(&companion, &outcome) => return Err(ClusterError::Contended),
                Outcome::Done(revision) => {
                    let mut state = self.state();
                    for address in record.addresses().filter(|address| !kept.contains(address)) {
                        state.allocator.quarantine(address, revision, self.now());
                    }
                    return Ok(true);
                }
                Outcome::Conflict { key: lost, found } if lost == key => {
                    let Some(found) = found else { return Ok(false) };
                    let stored: JobRecord = decode(&key, &found.value)?;
                    if stored.owner != record.owner {
                        return Ok(false);
                    }
                    before = Expect::Revision(found.revision);
                    record = stored;
                }
                // The reservation changed.
                Outcome::Conflict { .. } => before = Expect::value(encode(&record)),
            }
        }
    }

    /// Quarantines those of a deleted job's addresses that are in this node's blocks. `revision` is that of the
    /// deletion. Call this for each deletion that [`Cluster::watch_jobs`] reports.
    pub fn note_released(&self, record: &JobRecord, revision: Revision) {
        if record.reservation.is_none() {
            let mut state = self.state();
            for address in record.addresses() {
                state.allocator.quarantine(address, revision, self.now());
            }
        }
    }
}

/// Whether `found` is the record of a reserved address that no job uses.
fn is_reserved(key: &str, found: Option<&Versioned>) -> bool {
    found.is_some_and(|found| matches!(decode(key, &found.value), Ok(AddressRecord::Reserved { .. })))
}

/// Decodes an address record for the allocator.
pub(super) fn recorded(key: &str, found: &Versioned) -> Result<RecordedState, StoreError> {
    Ok(match decode(key, &found.value)? {
        AddressRecord::Held { .. } | AddressRecord::Reserved { .. } => RecordedState::Held(found.revision),
        AddressRecord::Resting { .. } => RecordedState::Resting(found.revision),
    })
}
