//! Requests and responses about the cluster's prefixes, address blocks and reservations.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Response to [`crate::request::ForgetNode`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForgottenNode {
    /// The node's blocks and jobs, which were released.
    #[serde(flatten)]
    pub forgotten: cluster_addr::cluster::NodeRemoval,
    /// The node's jobs that were restarted on other nodes.
    #[serde(default)]
    pub restarted: Vec<RestartedJob>,
    /// The node's jobs that should be restarted, but can't be yet.
    #[serde(default)]
    pub waiting: Vec<WaitingJob>,
}

/// A lost job that was restarted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartedJob {
    /// Its name, which is the same as before.
    pub name: String,
    /// The node on which it was restarted.
    pub node: String,
}

/// A lost job that is waiting to be restarted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingJob {
    pub name: String,
    /// The reason why it can't be restarted yet.
    pub reason: String,
}

/// One of the cluster's prefixes, and its usage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefixView {
    /// The range.
    pub net: IpNet,
    /// Prefix length of its blocks.
    pub block_length: u8,
    /// Number of assignable addresses, saturating at `u64::MAX`.
    pub size: u64,
    /// Number of addresses assigned to jobs.
    pub held: usize,
    /// Number of addresses that are reserved and not in use.
    pub reserved: usize,
    /// Number of addresses in quarantine after their release.
    pub resting: usize,
    /// Number of blocks that are leased.
    pub leased_blocks: usize,
}

/// A reservation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationView {
    pub name: String,
    pub addresses: Vec<IpAddr>,
    /// The name of the job that uses them.
    pub job: Option<String>,
}

/// Response to [`crate::request::Addresses`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressList {
    /// The cluster's prefixes.
    pub prefixes: Vec<PrefixView>,
    /// Every address that is in use, reserved or quarantined.
    pub addresses: Vec<cluster_addr::cluster::UsedAddress>,
    pub reservations: Vec<ReservationView>,
}

/// A leased block.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockView {
    /// Its addresses.
    pub net: IpNet,
    /// The node that leases the block and assigns its addresses.
    pub node: String,
    /// Whether that node has responded recently.
    pub alive: bool,
    /// Number of addresses assigned or reserved.
    pub held: usize,
    /// Number of addresses in quarantine.
    pub resting: usize,
    /// Number of addresses that can be assigned.
    pub free: usize,
}

/// Response to [`crate::request::Blocks`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockList {
    /// The prefixes that the blocks belong to.
    pub prefixes: Vec<PrefixView>,
    /// The leased blocks.
    pub blocks: Vec<BlockView>,
}

/// Response to [`crate::request::CheckStore`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckReport {
    /// The store revision that was checked.
    pub revision: u64,
    /// Number of jobs checked.
    pub jobs: usize,
    /// Number of addresses checked.
    pub addresses: usize,
    /// Inconsistencies between the records.
    pub findings: Vec<CheckFinding>,
}

/// An inconsistency between records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckFinding {
    /// The finding in one sentence.
    pub text: String,
    /// The finding in machine-readable form.
    pub finding: cluster_addr::cluster::Finding,
    /// Whether the inconsistency was repaired.
    pub repaired: bool,
}
