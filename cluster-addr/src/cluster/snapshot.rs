//! A snapshot of the store at one revision, for listings and consistency checks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::{Cluster, ClusterError};
use crate::{
    records::{
        ADDRESSES, AddressRecord, BLOCKS, BlockRecord, CLAIMED_NAMES, CLUSTER_KEY, ClusterRecord, JOBS, JobId,
        JobRecord, NODES, NodeRecord, RESERVATIONS, ReservationRecord, address_key, address_of_key, decode, encode,
        name_key,
    },
    store::{Expect, Listing, Outcome, Revision, Transaction},
};

/// The records of nodes, addresses and jobs, read at one revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    /// The revision at which the records were read.
    pub revision: Revision,
    /// The cluster.
    pub cluster: ClusterRecord,
    /// Its nodes.
    pub nodes: Vec<NodeRecord>,
    /// The leased blocks.
    pub blocks: Vec<BlockRecord>,
    /// The addresses with a record.
    pub addresses: BTreeMap<IpAddr, (AddressRecord, Revision)>,
    /// The jobs.
    pub jobs: BTreeMap<JobId, JobRecord>,
    /// The job that has each name, with the record's revision.
    pub names: BTreeMap<String, (JobId, Revision)>,
    /// The reservations.
    pub reservations: BTreeMap<String, ReservationRecord>,
}

/// An address that has a record, with its job, reservation and block.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UsedAddress {
    /// The address.
    pub address: IpAddr,
    /// `held` (in use), `reserved` or `resting` (quarantined).
    pub state: String,
    /// The job that has the address, or the last one that had it.
    pub job: Option<String>,
    /// Name of that job, if it still exists.
    pub name: Option<String>,
    /// The node where that job runs.
    pub node: Option<String>,
    /// The reservation that the address belongs to.
    pub reservation: Option<String>,
    /// Its block.
    pub block: Option<IpNet>,
    /// The node that leases the block.
    pub leased_by: Option<String>,
}

/// An inconsistency between records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
pub enum Finding {
    /// Several jobs have the same address. Never repaired automatically: all but one of the jobs must be stopped.
    Shared {
        /// The address.
        address: IpAddr,
        /// The jobs.
        jobs: Vec<String>,
    },
    /// A job's address has no record, or its record doesn't name the job.
    Unrecorded {
        /// The address.
        address: IpAddr,
        /// The job.
        job: String,
    },
    /// An address is held for a job that does not exist.
    Leaked {
        /// The address.
        address: IpAddr,
        /// The job that the record names.
        job: String,
    },
    /// An address is reserved by a reservation that doesn't exist or doesn't list it.
    LeakedReservation {
        /// The address.
        address: IpAddr,
        /// The reservation that the record names.
        reservation: String,
    },
    /// An address with a record lies in no prefix.
    OutsidePrefixes {
        /// The address.
        address: IpAddr,
    },
    /// A leased block lies in no prefix, or doesn't have its prefix's block size.
    OddBlock {
        /// The block.
        block: IpNet,
    },
    /// Two leased blocks overlap.
    Overlap {
        /// The first block.
        block: IpNet,
        /// The second block.
        other: IpNet,
    },
    /// A block is leased by a node that has no record.
    UnknownHolder {
        /// The block.
        block: IpNet,
        /// The node that the lease names.
        node: String,
    },
    /// A name is claimed by a job that does not exist or has another name.
    LeakedName {
        /// The name.
        name: String,
        /// The job that the record names.
        job: String,
    },
    /// A job's name has no record, or is recorded for another job.
    UnclaimedName {
        /// The name.
        name: String,
        /// The job.
        job: String,
    },
    /// A job is owned by a node that has no record.
    UnknownOwner {
        /// The job.
        job: String,
        /// The owner that the job's record names.
        node: String,
    },
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Shared { address, jobs } => write!(f, "several jobs have the address {address}: {}", jobs.join(", ")),
            Self::Unrecorded { address, job } => write!(f, "the record of {address} does not name its job {job}"),
            Self::Leaked { address, job } => write!(f, "{address} is assigned to job {job}, which does not exist"),
            Self::LeakedReservation { address, reservation } => {
                write!(f, "{address} is marked as reserved by {reservation}, but no such reservation lists it")
            }
            Self::OutsidePrefixes { address } => write!(f, "{address} lies in no prefix of the cluster"),
            Self::OddBlock { block } => write!(f, "{block} is not a valid block of any prefix of the cluster"),
            Self::Overlap { block, other } => write!(f, "the blocks {block} and {other} overlap"),
            Self::UnknownHolder { block, node } => write!(f, "{block} is leased by the unknown node {node}"),
            Self::LeakedName { name, job } => {
                write!(f, "the name {name} is recorded for job {job}, which does not exist or has another name")
            }
            Self::UnclaimedName { name, job } => write!(f, "the name {name} of job {job} is not recorded for that job"),
            Self::UnknownOwner { job, node } => write!(f, "job {job} belongs to the unknown node {node}"),
        }
    }
}

