//! The records in the cluster store, and their keys.
//!
//! | key | value |
//! | --- | --- |
//! | `cluster` | [`ClusterRecord`] |
//! | `node/NAME` | [`MarkedNode`], which also decodes as a [`NodeRecord`] |
//! | `block/NET` | [`BlockRecord`] |
//! | `address/IP` | [`AddressRecord`]; IPv6 addresses are written in full, so that a block's keys share a prefix |
//! | `reservation/NAME` | [`ReservationRecord`] |
//! | `job/ID` | [`JobRecord`] |
//! | `name/NAME` | the ID of the job that has the name |
//! | `lost/ID` | [`LostJob`] |
//! | `restart/ID` | opaque data for restarting the job if its node is lost |
//! | `entry` | [`EntryRecord`] |
//! | `member/...` | see [`crate::membership`] |

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    str::FromStr,
};

use ipnet::IpNet;
use rmpv::Value;
use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{self, DeserializeOwned, Visitor},
};
use serde_ignored::Path;

use crate::{allocator::Family, store::StoreError};

/// Key of the [`ClusterRecord`].
pub const CLUSTER_KEY: &str = "cluster";

/// Key of the [`EntryRecord`].
pub const ENTRY_KEY: &str = "entry";

/// Prefix of all [`JobRecord`] keys, for listings and watches.
pub const JOBS: &str = "job/";

/// Prefix of all [`NodeRecord`] keys.
pub const NODES: &str = "node/";

/// Prefix of all [`BlockRecord`] keys.
pub const BLOCKS: &str = "block/";

/// Prefix of all [`AddressRecord`] keys.
pub const ADDRESSES: &str = "address/";

/// Prefix of all [`ReservationRecord`] keys.
pub const RESERVATIONS: &str = "reservation/";

/// Prefix of the records that map job names to IDs.
pub const CLAIMED_NAMES: &str = "name/";

/// Prefix of all [`LostJob`] keys.
pub const LOST: &str = "lost/";

/// Prefix of the records for restarting jobs whose node is lost.
pub const RESTARTS: &str = "restart/";

/// The owner of a job that is saved in a checkpoint file and runs on no node. This is not a valid node name.
pub const IN_FILE: &str = "@file";

/// Initial buffer size for encoding; most records fit into it.
const RECORD_CAPACITY: usize = 256;

/// The ID of a job: 96 random bits as 24 hexadecimal digits. No other job ever gets it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobId([u8; 24]);

impl JobId {
    /// Creates an ID from random bytes, which the caller must get from the operating system.
    #[must_use]
    pub fn from_entropy(bytes: [u8; 12]) -> Self {
        const DIGITS: &[u8; 16] = b"0123456789abcdef";
        let mut digits = [0; 24];
        for (pair, byte) in digits.as_chunks_mut::<2>().0.iter_mut().zip(bytes) {
            pair[0] = DIGITS[usize::from(byte >> 4)];
            pair[1] = DIGITS[usize::from(byte & 15)];
        }
        Self(digits)
    }

    /// All digits.
    #[must_use]
    pub fn as_str(&self) -> &str {
        std::str::from_utf8(&self.0).expect("an id has nothing but digits and a to f")
    }

    /// The first 12 digits, as shown in listings.
    #[must_use]
    pub fn short(&self) -> &str {
        &self.as_str()[..12]
    }
}

impl fmt::Debug for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("JobId").field(&self.as_str()).finish()
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for JobId {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let digits = text.bytes().all(|b| b.is_ascii_digit() || (b'a'..=b'f').contains(&b));
        match <[u8; 24]>::try_from(text.as_bytes()) {
            Ok(id) if digits => Ok(Self(id)),
            _ => Err(format!("{text:?} is not a job ID")),
        }
    }
}

impl TryFrom<String> for JobId {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}

impl From<JobId> for String {
    fn from(id: JobId) -> Self {
        id.as_str().to_owned()
    }
}

