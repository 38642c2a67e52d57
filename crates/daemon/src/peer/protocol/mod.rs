//! Messages between daemons: a 32-bit big-endian length, then MessagePack with field names.

pub mod balancer;
pub mod etcd;
pub mod jobs;
pub mod monitor;
pub mod paths;
pub mod placement;
pub mod storage;

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use api::{AllowRule, PublishedPort};
use api::{
    JobSpec, JobStorage, MigrationOptions, NodeAddress, Obstacle, RunRequest, SocketPlacement, StorageRequest,
    StorageSnapshot, frame,
};
use cluster_addr::store::etcd::EtcdLocation;
use cluster_addr::store::{Listing, Outcome, Revision, StoreError, Transaction, Versioned};
use cluster_addr::{JobId, JobRecord, VolumeRecord};
use identity::request::CertificateRequest;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use self::etcd::EtcdReport;
use self::monitor::MonitorRequest;
use self::paths::PathRequest;
use self::storage::{CopyRequest, Deletion};
use crate::topology::NodeLinks;

/// Version of this protocol. Daemons of different versions refuse each other.
pub const PROTOCOL: u32 = 1;
/// Incremented when requests are added. A node sends another only requests that the other's revision has; release 0.1.0
/// has revision 0.
pub const REVISION: u32 = MANIFESTS;
/// The revision with [`PeerRequest::Ask`].
pub const ASK: u32 = 1;
/// The revision with [`PeerRequest::Doctor`] and [`PeerRequest::Compare`].
pub const DOCTOR: u32 = 2;
/// The revision with [`PeerRequest::Certify`] and node certificates.
pub const MEMBERSHIP: u32 = 4;
/// The revision with [`PeerRequest::Begun`], [`PeerRequest::Withdraw`] and [`PeerRequest::ResolveMove`].
pub const BEGUN: u32 = 5;
/// The revision with [`api::RunRequest::restart`].
pub const RESTART: u32 = 6;
/// The revision with [`PeerRequest::Checkpoint`], [`PeerRequest::File`] and checkpointed jobs.
pub const CHECKPOINT: u32 = 7;
/// The revision with volumes, typed obstacles and dry runs: [`PeerRequest::Migrate`] and the requests after it.
pub const STORAGE: u32 = 8;
/// The revision with [`MigrationOptions::limits`], and with [`PeerRequest::Channel`] and the requests after it.
pub const LIMITS: u32 = 9;
/// The revision with gateways, published ports, path probes and the jobs' resolver.
pub const NETWORK: u32 = 10;
/// The revision with [`api::JobDefinition`]: restart policies, health checks, terminals and upgrades.
pub const SERVICES: u32 = 11;
/// The revision with gossip, placement constraints, statistics and the history of migrations.
pub const BALANCE: u32 = 12;
/// The revision with containers.
pub const IMAGES: u32 = 13;
/// The revision with manifests and [`PeerRequest::Job`].
pub const MANIFESTS: u32 = 14;
/// Maximum size of a hello, in bytes. It is small, because the sender may be unauthenticated.
pub const HELLO_MAX: usize = 256 << 10;
/// Maximum size of a request, in bytes. The largest ones carry a job's arguments and environment, which the kernel
/// limits to 6 MiB.
pub const REQUEST_MAX: usize = 16 << 20;
/// Maximum nesting depth of a message. It bounds the stack that the decoder uses.
const DEPTH_MAX: usize = 96;
/// The revision with [`api::Isolation`] in the specification of a job and in a request to start one.
pub const ISOLATION: u32 = 3;
/// The first field of a hello. It distinguishes daemons from other clients.
pub const MAGIC: &str = "migd-peer";

/// The first frame from the side that connected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// [`MAGIC`].
    pub magic: String,
    /// [`PROTOCOL`].
    pub protocol: u32,
    /// The sender's cluster; `None` while the sender is joining.
    pub cluster: Option<String>,
    /// The name of the sender's node.
    pub node: String,
    /// The sender's running jobs, sent only to a node of another cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub jobs: Vec<ForeignJob>,
}

