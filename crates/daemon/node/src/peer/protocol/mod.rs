//! Messages between daemons: a 32-bit big-endian length, then MessagePack with field names.

pub mod backup;
pub mod etcd;
pub mod jobs;
pub mod monitor;
pub mod paths;
pub mod placement;
pub mod storage;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use api::{AllowRule, JobSpec, JobStorage, NodeAddress, Obstacle, PublishedPort, frame};
use cluster_addr::store::etcd::EtcdLocation;
use cluster_addr::store::{Listing, Outcome, StoreError, Transaction, Versioned};
use cluster_addr::{JobId, JobRecord};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use self::etcd::EtcdReport;
use crate::release::{self, Features};
use crate::topology::NodeLinks;

/// Version of this protocol. Daemons of different versions refuse each other.
pub const PROTOCOL: u32 = 1;
/// Maximum size of a hello, in bytes. It is small, because the sender may be unauthenticated.
pub const HELLO_MAX: usize = 256 << 10;
/// Maximum size of a request, in bytes. The largest ones carry a job's arguments and environment, which the kernel
/// limits to 6 MiB.
pub const REQUEST_MAX: usize = 16 << 20;
/// Maximum nesting depth of a message. It bounds the stack that the decoder uses.
const DEPTH_MAX: usize = 96;
/// The first field of a hello. It distinguishes daemons from other clients.
pub const MAGIC: &str = "migd-peer";

/// The first frame from the side that connected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`MAGIC`].
    pub magic: String,
    /// [`PROTOCOL`].
    pub protocol: u32,
    /// The sender's migd version. Releases up to 0.5 send none.
    pub version: Option<String>,
    /// The sender's cluster; `None` while the sender is joining.
    pub cluster: Option<String>,
    /// The name of the sender's node.
    pub node: String,
    /// The sender's running jobs, sent only to a node of another cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<ForeignJob>,
}

impl Hello {
    pub fn new(node: &str, cluster: Option<String>, jobs: Vec<ForeignJob>) -> Hello {
        let version = Some(release::VERSION.into());
        Hello { magic: MAGIC.into(), protocol: PROTOCOL, version, cluster, node: node.to_owned(), jobs }
    }
}

/// A running job of another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignJob {
    /// The node's name.
    pub name: String,
    pub addresses: Vec<IpAddr>,
}

/// The response to a [`Hello`]. That of every release must decode, so that its refusal can name the release.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// [`PROTOCOL`].
    pub protocol: u32,
    #[serde(default, rename = "revision")]
    pub features: Features,
    /// The migd version.
    pub version: String,
    /// The cluster; `None` while that node itself is still joining.
    pub cluster: Option<String>,
    /// The node's name.
    pub node: String,
    /// The address of the daemon that serves the embedded store, if any and if known.
    pub directory: Option<SocketAddr>,
    /// The etcd cluster that holds the store, if any.
    pub etcd: Option<EtcdLocation>,
}

/// Describes an incoming file transfer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arriving {
    /// The job's ID; none for a volume without a job.
    pub job: Option<JobId>,
    /// Whether processes that the job has left on the target must be gone first, because they hold the files that are
    /// to be replaced.
    pub needs_files_closed: bool,
    /// The source's records of the volumes, for their lineages.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<cluster_addr::VolumeRecord>,
}

/// Response to [`Admit`](super::request::Admit).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// Why the node refuses the job.
    pub obstacles: Vec<Obstacle>,
    /// The job's requirements that the machine doesn't meet. The source ignores missing programs that it is about to
    /// copy.
    pub mismatches: Vec<checkpoint::Mismatch>,
    /// The job on that node whose anti-affinity is among the obstacles.
    pub avoided_by: Option<String>,
    /// How long the cluster store takes to respond to that node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub store_latency: Option<std::time::Duration>,
    /// How many bytes of socket data that node would take.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub socket_memory_max: Option<u64>,
    /// What would change for the job on that node.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// Response to [`Ping`](super::request::Ping).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pong {
    /// The node's name.
    pub node: String,
    /// The node's migd version.
    pub version: String,
    /// The node's load.
    pub load: Load,
    /// The links that the node is attached to.
    pub links: Option<NodeLinks>,
    /// Whether etcd is installed.
    pub has_etcd: bool,
    /// The state of its etcd.
    pub etcd: EtcdReport,
    /// The latest restore of the store from a backup that the node knows of.
    pub restored: Option<RestoreRecord>,
    /// A hash of `links` and `restored`, which the node also gossips.
    pub digest: u32,
}

/// The inputs to job placement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Memory that new processes can have without others being swapped out, in bytes.
    pub memory_free_bytes: u64,
    /// The number of jobs with processes, sockets or leftover migration state on the node. Includes arriving jobs, but
    /// not exited ones.
    pub jobs_present: usize,
    /// The number of jobs that are migrating away, including those that still fetch pages from the node.
    pub jobs_leaving: usize,
}

