//! The operations on a cluster. Each change is one transaction in the store.
//!
//! These invariants hold despite failures and concurrent callers:
//! - An address belongs to at most one job. The transaction that assigns it has two conditions, either of which would
//!   suffice between correct nodes: this incarnation of the node's daemon leases the block, and the address has no
//!   record or its quarantine has expired ([`crate::allocator`]).
//! - A job has one owner per epoch, and epochs only grow ([`Cluster::transfer`] is the only change of owner).
//!
//! | modules | contents |
//! | --- | --- |
//! | `jobs`, `amend`, `lost`, `restore`, `companion` | creating, changing, transferring, releasing and recovering jobs |
//! | `blocks`, `assignment`, `reservations`, `prefix_removal` | prefixes, block leases and addresses |
//! | `drain`, `membership`, `entry` | nodes, their keys, and the entry link |
//! | `volumes` | volume records |
//! | `snapshot` | consistency checks of the whole store |

mod amend;
mod assignment;
mod blocks;
mod companion;
mod drain;
mod entry;
mod jobs;
mod lost;
mod membership;
mod prefix_removal;
mod reservations;
mod restore;
mod snapshot;
mod volumes;

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use ipnet::IpNet;

use crate::{
    allocator::Allocator,
    records::{
        BLOCKS, BlockRecord, CLUSTER_KEY, ClusterRecord, JOBS, JobId, JobRecord, NODES, NodeRecord, Prefix, block_key,
        decode, encode, job_key,
    },
    store::{ClusterStore, Expect, Outcome, Revision, StoreError, Transaction, Versioned, Watch},
};

pub use blocks::NodeRemoval;
pub use companion::{Companion, JobChange};
pub use jobs::{AddressChoice, NewJob, Transfer};
pub use lost::RestartSpec;
pub use membership::NameBinding;
pub use restore::RestoreOutcome;
pub use snapshot::{Finding, Snapshot, UsedAddress};

/// How often an operation is attempted before it fails with [`ClusterError::Contended`].
const RACES_MAX: usize = 64;

/// Longest job or node name in bytes: a host name label (RFC 1123 section 2.1).
pub const NAME_MAX: usize = 63;

/// A monotonic clock: returns the time since any fixed moment.
pub type Clock = Arc<dyn Fn() -> Duration + Send + Sync>;

/// A node's view of its cluster.
pub struct Cluster {
    store: Arc<dyn ClusterStore>,
    node: NodeRecord,
    clock: Clock,
    state: Mutex<State>,
}

/// A node's cache of the store. A transaction that relies on a cached value has that value as a condition.
#[derive(Default)]
struct State {
    record: Option<(ClusterRecord, Revision)>,
    /// The encoded cluster record. A transaction that leases a free block has it as a condition, because nothing else
    /// in that transaction would show that the store still belongs to this cluster.
    identity: Vec<u8>,
    /// Identifies this run of the daemon; see [`BlockRecord::incarnation`].
    incarnation: Revision,
    allocator: Allocator,
    /// All leased blocks, each with the node that leases it.
    leased: BTreeMap<IpNet, String>,
    /// How many consecutive attempts to lease a free block have lost to another node.
    races_lost: u32,
    /// Job creations that the store may or may not have applied.
    unconfirmed: Vec<jobs::UnconfirmedWrite>,
    /// Index of the block that was last reconciled with the store.
    reconciled: usize,
}