impl Snapshot {
    /// Decodes a listing of the whole store.
    ///
    /// # Errors
    /// [`ClusterError::NoCluster`]; [`ClusterError::Directory`] when a record can't be read.
    pub fn of(listing: &Listing) -> Result<Self, ClusterError> {
        let mut cluster = None;
        let mut snapshot = Self {
            revision: listing.revision,
            cluster: ClusterRecord { id: String::new(), prefixes: Vec::new() },
            nodes: Vec::new(),
            blocks: Vec::new(),
            addresses: BTreeMap::new(),
            jobs: BTreeMap::new(),
            names: BTreeMap::new(),
            reservations: BTreeMap::new(),
        };
        for entry in &listing.entries {
            let (key, value, revision) = (&entry.key, &entry.versioned.value, entry.versioned.revision);
            if key == CLUSTER_KEY {
                cluster = Some(decode(key, value)?);
            } else if key.starts_with(NODES) {
                snapshot.nodes.push(decode(key, value)?);
            } else if key.starts_with(BLOCKS) {
                snapshot.blocks.push(decode(key, value)?);
            } else if key.starts_with(ADDRESSES) {
                if let Some(address) = address_of_key(key) {
                    snapshot.addresses.insert(address, (decode(key, value)?, revision));
                }
            } else if key.starts_with(JOBS) {
                let job: JobRecord = decode(key, value)?;
                snapshot.jobs.insert(job.id, job);
            } else if let Some(name) = key.strip_prefix(CLAIMED_NAMES) {
                snapshot.names.insert(name.to_owned(), (decode(key, value)?, revision));
            } else if let Some(name) = key.strip_prefix(RESERVATIONS) {
                snapshot.reservations.insert(name.to_owned(), decode(key, value)?);
            }
        }
        snapshot.cluster = cluster.ok_or(ClusterError::NoCluster)?;
        Ok(snapshot)
    }

    /// The leased block that contains an address.
    #[must_use]
    pub fn block_of(&self, address: IpAddr) -> Option<&BlockRecord> {
        self.blocks.iter().find(|block| block.net.contains(&address))
    }

    /// Every address with a record.
    #[must_use]
    pub fn used(&self) -> Vec<UsedAddress> {
        let describe = |(address, (record, _)): (&IpAddr, &(AddressRecord, Revision))| {
            let (state, id, reservation) = match record {
                AddressRecord::Held { job } => ("held", Some(job), None),
                AddressRecord::Resting { last } => ("resting", last.as_ref(), None),
                AddressRecord::Reserved { name } => ("reserved", None, Some(name.clone())),
            };
            let job = id.and_then(|id| self.jobs.get(id));
            let block = self.block_of(*address);
            UsedAddress {
                address: *address,
                state: state.to_owned(),
                job: id.map(ToString::to_string),
                name: job.map(|job| job.name.clone()),
                node: job.map(|job| job.owner.node.clone()),
                reservation: reservation
                    .or_else(|| job?.reservation.clone().filter(|name| self.reservations.contains_key(name))),
                block: block.map(|block| block.net),
                leased_by: block.map(|block| block.node.clone()),
            }
        };
        self.addresses.iter().map(describe).collect()
    }

    /// Finds inconsistencies between the records.
    #[must_use]
    pub fn check(&self) -> Vec<Finding> {
        let mut findings = Vec::new();
        self.check_addresses(&mut findings);
        self.check_blocks(&mut findings);
        self.check_jobs(&mut findings);
        findings
    }