/// The properties of a node that must be compatible with other nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeProperties {
    /// The kernel and the CPU.
    pub machine: checkpoint::Machine,
    /// The node's clock, in milliseconds since the Unix epoch.
    pub clock_ms: u64,
    /// The smallest MTU of the node's uplinks; `None` without an uplink.
    pub mtu: Option<u32>,
    /// The value of `kernel.pid_max`.
    pub pid_max: u64,
    /// Why the node can't connect to the requesting node, if it can't.
    pub unreachable: Option<String>,
    /// As in the request.
    pub padding: String,
}

/// The offer of a job to the target of its migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveOffer {
    /// The job's specification.
    pub spec: JobSpec,
    /// The job's record as the source knows it.
    pub record: JobRecord,
    pub source: NodeAddress,
    /// The job's home node, if the target needs a relay connection to it.
    #[serde(rename = "line_to")]
    pub relay_to: Option<NodeAddress>,
    /// The migration's record in the history. A restore has none.
    pub migration: Option<api::MigrationRecord>,
    /// The job's volumes and private directories, which the target has by now.
    pub storage: JobStorage,
    /// The job's definition, if it has one.
    pub definition: Option<api::JobDefinition>,
    /// How often the job's policy has restarted it.
    pub restarts: u32,
    /// The job's state on the source.
    pub state: Option<lifecycle::State>,
    /// Where the job has been.
    pub trail: balance::balancer::trail::Trail,
}

/// Response to a [`MoveOffer`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OfferResponse {
    /// The target's shim waits at the other end of this connection.
    Accepted,
    /// The target can't receive the job.
    Refused {
        /// The reasons, one sentence each.
        reasons: Vec<String>,
        /// The same as obstacles.
        obstacles: Vec<Obstacle>,
    },
}

/// One of the two sockets on which an etcd member listens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EtcdEndpoint {
    /// The socket for other members.
    Members,
    /// The socket for clients.
    Clients,
}

/// An operation on the cluster store.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreRequest {
    /// See `ClusterStore::get`.
    Get(String),
    /// See `ClusterStore::list`.
    List(String),
    /// See `ClusterStore::transact`.
    Transact(Transaction),
}

/// The response to the [`StoreRequest`] of the same name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StoreResponse {
    /// See `ClusterStore::get`.
    Get(Option<Versioned>),
    /// See `ClusterStore::list`.
    List(Listing),
    /// See `ClusterStore::transact`.
    Transact(Outcome),
}

/// The result of a store request.
pub type StoreReply = Result<StoreResponse, StoreError>;

/// Reads one message and not a byte more; `None` at a clean end. Not cancel-safe.
///
/// # Errors
/// If the stream fails, or [`io::ErrorKind::InvalidData`].
pub async fn read<T: DeserializeOwned>(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Option<T>> {
    read_within(stream, frame::MAX_FRAME).await
}

/// As [`read`], for a message of at most `most` bytes.
///
/// # Errors
/// As [`read`].
pub async fn read_within<T: DeserializeOwned>(
    stream: &mut (impl AsyncRead + Unpin),
    most: usize,
) -> io::Result<Option<T>> {
    frame::read_body_within(stream, most).await?.map(|body| decode(&body)).transpose()
}

/// The message in a frame's body.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] when it is not a `T`.
pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> io::Result<T> {
    let mut rest = body;
    let mut deserializer = rmp_serde::Deserializer::new(&mut rest).with_human_readable();
    deserializer.set_max_depth(DEPTH_MAX);
    let message =
        T::deserialize(&mut deserializer).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
    if !rest.is_empty() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "trailing bytes after the message"));
    }
    Ok(message)
}

/// Writes one message.
///
/// # Errors
/// If the stream fails.
pub fn write<'a, S: AsyncWrite + Unpin, T: Serialize>(
    stream: &'a mut S,
    message: &T,
) -> impl Future<Output = io::Result<()>> + use<'a, S, T> {
    // Encode eagerly, so that the future doesn't borrow `message`.
    write_frame(stream, encode(message))
}

async fn write_frame(stream: &mut (impl AsyncWrite + Unpin), frame: io::Result<Vec<u8>>) -> io::Result<()> {
    stream.write_all(&frame?).await?;
    stream.flush().await
}

/// A frame for `message`.
fn encode(message: &dyn erased_serde::Serialize) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    // Addresses are written as text, because serde reads flattened fields as if from a text format.
    let mut serializer = rmp_serde::Serializer::new(&mut body).with_struct_map().with_human_readable();
    message.serialize(&mut serializer).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
    frame::enclose(&body)
}

/// Whether a migrated job has started running on its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Begun {
    /// The job is running there, or has run.
    Yes,
    /// The job may start at any moment.
    NotYet,
    /// Not one instruction has run, and none ever will.
    Never,
    /// The target has no trace of the job.
    Unknown,
}