/// The reason why a cluster operation failed. Nothing was changed, except possibly after [`StoreError::Unknown`].
#[derive(Debug, thiserror::Error)]
pub enum ClusterError {
    /// The cluster store failed.
    #[error(transparent)]
    Directory(#[from] StoreError),
    /// The store contains no cluster yet.
    #[error("the cluster store contains no cluster yet; start the first daemon with --create")]
    NoCluster,
    /// The store already contains a cluster with other prefixes, which are given.
    #[error(
        "the cluster store already contains a cluster with the prefixes {0}; start without --prefix or with the same \
         prefixes, and add more with `migd addr add`"
    )]
    OtherCluster(String),
    /// No address is left.
    #[error(
        "every address of {prefixes} is in use, quarantined or in a block of another node; stop jobs and wait five \
         minutes for their addresses, add addresses with `migd addr add PREFIX`, or release the blocks of a node that \
         is permanently down with `migd addr release --holder NODE` (`migd addr blocks` lists the holders)"
    )]
    Exhausted {
        /// The prefixes of the family that ran out.
        prefixes: String,
    },
    /// Another job has the name.
    #[error("the name {name:?} belongs to job {job}; choose another with --name, or stop that job")]
    NameTaken {
        /// The name.
        name: String,
        /// The job that has the name.
        job: String,
    },
    /// The name of a job, node or reservation is invalid.
    #[error(
        "{0:?} is not a valid name: use 1 to 63 of a-z, A-Z, 0-9, '-', '_' and '.', beginning with a letter or digit"
    )]
    BadName(String),
    /// A prefix that can't be used.
    #[error("{net} can't be a prefix of the cluster: {why}")]
    BadPrefix {
        /// The prefix.
        net: IpNet,
        /// The reason.
        why: String,
    },
    /// The address can't be assigned.
    #[error("the address {address} is not available: {why}")]
    AddressUnavailable {
        /// The address.
        address: std::net::IpAddr,
        /// The reason and a remedy.
        why: String,
    },
    /// There is no such reservation.
    #[error("there is no reservation {0:?}; create it with `migd addr reserve {0}`, or list them with `migd addr ls`")]
    NoReservation(String),
    /// A reservation with this name already exists.
    #[error("the reservation {0:?} already exists; release it first with `migd addr release {0}`")]
    ReservationTaken(String),
    /// There is no such block or node.
    #[error("{0}")]
    NotFound(String),
    /// The node can't be removed, because it still owns jobs.
    #[error(
        "node {node} still owns {count} jobs ({jobs}); if it is permanently down or was reinstalled, add --gone to \
         delete their records. If the jobs are in fact still running, their addresses could then be assigned twice"
    )]
    NodeHasJobs {
        /// The node.
        node: String,
        /// Number of jobs.
        count: usize,
        /// The names of the first few jobs.
        jobs: String,
    },
    /// The operation conflicted with concurrent changes too many times.
    #[error("the operation conflicted with {RACES_MAX} concurrent changes to the cluster store; try again")]
    Contended,
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster").field("node", &self.node.name).finish_non_exhaustive()
    }
}

impl Cluster {
    /// Creates a cluster, or opens the existing one if each of `prefixes` is part of it or was removed from it.
    ///
    /// # Errors
    /// [`ClusterError::OtherCluster`], [`ClusterError::BadPrefix`], [`ClusterError::Directory`].
    pub async fn create(
        store: Arc<dyn ClusterStore>,
        id: String,
        prefixes: &[IpNet],
        node: NodeRecord,
    ) -> Result<Self, ClusterError> {
        let mut record = ClusterRecord { id, prefixes: Vec::new() };
        let new = store.get(CLUSTER_KEY).await?.is_none();
        for net in prefixes {
            blocks::widen(&mut record, *net)?;
            if new {
                blocks::check_no_node_inside(*net, std::slice::from_ref(&node))?;
            }
        }
        if let (None, Some(net)) = (record.of_family(crate::allocator::Family::V4).next(), prefixes.first()) {
            let why = "a cluster needs an IPv4 prefix as well".to_owned();
            return Err(ClusterError::BadPrefix { net: *net, why });
        }
        let create = Transaction::default().expect(CLUSTER_KEY, Expect::Absent).put(CLUSTER_KEY, encode(&record));
        if let Outcome::Conflict { found: Some(found), .. } = store.transact(&create).await? {
            let stored: ClusterRecord = decode(CLUSTER_KEY, &found.value)?;
            let mut nets = prefix_removal::removed(&*store).await?;
            nets.extend(stored.prefixes.iter().map(|prefix| prefix.net));
            let known = |net: &IpNet| nets.iter().any(|known| known.contains(net));
            if !prefixes.iter().all(known) {
                return Err(ClusterError::OtherCluster(stored.format_prefixes()));
            }
        }
        Self::open(store, node).await
    }

    /// Joins the cluster in a store: registers this node and loads the blocks that it leases.
    ///
    /// # Errors
    /// [`ClusterError::NoCluster`], [`ClusterError::BadName`], [`ClusterError::Directory`].
    pub async fn open(store: Arc<dyn ClusterStore>, node: NodeRecord) -> Result<Self, ClusterError> {
        let started = Instant::now();
        Self::open_with_clock(store, node, Arc::new(move || started.elapsed())).await
    }

    /// Like [`Cluster::open`], with a custom clock for simulations.
    ///
    /// # Errors
    /// As [`Cluster::open`].
    pub async fn open_with_clock(
        store: Arc<dyn ClusterStore>,
        node: NodeRecord,
        clock: Clock,
    ) -> Result<Self, ClusterError> {
        check_name(&node.name)?;
        let cluster = Self { store, node, clock, state: Mutex::default() };
        cluster.reopen().await?;
        Ok(cluster)
    }