    fn check_addresses(&self, findings: &mut Vec<Finding>) {
        let mut users: BTreeMap<IpAddr, Vec<&JobRecord>> = BTreeMap::new();
        for job in self.jobs.values() {
            for address in job.addresses() {
                users.entry(address).or_default().push(job);
            }
        }
        for (address, jobs) in &users {
            if jobs.len() > 1 {
                let jobs = jobs.iter().map(|job| job.id.to_string()).collect();
                findings.push(Finding::Shared { address: *address, jobs });
            }
        }
        for (address, (record, _)) in &self.addresses {
            let address = *address;
            if self.cluster.prefix_of(address).is_none() {
                findings.push(Finding::OutsidePrefixes { address });
            }
            match record {
                AddressRecord::Held { job } if !self.jobs.contains_key(job) => {
                    findings.push(Finding::Leaked { address, job: job.to_string() });
                }
                AddressRecord::Reserved { name }
                    if self.reservations.get(name).is_none_or(|kept| !kept.addresses.contains(&address)) =>
                {
                    findings.push(Finding::LeakedReservation { address, reservation: name.clone() });
                }
                _ => {}
            }
        }
    }

    fn check_blocks(&self, findings: &mut Vec<Finding>) {
        let nodes: BTreeSet<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        for (position, block) in self.blocks.iter().enumerate() {
            let prefix = self.cluster.prefix_of(block.net.addr());
            if prefix.is_none_or(|prefix| prefix.block_length != block.net.prefix_len()) {
                findings.push(Finding::OddBlock { block: block.net });
            }
            if !nodes.contains(block.node.as_str()) {
                findings.push(Finding::UnknownHolder { block: block.net, node: block.node.clone() });
            }
            for other in &self.blocks[position + 1..] {
                if block.net.contains(&other.net) || other.net.contains(&block.net) {
                    findings.push(Finding::Overlap { block: block.net, other: other.net });
                }
            }
        }
    }

    fn check_jobs(&self, findings: &mut Vec<Finding>) {
        let nodes: BTreeSet<&str> = self.nodes.iter().map(|node| node.name.as_str()).collect();
        for job in self.jobs.values() {
            let id = job.id.to_string();
            for address in job.addresses() {
                let recorded = self.addresses.get(&address).map(|(record, _)| record);
                if recorded != Some(&AddressRecord::Held { job: job.id }) {
                    findings.push(Finding::Unrecorded { address, job: id.clone() });
                }
            }
            if self.names.get(&job.name).is_none_or(|(holder, _)| *holder != job.id) {
                findings.push(Finding::UnclaimedName { name: job.name.clone(), job: id.clone() });
            }
            if !job.is_in_file() && !nodes.contains(job.owner.node.as_str()) {
                findings.push(Finding::UnknownOwner { job: id, node: job.owner.node.clone() });
            }
        }
        for (name, (job, _)) in &self.names {
            if self.jobs.get(job).is_none_or(|job| job.name != *name) {
                findings.push(Finding::LeakedName { name: name.clone(), job: job.to_string() });
            }
        }
    }

    /// The transaction that repairs a leak; `None` for other findings. It changes only unused records, and only if they
    /// are unchanged since the snapshot.
    #[must_use]
    pub fn repair(&self, finding: &Finding) -> Option<Transaction> {
        match finding {
            Finding::Leaked { address, job } => {
                let (_, revision) = self.addresses.get(address)?;
                let key = address_key(*address);
                let quarantined = AddressRecord::Resting { last: job.parse().ok() };
                Some(Transaction::default().expect(&key, Expect::Revision(*revision)).put(&key, encode(&quarantined)))
            }
            Finding::LeakedReservation { address, .. } => {
                let (_, revision) = self.addresses.get(address)?;
                let key = address_key(*address);
                let quarantined = AddressRecord::Resting { last: None };
                Some(Transaction::default().expect(&key, Expect::Revision(*revision)).put(&key, encode(&quarantined)))
            }
            Finding::LeakedName { name, .. } => {
                let (_, revision) = self.names.get(name)?;
                let key = name_key(name);
                Some(Transaction::default().expect(&key, Expect::Revision(*revision)).delete(&key))
            }
            _ => None,
        }
    }
}

impl Cluster {
    /// Reads the whole store at one revision.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn snapshot(&self) -> Result<Snapshot, ClusterError> {
        Snapshot::of(&self.store.list("").await?)
    }

    /// Repairs a leak found in a snapshot. Returns `false` if the finding is not a leak, or the records have changed
    /// since.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn repair(&self, snapshot: &Snapshot, finding: &Finding) -> Result<bool, ClusterError> {
        let Some(repair) = snapshot.repair(finding) else { return Ok(false) };
        Ok(matches!(self.store.transact(&repair).await?, Outcome::Done(_)))
    }
}