impl Serialize for JobId {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

impl<'de> Deserialize<'de> for JobId {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Digits;
        impl Visitor<'_> for Digits {
            type Value = JobId;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("24 hexadecimal digits")
            }

            fn visit_str<E: de::Error>(self, text: &str) -> Result<JobId, E> {
                text.parse().map_err(E::custom)
            }
        }
        deserializer.deserialize_str(Digits)
    }
}

/// The cluster's identity and prefixes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterRecord {
    /// Random; distinguishes the cluster from others.
    pub id: String,
    /// Disjoint prefixes from which jobs get their addresses. At least one is IPv4.
    pub prefixes: Vec<Prefix>,
}

/// A range of addresses that belongs to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Prefix {
    /// The range.
    pub net: IpNet,
    /// Prefix length of the blocks that nodes lease from this prefix.
    pub block_length: u8,
}

impl ClusterRecord {
    /// The prefix that an address lies in.
    #[must_use]
    pub fn prefix_of(&self, address: IpAddr) -> Option<&Prefix> {
        self.prefixes.iter().find(|prefix| prefix.net.contains(&address))
    }

    /// The prefixes of a family.
    pub fn of_family(&self, family: Family) -> impl Iterator<Item = &Prefix> {
        self.prefixes.iter().filter(move |prefix| Family::of_net(prefix.net) == family)
    }

    /// The address families that jobs have.
    pub fn families(&self) -> impl Iterator<Item = Family> {
        Family::BOTH.into_iter().filter(|family| self.of_family(*family).next().is_some())
    }

    /// All prefixes as a comma-separated list.
    #[must_use]
    pub fn format_prefixes(&self) -> String {
        self.prefixes.iter().map(|prefix| prefix.net.to_string()).collect::<Vec<_>>().join(", ")
    }

    /// The addresses that are never assigned to jobs. On-link hosts treat the first and last address of an IPv4 subnet
    /// as the network and broadcast addresses (RFC 1122 section 3.2.1.3), and the first address of an IPv6 subnet as
    /// the subnet-router anycast address (RFC 4291 section 2.6.1).
    #[must_use]
    pub fn special(&self) -> Vec<IpAddr> {
        let of = |prefix: &Prefix| match prefix.net {
            IpNet::V4(net) if net.prefix_len() >= 31 => vec![],
            IpNet::V4(net) => vec![IpAddr::V4(net.network()), IpAddr::V4(net.broadcast())],
            IpNet::V6(net) if net.prefix_len() >= 127 => vec![],
            IpNet::V6(net) => vec![IpAddr::V6(net.network())],
        };
        self.prefixes.iter().flat_map(of).collect()
    }
}

/// The entry link: the network link through which clients and routers reach the cluster's addresses. Packets from jobs
/// on other links also leave through it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryRecord {
    /// The link's subnets. A node is on the link if one of its uplinks is in one of them.
    pub networks: Vec<IpNet>,
}

/// A node's name and addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Its name, unique in the cluster.
    pub name: String,
    /// Where its daemon listens for the other daemons. Its IP is also the next hop of routes to the node's jobs.
    pub peer: SocketAddr,
    /// Additional addresses of the node, used as next hops for job addresses of the other family.
    pub hops: Vec<IpAddr>,
}

impl NodeRecord {
    /// The next hop to a job's address when the job is on this node: an address of the node of the same family.
    #[must_use]
    pub fn hop_for(&self, address: IpAddr) -> Option<IpAddr> {
        let all = std::iter::once(self.peer.ip()).chain(self.hops.iter().copied());
        all.into_iter().find(|hop| hop.is_ipv4() == address.is_ipv4())
    }
}

/// Marks a node as drained: no job is started on it or migrated to it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainMark {
    /// When the node was marked, in Unix milliseconds, by the clock of the node that recorded it. For display only.
    pub since_ms: u64,
    /// The boot ID for which the mark is valid, so that a reboot clears it; `None` if it is valid until removed.
    #[serde(default)]
    pub until_boot: Option<String>,
}