/// A running job of another cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForeignJob {
    /// The node's name.
    pub name: String,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
}

/// The response to a [`Hello`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Welcome {
    /// [`PROTOCOL`].
    pub protocol: u32,
    /// [`REVISION`].
    #[serde(default)]
    pub revision: u32,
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

/// Requests between daemons. Each variant's documentation begins with its response type, which is wrapped in a `Reply`
/// unless stated otherwise. The serialized names are part of the wire format.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PeerRequest {
    /// `Pong`.
    Ping,
    /// `WireMessage`: an exchange of load information.
    Gossip(balance::gossip::wire::WireMessage),
    /// `Result<DirectoryAnswer, DirectoryError>`, without `Reply`.
    #[serde(rename = "directory")]
    Store(StoreRequest),
    /// `Result<(), DirectoryError>`, without `Reply`; then a stream of `cluster_addr::store::Change`. Ends the
    /// connection.
    Watch {
        /// Prefix of the keys.
        prefix: String,
        /// Only changes after this revision are sent.
        after: Revision,
    },
    /// As [`PeerRequest::Store`], for a replicated store, whose revisions are unrelated to those of the embedded
    /// store.
    #[serde(rename = "shared_directory")]
    ReplicatedStore(StoreRequest),
    /// As [`PeerRequest::Watch`], for a replicated store.
    #[serde(rename = "shared_watch")]
    ReplicatedWatch {
        /// Prefix of the keys.
        prefix: String,
        /// Only changes after this revision are sent.
        after: Revision,
    },
    /// `StoreMigrationReport`. Sent to the node that serves the embedded store.
    #[serde(rename = "migrate_directory")]
    MigrateStore {
        /// The etcd URL, as for `--store`.
        to: String,
    },
    /// `JobView`.
    Run(RunRequest),
    /// `Vec<JobEntry>`: the running and exited jobs on that node.
    LocalJobs,
    /// [`api::stats::ClusterStats`] of that node alone.
    LocalStats,
    /// `JobEntry<JobInspection>`.
    Inspect {
        /// Full job ID.
        id: String,
    },
    /// The response of the job's shim to this [`api::ShimRequest`].
    Ask {
        /// Full job ID.
        id: String,
        /// The request, which is forwarded without being parsed.
        question: serde_json::Value,
    },
    /// `Vec<SocketDescription>`. For compatibility with release 0.1.0.
    Sockets {
        /// Full job ID.
        id: String,
    },
    /// A stream of `CaptureEvent`. Ends the connection.
    Capture {
        /// Full job ID.
        id: String,
        /// Identifies the capture.
        number: u64,
        /// Maximum number of bytes captured from each packet.
        snap_length: u32,
    },
    /// `()`. After that the connection carries the chunks of [`api::port_forward`].
    PortForward {
        /// Full job ID.
        id: String,
        /// The port on the job's loopback. Without one, the node only checks that it can forward the job's ports.
        port: Option<u16>,
    },
    /// `ExecReply`. After that the connection carries the frames of [`api::exec`].
    Exec {
        /// Full job ID.
        id: String,
        /// The client's request.
        request: api::exec::ExecRequest,
    },
    /// `Vec<Finding>`: the results of `migd doctor` on that node.
    Doctor,
    /// `NodeProperties`.
    Compare {
        /// The requesting node. The receiver connects back to it, to test reachability.
        from: NodeAddress,
        /// Enlarges the request to test the path MTU; the response echoes it.
        padding: String,
    },
    /// `()`.
    Kill {
        /// Full job ID.
        id: String,
        /// Signal number.
        signal: i32,
    },
    /// `()`.
    Remove {
        /// Full job ID.
        id: String,
    },
    /// `u64`: the offset in the job's output where its last `lines` lines begin.
    TailOffset {
        /// Full job ID.
        id: String,
        /// The number of lines.
        lines: u64,
    },
    /// [`host::job_log::Times`] of the job's output.
    LogTimes {
        /// Full job ID.
        id: String,
        /// Where in the output to begin.
        from: host::job_log::Cursor,
    },
    /// A request about the history or events, which names its reply.
    Monitor(MonitorRequest),
    /// A stream of `AttachEvent`, and of `AttachInput` in the other direction. Ends the connection.
    Attach {
        /// Full job ID.
        id: String,
        /// Where in the output to begin.
        from_offset: u64,
        /// Whether to continue with new output after the existing output.
        follow: bool,
        /// Without `follow`: how many of the last lines to send. For nodes that don't know this field, `from_offset` is
        /// where these lines begin, as far as the requesting node knows.
        #[serde(default)]
        tail: Option<u64>,
        /// Whether the client will send input.
        input: bool,
    },
    /// A stream of `MoveEvent`. Ends the connection.
    Move {
        /// Full job ID.
        id: String,
        /// Target node.
        node: String,
        /// Whether the job's sockets migrate or stay on their home node.
        sockets: SocketPlacement,
    },
    /// `identity::request::Admission`: a certificate, or the nodes that can issue one. Allowed without a client
    /// certificate.
    Certify(CertificateRequest),
    /// `Vec<String>`: the subset of `jobs` whose names and addresses were released. Sent by an expelled node, without a
    /// client certificate.
    Released {
        /// The key of the node, as 64 hexadecimal digits.
        key: String,
        /// Full IDs.
        jobs: Vec<String>,
    },
    /// `String`: the content of the CA key file. Only for nodes with a store replica.
    #[serde(rename = "authority")]
    CaKey,
    /// `()`: starts the first etcd member of a replicated store. Only for the node that serves the embedded store.
    FoundStore,
    /// `Begun`: whether a job that migrated to that node has started running there.
    Begun {
        /// Full job ID.
        id: String,
        /// The epoch at which that node owns the job.
        epoch: u64,
    },
    /// `Begun`. If the job has not started on that node yet, the node promises never to start it.
    Withdraw {
        /// Full job ID.
        id: String,
        /// The epoch at which that node would own the job.
        epoch: u64,
    },
    /// `String`: resolves a stuck migration from that node, and names the node on which the job then runs.
    ResolveMove {
        /// Full job ID.
        id: String,
        /// The target's name, if the operator asserts that it is permanently down.
        gone: Option<String>,
    },
    /// `()`. The connection is then forwarded to that node's etcd member.
    Replica {
        /// The member's socket to connect to.
        #[serde(rename = "door")]
        endpoint: EtcdEndpoint,
    },
    /// `()`. The shims then use the connection as the relay connection between the requesting node and the job's home
    /// node.
    #[serde(rename = "line")]
    Relay {
        /// Full job ID.
        id: String,
        /// The requesting node.
        from: NodeAddress,
        /// The job's epoch at the start of the migration.
        epoch: u64,
    },
    /// A stream of `MoveEvent`: the job is checkpointed to a file. Ends the connection.
    Checkpoint {
        /// Full job ID.
        id: String,
        /// The requesting node, where a client waits for the job.
        to: NodeAddress,
        /// Identifies the client.
        ticket: u64,
    },
    /// As [`PeerRequest::Move`], and copies the job's open files.
    MoveWithFiles {
        /// Full job ID.
        id: String,
        /// Target node.
        node: String,
        /// Directories to copy as well.
        volumes: Vec<String>,
    },
    /// `()`. After that the connection carries the files of a job that is about to move to that node, in the protocol
    /// of release 0.2.
    Files,
    /// `()`. After that the job's shim and the client that waits for the job use the connection.
    File {
        /// Identifies the client.
        ticket: u64,
    },
    /// `OfferResponse`. After `Accepted` the shims use the connection.
    MoveOffer(Box<MoveOffer>),
    /// As [`PeerRequest::Move`] with any options.
    Migrate {
        /// Full job ID.
        id: String,
        /// Target node.
        node: String,
        /// The options.
        options: MigrationOptions,
    },
    /// `MigrationCheck`: what [`PeerRequest::Migrate`] would do.
    CheckMigration {
        /// Full job ID.
        id: String,
        /// Target node.
        node: String,
        /// The options.
        options: MigrationOptions,
    },
    /// `Admission`: whether that node would accept the job. The second field is its encoded `checkpoint::Offer`.
    /// Changes nothing.
    Admit(Box<MoveOffer>, serde_bytes::ByteBuf),
    /// `()`. After that the connection carries a `volumes::transfer`.
    Storage(Arriving),
    /// `()`. After that the connection carries an `images::send`.
    Image,
    /// `u64`: sends an image of that node to the requesting node, and returns the bytes sent.
    SendImage {
        /// The image.
        image: api::ImageRef,
        /// The requesting node.
        to: NodeAddress,
    },
    /// [`PeerRequest::Run`] for a job with volumes or private directories.
    RunWithStorage(Box<RunRequest>, StorageRequest),
    /// `Vec<Obstacle>`: sends that node's current copy of a volume to the requesting node. Empty on success.
    SendVolume {
        /// The volume's ID.
        id: String,
        /// The requesting node.
        to: NodeAddress,
    },
    /// `Vec<Reply<Option<CopyView>>>`: that node's copy of each volume, or the one that it has deleted.
    Copies {
        /// The volumes.
        volumes: Vec<VolumeRecord>,
        /// Which copies to delete.
        deletion: Option<Deletion>,
    },
    /// A request about copies of volumes, which names its reply. Since [`MANIFESTS`].
    Copy(CopyRequest),
    /// `Option<StorageSnapshot>`: the state of a job's files when it was last paused for a checkpoint.
    CheckpointStorage {
        /// Full job ID.
        id: String,
    },
    /// `JobStorage`: that node fetches the volumes of a checkpointed job, and verifies that its files are unchanged.
    PrepareRestore {
        /// The job's run request.
        id: JobId,
        /// The state of its files.
        snapshot: StorageSnapshot,
        /// See `StorageRequest::allow_stale_ms`.
        allow_stale_ms: Option<u64>,
    },
    /// `()`. After that the job's shims on both nodes use the connection.
    Channel {
        /// Full job ID.
        id: String,
        /// The requesting node.
        from: String,
        /// The connection's purpose.
        channel: api::Channel,
    },
    /// `()`, once the job's migration from that node has been aborted.
    CancelMigration {
        /// Full job ID.
        id: String,
    },
    /// As [`PeerRequest::CheckMigration`], with a prediction.
    PredictMigration {
        /// Full job ID.
        id: String,
        /// Target node.
        node: String,
        /// The options.
        options: MigrationOptions,
    },
    /// `Option<placement::protocol::Response>`: whether that node would take a job, and its load.
    Placement(crate::peer::protocol::placement::PlacementQuery),
    /// A request about paths or the entry node, which names its reply.
    Path(PathRequest),
    /// [`PeerRequest::RunWithStorage`] for a job with published ports or access rules.
    RunWithNetwork(Box<RunRequest>, StorageRequest, api::NetworkRules),
    /// [`PeerRequest::Run`] for any job. It gets the addresses in the record, which is that of a job that has exited.
    RunDefined(Box<api::JobDefinition>, Option<JobRecord>),
    /// `LifecycleReport`.
    Lifecycle {
        /// Full job ID.
        id: String,
        /// The operation.
        request: api::LifecycleRequest,
    },
    /// [`api::upgrade::UpgradeBegun::status`].
    Upgrade {
        /// Full job ID.
        id: String,
        /// The new version, and how to switch to it.
        options: Box<api::upgrade::UpgradeOptions>,
    },
    /// `()`, once the job's name is free, if the job is about to exit; otherwise at once.
    AwaitRelease {
        /// Full job ID.
        id: String,
    },
    /// A request to that node's balancer, which names its reply.
    Balancer(crate::peer::protocol::balancer::BalancerRequest),
    /// `GatewayHealth`, once that node has applied the store's NAT setting and published ports.
    SyncGateway,
    /// `bool`: whether a reply to this probe of `migd doctor` arrives at that node within a second.
    WatchEcho(EchoProbe),
    /// `()`. After that the connection carries a measurement of the link.
    Probe,
    /// A request about a job that doesn't run, which names its reply.
    Job(crate::peer::protocol::jobs::JobRequest),
}