/// Identifies the packets of one test.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct EchoProbe {
    pub address: Ipv4Addr,
    /// Whether no job has the address. An ARP request for it then counts as a reply, because no node responds to it.
    pub is_unused: bool,
    pub nonce: [u8; 4],
}

/// Describes a restore of the store from a backup.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRecord {
    /// The time of the restore, in milliseconds since the Unix epoch. The latest restore wins.
    pub at_ms: u64,
    /// The daemon that serves the restored store; `None` until it has started.
    pub directory: Option<SocketAddr>,
    /// The CA's signature of [`RestoreRecord::message`]; empty in an unsecured cluster.
    #[serde(with = "serde_bytes")]
    pub signature: Vec<u8>,
}

/// Response to [`SyncGateway`](super::request::SyncGateway).
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayHealth {
    /// Why the node's gateway could not be configured.
    pub failure: Option<String>,
    /// The published ports that the node could not bind, with the errors.
    pub unbound: Vec<(PortRecord, String)>,
}

/// A published port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRecord {
    pub job: JobId,
    pub name: String,
    /// The job's addresses, IPv4 first.
    pub addresses: Vec<IpAddr>,
    pub port: PublishedPort,
    /// The job's access rules.
    pub allow: Vec<AllowRule>,
}

impl PortRecord {
    /// The networks of the admitted clients, besides the nodes; `None` for all.
    pub fn clients(&self) -> Option<Vec<ipnet::IpNet>> {
        let rules = self.allow.iter().filter(|rule| rule.covers(Some(self.port.job_port)));
        (!self.allow.is_empty()).then(|| rules.map(|rule| rule.network).collect())
    }
}

#[cfg(test)]
mod tests {
    use api::{AttachEvent, JobInspection, JobState, JobView, Output, Reply, Stream};
    use proptest::prelude::*;

    use super::*;
    use crate::peer::request::PeerRequest;

    async fn round_trip<T: Serialize + DeserializeOwned>(message: &T) -> T {
        let mut bytes = Vec::new();
        write(&mut bytes, message).await.unwrap();
        let mut stream = &bytes[..];
        let back = read(&mut stream).await.unwrap().unwrap();
        assert!(stream.is_empty(), "the whole message was read");
        back
    }

    #[tokio::test]
    async fn messages_survive_the_wire() {
        let output = Output { stream: Stream::Err, offset: 9, bytes: vec![0, 255, 10] };
        let event = AttachEvent::Output(output);
        assert_eq!(round_trip(&event).await, event);
        let transaction = Transaction::default().put("job/1", vec![1, 2, 3]).delete("name/x");
        let request = PeerRequest::Store(StoreRequest::Transact(transaction));
        assert_eq!(round_trip(&request).await, request);
        let reply: StoreReply = Err(StoreError::Compacted(7));
        assert_eq!(round_trip(&reply).await, reply);
        let job = JobView {
            out_of_memory: false,
            id: "ab".repeat(12).parse().unwrap(),
            name: "web".into(),
            argv: vec!["prog".into()],
            created_ms: 1,
            address: [10, 77, 0, 5].into(),
            address6: "fd77::5".parse().ok(),
            node: "A".into(),
            epoch: 1,
            state: JobState::Running,
            home: Some(api::HomeView { node: "B".into(), sent_bytes: 1, received_bytes: 2, lost: None }),
            moving_to: None,
            exit: None,
            finished_ms: None,
            pid: Some(7),
            shim_release: None,
            cut_off: false,
            restart_policy: Default::default(),
            restarts: 0,
            last_exit: None,
            restart_at_ms: None,
            start_error: None,
            stopped: false,
            replaced: false,
            health: None,
            constraints: Default::default(),
            storage_health: Default::default(),
            tcp: None,
            standby: None,
            failover: Default::default(),
            witness: None,
            labels: Default::default(),
            containers: Vec::new(),
        };
        let inspection = JobInspection { job, spec: None, detail: Some(serde_json::json!({"sockets": [1, null]})) };
        assert_eq!(round_trip(&inspection).await, inspection);
        assert_eq!(round_trip(&Reply::Ok(())).await, Reply::Ok(()));
        assert_eq!(round_trip(&OfferResponse::Accepted).await, OfferResponse::Accepted);
    }

    #[tokio::test]
    async fn the_welcome_of_the_first_release_names_its_version() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../tests/fixtures/peers/11-B-A.answered");
        let reply: Reply<Welcome> = read(&mut &std::fs::read(path).unwrap()[..]).await.unwrap().unwrap();
        assert_eq!(Result::from(reply).unwrap().version, "0.1.0");
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
            let framed = frame::enclose(&bytes).unwrap();
            let _ = runtime.block_on(read::<PeerRequest>(&mut &framed[..]));
            let _ = runtime.block_on(read::<Hello>(&mut &bytes[..]));
        }
    }
}