/// The full record of a node: its [`NodeRecord`] and its drain mark. A node supplies the former whenever
/// it registers, whereas only the store knows the mark.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MarkedNode {
    /// See [`NodeRecord::name`].
    pub name: String,
    /// See [`NodeRecord::peer`].
    pub peer: SocketAddr,
    /// See [`NodeRecord::hops`].
    pub hops: Vec<IpAddr>,
    /// The drain mark, if the node is drained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drained: Option<DrainMark>,
}

impl MarkedNode {
    /// Combines a node's record and its drain mark.
    #[must_use]
    pub fn new(record: NodeRecord, drained: Option<DrainMark>) -> Self {
        let NodeRecord { name, peer, hops } = record;
        Self { name, peer, hops, drained }
    }

    /// The node's record without its drain mark.
    #[must_use]
    pub fn record(&self) -> NodeRecord {
        NodeRecord { name: self.name.clone(), peer: self.peer, hops: self.hops.clone() }
    }
}

/// A block of addresses and the node that may assign them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockRecord {
    /// The addresses.
    pub net: IpNet,
    /// The node that leases the block.
    pub node: String,
    /// Identifies the run of the node's daemon that last renewed the lease: the revision at which it registered.
    pub incarnation: u64,
}

/// The state of an address that is or recently was in use. An address without a record is free.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AddressRecord {
    /// Assigned to a job.
    Held {
        /// The job.
        job: JobId,
    },
    /// Quarantined: released, but not to be assigned yet, because old segments may still arrive.
    Resting {
        /// The last job that had the address; `None` if the address was released from a reservation.
        last: Option<JobId>,
    },
    /// Kept for a reservation and used by no job.
    Reserved {
        /// The reservation's name.
        name: String,
    },
}

/// Addresses kept under a name, for one job at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReservationRecord {
    /// The name.
    pub name: String,
    /// The addresses, at most one of each family.
    pub addresses: Vec<IpAddr>,
    /// Incremented to fence an in-flight transaction that would create a job with these addresses.
    pub generation: u64,
}

/// The node that may run a job, and the epoch, which serves as a fencing token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Owner {
    /// The node.
    pub node: String,
    /// Starts at 1 and is incremented with every change of owner.
    pub epoch: u64,
}

/// A job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobRecord {
    /// Never reused.
    pub id: JobId,
    /// Unique among existing jobs.
    pub name: String,
    /// The job's IPv4 address, for its whole life.
    pub address: Ipv4Addr,
    /// The job's IPv6 address; `None` in a cluster without an IPv6 prefix.
    pub address6: Option<Ipv6Addr>,
    /// The reservation that the addresses belong to.
    pub reservation: Option<String>,
    /// The node where the job runs.
    pub owner: Owner,
    /// The home node, which keeps the job's addresses and sockets while the job runs on another node.
    pub home: Option<String>,
    /// The command, for listings.
    pub command: Vec<String>,
    /// The start time in Unix milliseconds, by the clock of the node that started the job. For display only.
    pub started_ms: u64,
}

impl JobRecord {
    /// All the job's addresses.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        std::iter::once(IpAddr::V4(self.address)).chain(self.address6.map(IpAddr::V6))
    }

    /// Whether the job is saved in a checkpoint file and runs on no node. It keeps its name and addresses.
    #[must_use]
    pub fn is_in_file(&self) -> bool {
        self.owner.node == IN_FILE
    }

    /// The node to which the job's addresses are routed: its home node if it has one, otherwise its owner.
    #[must_use]
    pub fn address_node(&self) -> &str {
        self.home.as_deref().unwrap_or(&self.owner.node)
    }
}

/// A job that was lost with its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostJob {
    /// The job's last record.
    pub job: JobRecord,
    /// When the node was declared lost, in Unix milliseconds, by the recording node's clock. For display only.
    pub since_ms: u64,
}

/// Key of a node's record.
#[must_use]
pub fn node_key(name: &str) -> String {
    format!("{NODES}{name}")
}

