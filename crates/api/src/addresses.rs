//! Requests and responses about the cluster's prefixes, address blocks and reservations.

use std::net::IpAddr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Requests about the cluster's addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AddressRequest {
    /// `Reply<AddressList>`.
    List,
    /// `Reply<BlockList>`.
    Blocks,
    /// `Reply<ReservationView>`.
    Reserve {
        /// Name of the reservation.
        name: String,
        /// The addresses wanted, at most one of each family; others are picked.
        addresses: Vec<IpAddr>,
    },
    /// `Reply<ReservationView>`: the reservation that was released.
    ReleaseReservation {
        /// Its name.
        name: String,
    },
    /// `Reply<BlockView>`: the block before its release.
    ReleaseBlock {
        /// The block.
        block: IpNet,
    },
    /// `Reply<ForgottenNode>`.
    ForgetNode {
        /// Its name.
        node: String,
        /// The operator's word that nothing of the node still runs.
        gone: bool,
    },
    /// `Reply<Vec<PrefixView>>`: all prefixes of the cluster afterwards.
    AddPrefix {
        /// The prefix.
        net: IpNet,
    },
    /// `Reply<CheckReport>`.
    Check {
        /// Whether to remove leaks.
        repair: bool,
    },
}

/// Answer to [`AddressRequest::ForgetNode`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForgottenNode {
    /// What the node had.
    #[serde(flatten)]
    pub forgotten: cluster_addr::cluster::Forgotten,
    /// Those of its jobs that run again elsewhere.
    #[serde(default)]
    pub restarted: Vec<RestartedJob>,
    /// Those that should, and can't yet.
    #[serde(default)]
    pub waiting: Vec<WaitingJob>,
}

/// A lost job that runs again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartedJob {
    /// Its name, which is the same as before.
    pub name: String,
    /// Its node now.
    pub node: String,
}

/// A lost job that is to run again.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingJob {
    /// Its name.
    pub name: String,
    /// Why it doesn't run yet.
    pub reason: String,
}

/// A range of addresses of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefixView {
    /// The range.
    pub net: IpNet,
    /// Length of its blocks.
    pub block_length: u8,
    /// Number of addresses that jobs can have; `u64::MAX` if there are more.
    pub size: u64,
    /// Number of addresses that jobs have.
    pub held: usize,
    /// Number of addresses that are reserved and not in use.
    pub reserved: usize,
    /// Number of addresses that rest after their use.
    pub resting: usize,
    /// Number of blocks that are leased.
    pub leased_blocks: usize,
}

/// A reservation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationView {
    /// Its name.
    pub name: String,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// The name of the job that uses them.
    pub job: Option<String>,
}

/// Answer to [`AddressRequest::List`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressList {
    /// Where addresses come from.
    pub prefixes: Vec<PrefixView>,
    /// Every address that is not simply free.
    pub addresses: Vec<cluster_addr::cluster::UsedAddress>,
    /// The reservations.
    pub reservations: Vec<ReservationView>,
}

/// A leased block.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockView {
    /// Its addresses.
    pub net: IpNet,
    /// The node that may give them out.
    pub node: String,
    /// Whether that node answered lately.
    pub alive: bool,
    /// Number of addresses that jobs have or that are reserved.
    pub held: usize,
    /// Number of addresses that rest.
    pub resting: usize,
    /// Number of addresses that can be assigned.
    pub free: usize,
}

/// Answer to [`AddressRequest::Blocks`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockList {
    /// The prefixes that the blocks belong to.
    pub prefixes: Vec<PrefixView>,
    /// The leased blocks.
    pub blocks: Vec<BlockView>,
}

/// Answer to [`AddressRequest::Check`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckReport {
    /// The revision of the directory that was checked.
    pub revision: u64,
    /// Number of jobs checked.
    pub jobs: usize,
    /// Number of addresses checked.
    pub addresses: usize,
    /// Contradictions between the records.
    pub findings: Vec<CheckFinding>,
}

/// A contradiction between records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckFinding {
    /// The finding in one sentence.
    pub text: String,
    /// The finding for programs.
    pub finding: cluster_addr::cluster::Finding,
    /// Whether the contradiction was repaired.
    pub repaired: bool,
}