/// Describes an incoming file transfer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Arriving {
    /// The job's ID; none for a volume without a job.
    pub job: Option<String>,
    /// Whether processes that the job has left on the target must be gone first, because they hold the files that are
    /// to be replaced.
    pub needs_files_closed: bool,
}

/// Response to [`PeerRequest::Admit`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// Why the node refuses the job.
    pub obstacles: Vec<Obstacle>,
    /// The job's requirements that the machine doesn't meet. The source ignores missing programs that it is about to
    /// copy.
    pub mismatches: Vec<checkpoint::Mismatch>,
    /// The job on that node whose anti-affinity is among the obstacles.
    #[serde(default)]
    pub avoided_by: Option<String>,
}

/// Response to [`PeerRequest::Ping`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pong {
    /// The node's name.
    pub node: String,
    /// The node's migd version.
    pub version: String,
    /// The node's load. Release 0.1.0 doesn't report it.
    #[serde(default)]
    pub load: Option<Load>,
    /// The links that the node is attached to.
    #[serde(default)]
    pub links: Option<NodeLinks>,
    /// Whether etcd is installed. `None` from releases that don't support a replicated store and could not find one.
    #[serde(default)]
    pub has_etcd: Option<bool>,
    /// The state of its etcd. Releases before 0.3.0 don't report it.
    #[serde(default)]
    pub etcd: Option<EtcdReport>,
    /// The latest restore of the store from a backup that the node knows of.
    #[serde(default)]
    pub restored: Option<RestoreRecord>,
    /// A hash of `links` and `restored`, which the node also gossips. `None` from releases without gossip.
    #[serde(default)]
    pub digest: Option<u32>,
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
    #[serde(default)]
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
    /// The source.
    pub source: NodeAddress,
    /// The job's home node, if the target needs a relay connection to it.
    #[serde(rename = "line_to")]
    pub relay_to: Option<NodeAddress>,
    /// The migration's record in the history. A restore has none.
    #[serde(default)]
    pub migration: Option<api::MigrationRecord>,
    /// The job's volumes and private directories, which the target has by now.
    #[serde(default)]
    pub storage: JobStorage,
    /// The job's definition, if it has one.
    #[serde(default)]
    pub definition: Option<api::JobDefinition>,
    /// How often the job's policy has restarted it.
    #[serde(default)]
    pub restarts: u32,
    /// The job's state on the source.
    #[serde(default)]
    pub state: Option<lifecycle::State>,
    /// Where the job has been.
    #[serde(default)]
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
        /// The same as obstacles; earlier releases send none.
        #[serde(default)]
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
pub fn decode<T: DeserializeOwned>(body: &[u8]) -> io::Result<T> {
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
    /// The job's address.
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

/// Response to [`crate::peer::protocol::PeerRequest::SyncGateway`].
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
    /// The job's name.
    pub name: String,
    /// The job's addresses, IPv4 first.
    pub addresses: Vec<IpAddr>,
    pub port: PublishedPort,
    /// The job's access rules.
    pub allow: Vec<AllowRule>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use api::{
        AttachEvent, AttachInput, CaptureEvent, Exit, JobInspection, JobState, JobView, MoveEvent, MoveOutcome, Output,
        Reply, Stream,
    };
    use proptest::prelude::*;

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
            id: "ab".repeat(12),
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
        };
        let inspection = JobInspection { job, spec: None, detail: Some(serde_json::json!({"sockets": [1, null]})) };
        assert_eq!(round_trip(&inspection).await, inspection);
        assert_eq!(round_trip(&Reply::Ok(())).await, Reply::Ok(()));
        assert_eq!(round_trip(&OfferResponse::Accepted).await, OfferResponse::Accepted);
    }

    async fn next<T: DeserializeOwned>(stream: &mut &[u8]) -> T {
        read(stream).await.expect("it decodes").expect("something more")
    }

    async fn response<T: DeserializeOwned>(stream: &mut &[u8]) -> T {
        Result::from(next::<Reply<T>>(stream).await).expect("nothing was refused")
    }

    async fn rest<T: DeserializeOwned>(mut stream: &[u8]) -> Vec<T> {
        let mut all = Vec::new();
        while !stream.is_empty() {
            all.push(next(&mut stream).await);
        }
        all
    }

    /// Decodes every request and response that was captured between daemons of release 0.1.0 (`tests/fixtures/make`).
    #[tokio::test]
    async fn messages_of_the_first_release_are_decoded() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/peers");
        let mut files: Vec<_> = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
        files.retain(|path| path.extension().is_some_and(|extension| extension == "asked"));
        files.sort();
        let mut seen = std::collections::BTreeSet::new();
        for file in files {
            let (asked, responded) =
                (std::fs::read(&file).unwrap(), std::fs::read(file.with_extension("answered")).unwrap());
            let (mut asked, mut responded) = (&asked[..], &responded[..]);
            let hello: Hello = next(&mut asked).await;
            assert_eq!((hello.magic.as_str(), hello.protocol), (MAGIC, PROTOCOL));
            let welcome: Welcome = response(&mut responded).await;
            assert!(welcome.node != hello.node && welcome.etcd.is_none());
            while !asked.is_empty() {
                let request: PeerRequest = next(&mut asked).await;
                let words = format!("{request:?}");
                seen.insert(words.split([' ', '(']).next().unwrap().to_owned());
                match request {
                    PeerRequest::Ping => assert_eq!(response::<Pong>(&mut responded).await.node, welcome.node),
                    PeerRequest::Store(_) => drop(next::<StoreReply>(&mut responded).await.unwrap()),
                    PeerRequest::Run(request) => {
                        assert_eq!(
                            (request.name.as_deref(), &request.argv[..]),
                            (Some("remote"), &["cat".to_owned()][..])
                        );
                        assert_eq!(response::<JobView>(&mut responded).await.state, JobState::Running);
                    }
                    PeerRequest::LocalJobs => drop(response::<Vec<JobView>>(&mut responded).await),
                    PeerRequest::Inspect { id } => {
                        let inspection: JobInspection = response(&mut responded).await;
                        assert_eq!((&inspection.job.id, inspection.spec.map(|spec| spec.id)), (&id, Some(id.clone())));
                    }
                    PeerRequest::Sockets { .. } => {
                        let sockets: Vec<api::sockets::SocketDescription> = response(&mut responded).await;
                        let states: Vec<_> = sockets.iter().map(|socket| socket.state.as_str()).collect();
                        assert_eq!(states, ["LISTEN", "ESTAB", "ESTAB", "UNCONN"]);
                    }
                    PeerRequest::Ask { .. }
                    | PeerRequest::ReplicatedStore(_)
                    | PeerRequest::ReplicatedWatch { .. }
                    | PeerRequest::PortForward { .. }
                    | PeerRequest::Exec { .. }
                    | PeerRequest::LocalStats
                    | PeerRequest::Doctor
                    | PeerRequest::Compare { .. }
                    | PeerRequest::Begun { .. }
                    | PeerRequest::Withdraw { .. }
                    | PeerRequest::ResolveMove { .. }
                    | PeerRequest::Released { .. }
                    | PeerRequest::Migrate { .. }
                    | PeerRequest::CheckMigration { .. }
                    | PeerRequest::Admit(..)
                    | PeerRequest::Placement(_)
                    | PeerRequest::Storage(_)
                    | PeerRequest::Image
                    | PeerRequest::SendImage { .. }
                    | PeerRequest::RunWithStorage(..)
                    | PeerRequest::SendVolume { .. }
                    | PeerRequest::Copies { .. }
                    | PeerRequest::CheckpointStorage { .. }
                    | PeerRequest::PrepareRestore { .. }
                    | PeerRequest::Channel { .. }
                    | PeerRequest::CancelMigration { .. }
                    | PeerRequest::PredictMigration { .. }
                    | PeerRequest::Probe
                    | PeerRequest::RunWithNetwork(..)
                    | PeerRequest::RunDefined(..)
                    | PeerRequest::Lifecycle { .. }
                    | PeerRequest::Upgrade { .. }
                    | PeerRequest::AwaitRelease { .. }
                    | PeerRequest::Balancer(_)
                    | PeerRequest::SyncGateway
                    | PeerRequest::Copy(_)
                    | PeerRequest::Job(_)
                    | PeerRequest::Gossip(_)
                    | PeerRequest::WatchEcho(_)
                    | PeerRequest::Certify(_) => {
                        panic!("release 0.1.0 doesn't send this request")
                    }
                    PeerRequest::Kill { signal, .. } => assert_eq!((signal, response(&mut responded).await), (15, ())),
                    PeerRequest::Remove { .. } => response(&mut responded).await,
                    PeerRequest::TailOffset { lines, .. } => {
                        assert_eq!((lines, response::<u64>(&mut responded).await), (1, 0));
                    }
                    PeerRequest::Watch { prefix, .. } => {
                        next::<Result<(), StoreError>>(&mut responded).await.unwrap();
                        let changes: Vec<cluster_addr::store::Change> = rest(responded).await;
                        assert!(changes.len() > 10 && changes.iter().all(|change| change.key.starts_with(&prefix)));
                        break;
                    }
                    PeerRequest::Attach { follow, tail, input, .. } => {
                        assert_eq!((follow, tail), (input, None));
                        response::<()>(&mut responded).await;
                        let events: Vec<AttachEvent> = rest(responded).await;
                        let last = if follow { AttachEvent::Exited(Exit::Code(0)) } else { AttachEvent::CaughtUp };
                        assert_eq!(events.last(), Some(&last));
                        let typed = AttachInput::Stdin { offset: 0, bytes: b"typed".to_vec() };
                        let expected = if input { vec![typed, AttachInput::StdinEof] } else { Vec::new() };
                        assert_eq!(rest::<AttachInput>(asked).await, expected);
                        break;
                    }
                    PeerRequest::Capture { snap_length, .. } => {
                        assert_eq!(snap_length, 262_144);
                        response::<()>(&mut responded).await;
                        let events: Vec<CaptureEvent> = rest(responded).await;
                        assert!(events.iter().all(|event| matches!(event, CaptureEvent::Packets { .. })));
                        break;
                    }
                    PeerRequest::Move { sockets, .. } => {
                        assert_eq!(sockets, SocketPlacement::Along);
                        response::<()>(&mut responded).await;
                        let last = rest::<MoveEvent>(responded).await.pop();
                        assert!(matches!(last, Some(MoveEvent::Done(MoveOutcome::Moved(_)))), "{last:?}");
                        break;
                    }
                    // The rest of the stream belongs to the shims.
                    PeerRequest::Relay { from, .. } => {
                        assert_eq!((from.name, from.hops.len(), response(&mut responded).await), (hello.node, 1, ()));
                        break;
                    }
                    PeerRequest::MoveOffer(offer) => {
                        assert_eq!(
                            (&offer.source.name, offer.record.id.as_str()),
                            (&hello.node, offer.spec.id.as_str())
                        );
                        assert_eq!(response::<OfferResponse>(&mut responded).await, OfferResponse::Accepted);
                        break;
                    }
                    PeerRequest::MigrateStore { .. }
                    | PeerRequest::Replica { .. }
                    | PeerRequest::CaKey
                    | PeerRequest::LogTimes { .. }
                    | PeerRequest::Monitor(_)
                    | PeerRequest::FoundStore
                    | PeerRequest::Path(_)
                    | PeerRequest::Checkpoint { .. }
                    | PeerRequest::MoveWithFiles { .. }
                    | PeerRequest::Files
                    | PeerRequest::File { .. } => {
                        panic!("the fixtures have no store migration and no checkpoint")
                    }
                }
            }
        }
        assert_eq!(seen.len(), 15, "{seen:?}");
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