/// Key of a block's record.
#[must_use]
pub fn block_key(net: IpNet) -> String {
    format!("{BLOCKS}{net}")
}

/// Key of an address's record.
#[must_use]
pub fn address_key(address: IpAddr) -> String {
    match address {
        IpAddr::V4(address) => format!("{ADDRESSES}{address}"),
        IpAddr::V6(address) => {
            let digits = address.segments().map(|segment| format!("{segment:04x}")).join(":");
            format!("{ADDRESSES}{digits}")
        }
    }
}

/// The address whose record is under this key.
#[must_use]
pub fn address_of_key(key: &str) -> Option<IpAddr> {
    key.strip_prefix(ADDRESSES)?.parse().ok()
}

/// The common prefix of the keys of a block's addresses. It may also match addresses outside the block.
#[must_use]
pub fn addresses_of_block(net: IpNet) -> String {
    let mut key = address_key(net.network());
    match net {
        IpNet::V4(net) => {
            let whole = usize::from(net.prefix_len() / 8);
            let end = key.match_indices('.').nth(whole.saturating_sub(1)).map_or(key.len(), |(at, _)| at + 1);
            key.truncate(if whole == 0 { ADDRESSES.len() } else { end });
        }
        IpNet::V6(net) => {
            let digits = usize::from(net.prefix_len() / 4);
            key.truncate(ADDRESSES.len() + digits + digits.saturating_sub(1) / 4);
        }
    }
    key
}

/// Key of a reservation.
#[must_use]
pub fn reservation_key(name: &str) -> String {
    format!("{RESERVATIONS}{name}")
}

/// Key of a job's record.
#[must_use]
pub fn job_key(id: &JobId) -> String {
    format!("{JOBS}{id}")
}

/// Key of a [`LostJob`].
#[must_use]
pub fn lost_key(id: &JobId) -> String {
    format!("{LOST}{id}")
}

/// Key of the record for restarting a job if its node is lost.
#[must_use]
pub fn restart_key(id: &JobId) -> String {
    format!("{RESTARTS}{id}")
}

/// Key of the record that maps a job name to its ID.
#[must_use]
pub fn name_key(name: &str) -> String {
    format!("{CLAIMED_NAMES}{name}")
}

/// Encodes a record as MessagePack with field names, so that later releases can add fields.
///
/// # Panics
/// If serialization fails, which it never does for this crate's records.
#[must_use]
pub fn encode<T: Serialize>(record: &T) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(RECORD_CAPACITY);
    rmp_serde::encode::write_named(&mut bytes, record).expect("records are plain data");
    bytes
}

/// Encodes a record that replaces `former`, preserving any fields in `former` that only a later release knows.
///
/// # Errors
/// [`StoreError::Storage`] if `former` is not a valid record.
pub fn encode_over<T: Serialize + DeserializeOwned>(record: &T, former: &[u8]) -> Result<Vec<u8>, StoreError> {
    let mut unknown = Vec::new();
    let note: &mut dyn FnMut(Path<'_>) = &mut |path| {
        if let Path::Map { parent: Path::Root, key } = path {
            unknown.push(key);
        }
    };
    let _: T =
        serde_ignored::deserialize(&mut rmp_serde::Deserializer::from_read_ref(former), note).map_err(unreadable)?;
    let mut bytes = encode(record);
    if !unknown.is_empty() {
        let is_unknown = |(name, _): &(Value, Value)| unknown.iter().any(|unknown| name.as_str() == Some(unknown));
        let mut all = fields(&bytes)?;
        all.extend(fields(former)?.into_iter().filter(is_unknown));
        bytes.clear();
        rmpv::encode::write_value(&mut bytes, &Value::Map(all)).map_err(unreadable)?;
    }
    Ok(bytes)
}

/// The names and values of an encoded record's fields.
fn fields(mut record: &[u8]) -> Result<Vec<(Value, Value)>, StoreError> {
    let value = rmpv::decode::read_value(&mut record).map_err(unreadable)?;
    value.try_into().map_err(|_| unreadable("it is not a map"))
}