    /// Registers this node again and reloads its blocks, as after a restart. Required after the store has migrated to
    /// another backend, because revisions differ between backends.
    ///
    /// # Errors
    /// As [`Cluster::open`].
    pub async fn reopen(&self) -> Result<(), ClusterError> {
        let Some(found) = self.store.get(CLUSTER_KEY).await? else { return Err(ClusterError::NoCluster) };
        let record: ClusterRecord = decode(CLUSTER_KEY, &found.value)?;
        self.check_same_cluster(&record)?;
        let incarnation = self.register().await?;
        let mut allocator = Allocator::default();
        allocator.set_special(record.special());
        {
            let mut state = self.state();
            let unconfirmed = std::mem::take(&mut state.unconfirmed);
            *state = State {
                record: Some((record, found.revision)),
                identity: found.value,
                incarnation,
                allocator,
                leased: BTreeMap::new(),
                races_lost: 0,
                unconfirmed,
                reconciled: 0,
            };
        }
        self.renew_blocks().await
    }

    /// Fails if the store now contains a different cluster, for example because its server was reinstalled.
    fn check_same_cluster(&self, stored: &ClusterRecord) -> Result<(), ClusterError> {
        match &self.state().record {
            Some((own, _)) if own.id != stored.id => {
                let reason = format!("it now belongs to another cluster ({} instead of {})", stored.id, own.id);
                Err(StoreError::Unreachable(reason).into())
            }
            _ => Ok(()),
        }
    }

    /// The cluster's record as last seen.
    #[must_use]
    pub fn record(&self) -> ClusterRecord {
        let empty = || ClusterRecord { id: String::new(), prefixes: Vec::new() };
        self.state().record.as_ref().map_or_else(empty, |(record, _)| record.clone())
    }

    /// The prefix that an address lies in.
    #[must_use]
    pub fn prefix_of(&self, address: std::net::IpAddr) -> Option<Prefix> {
        self.state().record.as_ref()?.0.prefix_of(address).copied()
    }

    /// Reads a job's record.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn job(&self, id: &JobId) -> Result<Option<JobRecord>, ClusterError> {
        Ok(self.read_job(&job_key(id)).await?.map(|(record, _)| record))
    }

    /// All jobs, and the revision from which [`Cluster::watch_jobs`] continues.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn jobs(&self) -> Result<(Vec<JobRecord>, Revision), ClusterError> {
        let listing = self.store.list(JOBS).await?;
        let records = listing.entries.iter().map(|e| decode(&e.key, &e.versioned.value)).collect::<Result<_, _>>()?;
        Ok((records, listing.revision))
    }

    /// Changes of job records after a revision; values decode as [`JobRecord`].
    ///
    /// # Errors
    /// [`StoreError::Compacted`]: list again.
    pub async fn watch_jobs(&self, after: Revision) -> Result<Watch, ClusterError> {
        Ok(self.store.watch(JOBS, after).await?)
    }

    /// All nodes that ever joined.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn nodes(&self) -> Result<Vec<NodeRecord>, ClusterError> {
        let listing = self.store.list(NODES).await?;
        Ok(listing.entries.iter().map(|e| decode(&e.key, &e.versioned.value)).collect::<Result<_, _>>()?)
    }

    async fn read_job(&self, key: &str) -> Result<Option<(JobRecord, Revision)>, ClusterError> {
        let Some(found) = self.store.get(key).await? else { return Ok(None) };
        Ok(Some((decode(key, &found.value)?, found.revision)))
    }

    async fn read_blocks(&self) -> Result<Vec<(BlockRecord, Revision)>, ClusterError> {
        let listing = self.store.list(BLOCKS).await?;
        let read =
            |entry: crate::store::Entry| Ok((decode(&entry.key, &entry.versioned.value)?, entry.versioned.revision));
        listing.entries.into_iter().map(read).collect()
    }

    async fn read_block(&self, net: IpNet) -> Result<Option<(BlockRecord, Revision)>, ClusterError> {
        let key = block_key(net);
        let found = self.store.get(&key).await?;
        let read = |Versioned { value, revision }: Versioned| Ok((decode(&key, &value)?, revision));
        found.map(read).transpose()
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // Every operation leaves the state valid, and transactions verify it anyway, so a poisoned lock is still
        // usable.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn now(&self) -> Duration {
        (self.clock)()
    }
}

/// Checks that a job, a node or a reservation can have this name.
///
/// # Errors
/// [`ClusterError::BadName`].
pub fn check_name(name: &str) -> Result<(), ClusterError> {
    let good = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'-' | b'_' | b'.');
    let starts = name.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric());
    if starts && name.len() <= NAME_MAX && name.bytes().all(good) {
        Ok(())
    } else {
        Err(ClusterError::BadName(name.to_owned()))
    }
}

#[cfg(test)]
mod tests;