fn unreadable(error: impl std::fmt::Display) -> StoreError {
    StoreError::Storage(format!("a record can't be read: {error}"))
}

/// Decodes a record.
///
/// # Errors
/// [`StoreError::Storage`] if the bytes are not such a record.
pub fn decode<T: DeserializeOwned>(key: &str, bytes: &[u8]) -> Result<T, StoreError> {
    rmp_serde::from_slice(bytes).map_err(|e| StoreError::Storage(format!("the record under {key} can't be read: {e}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn a_rewrite_keeps_unknown_fields_and_can_remove_known_ones() {
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Later {
            name: String,
            #[serde(default)]
            mark: Option<u8>,
            colors: Vec<(u64, Option<String>)>,
        }
        #[derive(Debug, PartialEq, Serialize, Deserialize)]
        struct Earlier {
            name: String,
            #[serde(default, skip_serializing_if = "Option::is_none")]
            mark: Option<u8>,
        }
        let colors = vec![(7, Some("red".to_owned())), (u64::MAX, None)];
        let former = encode(&Later { name: "a".into(), mark: Some(1), colors: colors.clone() });
        let changed = Earlier { name: "b".into(), mark: None };
        let kept = encode_over(&changed, &former).expect("a record");
        assert_eq!(decode::<Later>("", &kept).expect("a record"), Later { name: "b".into(), mark: None, colors });
        assert_eq!(encode_over(&changed, &encode(&changed)).expect("a record"), encode(&changed));
        assert!(encode_over(&changed, b"\x93").is_err());
    }

    #[test]
    fn address_keys_of_a_block_share_a_long_prefix() {
        for (net, prefix) in [
            ("10.77.3.64/26", "address/10.77.3."),
            ("10.77.0.0/16", "address/10.77."),
            ("10.77.3.64/32", "address/10.77.3.64"),
            ("0.0.0.0/0", "address/"),
            ("fd77::40/122", "address/fd77:0000:0000:0000:0000:0000:0000:00"),
            ("fd77::/64", "address/fd77:0000:0000:0000"),
            ("fd77::5/128", "address/fd77:0000:0000:0000:0000:0000:0000:0005"),
            ("::/0", "address/"),
        ] {
            let net: IpNet = net.parse().expect("a net");
            assert_eq!(addresses_of_block(net), prefix, "{net}");
            assert!(address_key(net.network()).starts_with(prefix));
        }
        for text in ["10.77.0.5", "fd77::5", "::"] {
            assert_eq!(address_of_key(&address_key(address(text))), Some(address(text)));
        }
    }

    #[test]
    fn marked_node_and_node_record_decode_as_each_other() {
        let peer = "10.99.0.1:7070".parse().expect("an address");
        let record = NodeRecord { name: "a".into(), peer, hops: vec![address("fd99::1")] };
        let mark = DrainMark { since_ms: 7, until_boot: Some("boot".into()) };
        for drained in [None, Some(mark)] {
            let marked = MarkedNode::new(record.clone(), drained.clone());
            let stored = encode(&marked);
            assert_eq!(decode::<NodeRecord>("node/a", &stored).expect("a record as well"), record);
            assert_eq!(decode::<MarkedNode>("node/a", &stored).expect("it was just written"), marked);
            assert_eq!(stored == encode(&record), drained.is_none(), "without a mark nothing has changed");
        }
        assert_eq!(decode::<MarkedNode>("node/a", &encode(&record)), Ok(MarkedNode::new(record, None)));
    }

    #[test]
    fn next_hop_has_the_family_of_the_address() {
        let peer = "10.99.0.1:7070".parse().expect("an address");
        let node = NodeRecord { name: "a".into(), peer, hops: vec![address("fd99::1")] };
        assert_eq!(node.hop_for(address("fd77::1")), Some(address("fd99::1")));
        assert_eq!(node.hop_for(address("10.77.0.1")), Some(address("10.99.0.1")));
    }
}
