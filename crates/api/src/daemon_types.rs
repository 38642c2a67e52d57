//! Requests of the command line (and of shims) to the daemon.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::isolation::{Isolation, names_only};
use super::sockets::SocketDescription;
use super::types::{ApiError, Exit, HomeView, JobSpec, SocketPlace};

/// A request to a daemon, the first frame on each connection to `control.sock`. Each variant names its answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DaemonRequest {
    /// `Reply<DaemonStatus>`.
    Status,
    /// `Reply<JobView>`: the job runs (its program was executed).
    Run(RunRequest),
    /// [`DaemonRequest::Run`] for a request that [is restricted](RunRequest::is_restricted): a daemon that doesn't know
    /// this must not start the job.
    RunRestricted(RunRequest),
    /// `Reply<JobList>`.
    Jobs {
        /// Whether to include jobs that have ended.
        all: bool,
    },
    /// `Reply<NodeList>`.
    Nodes,
    /// `Reply<JobInspection>`.
    Inspect {
        /// Name, id or unique prefix of an id.
        job: String,
    },
    /// `Reply<JobAnswer>`: a question to the job itself.
    Ask {
        /// Name, id or unique prefix of an id.
        job: String,
        /// A [`super::ShimRequest`] with one answer, which the daemon passes on unread.
        question: serde_json::Value,
    },
    /// `Reply<SocketListing>`. Sent by the command line of the first release.
    Sockets {
        /// Name, id or unique prefix of an id.
        job: String,
    },
    /// `Reply<JobView>`, then a stream of [`super::CaptureEvent`] until the job ends, also across moves.
    Capture {
        /// Name, id or unique prefix of an id.
        job: String,
        /// Identifies the recording. Chosen by the client, unique.
        number: u64,
        /// Bytes kept of each packet.
        snap_length: u32,
    },
    /// `Reply<JobView>`, then a stream of [`super::AttachEvent`] until the job ends, also across moves:
    /// [`super::AttachEvent::Moved`] is only a notice here, and the stream continues. Accepts [`super::AttachInput`]
    /// frames.
    Attach {
        /// Name, id or unique prefix of an id.
        job: String,
        /// Where in the output to begin, in bytes.
        from_offset: u64,
        /// Whether input frames will be sent.
        input: bool,
    },
    /// `Reply<JobView>`, then a stream of [`super::AttachEvent`] as with `Attach`.
    Logs {
        /// Name, id or unique prefix of an id.
        job: String,
        /// Whether to continue until the job ends.
        follow: bool,
        /// Return only this many lines from the end.
        tail: Option<u64>,
    },
    /// `Reply<()>`.
    Kill {
        /// Name, id or unique prefix of an id.
        job: String,
        /// Signal number.
        signal: i32,
    },
    /// `Reply<()>`: forgets a job that ended.
    Remove {
        /// Name, id or unique prefix of an id.
        job: String,
    },
    /// `Reply<JobView>`, then a stream of [`super::MoveEvent`].
    Move {
        /// Name, id or unique prefix of an id.
        job: String,
        /// Target node.
        node: String,
        /// Where the job's sockets are to be.
        #[serde(default)]
        sockets: SocketPlace,
    },
    /// As [`DaemonRequest::Move`], with the files that the job has open and those beneath these directories.
    MoveWithFiles {
        /// Name, id or unique prefix of an id.
        job: String,
        /// Target node.
        node: String,
        /// Absolute paths of directories on the job's node.
        volumes: Vec<String>,
    },
    /// From the shim of a paused job whose files are copied. `Reply<()>`: the last round is durable at the target.
    LastFiles {
        /// Full id.
        job: String,
    },
    /// `Reply<CheckpointBegun>`, then a stream of [`super::MoveEvent`]: the job moves to a file. The client at the other end of the
    /// connection that comes with the answer takes the place of a target's shim.
    Checkpoint {
        /// Name, id or unique prefix of an id.
        job: String,
    },
    /// `Reply<RestoreBegun>`: the client takes the place of a source's shim.
    Restore(Box<super::RestoreRequest>),
    /// `Reply<()>`: gives up the name and the addresses of a job that is in a file.
    GiveUpRestore {
        /// Full id.
        job: String,
    },
    /// From the shim of a job's source, which has the target's promise never to run the job. `Reply<TransferReply>`: as
    /// [`DaemonRequest::Transfer`] from the source to itself, also if the target is the owner by now.
    Reclaim {
        /// Full id.
        job: String,
        /// The epoch at which the job was the source's.
        from_epoch: u64,
        /// The node that has the job's sockets, if that is another.
        home: Option<String>,
    },
    /// `Reply<ResolvedMove>`: ends a move that the directory doesn't decide, because it is silent.
    ResolveMove {
        /// Name, id or unique prefix of an id.
        job: String,
        /// The target, if it is off for good.
        gone: Option<String>,
    },
    /// `Reply<DrainReport>`, then a stream of [`super::DrainEvent`] unless the report has an outcome. When the client
    /// disconnects, moves that have begun go on, no other begins, and the node stays drained.
    Drain(super::DrainRequest),
    /// `Reply<bool>`: lets a node take jobs again. Whether it was drained.
    Undrain {
        /// The node; the one that is asked when missing.
        node: Option<String>,
    },
    /// `Reply<DoctorReport>`: what is wrong with a node.
    Doctor {
        /// The node; the one that is asked when missing.
        node: Option<String>,
    },
    /// From a shim. `Reply<Option<JobOwner>>`: the job's owner, according to the directory.
    Owner {
        /// Job id.
        job: String,
    },
    /// From a shim. `Reply<TransferReply>`: the compare-and-swap of the job's owner from (`from_node`, `from_epoch`) to
    /// (`to_node`, `from_epoch + 1`). May be sent again after [`TransferReply::Unknown`]: if that very transfer was
    /// already made, the answer is `Won`.
    Transfer {
        /// Job id.
        job: String,
        /// Epoch at which the source owns the job.
        from_epoch: u64,
        /// The source.
        from_node: String,
        /// The new owner; `from_node` itself to fence the target off after an abort.
        to_node: String,
        /// The node that has the job's sockets afterwards, if that is not `to_node`.
        #[serde(default)]
        home: Option<String>,
    },
    /// A request about the cluster's addresses, which names its own answer.
    Addresses(AddressRequest),
    /// A request about who belongs to the cluster, which names its own answer.
    Membership(super::MembershipRequest),
    /// `Reply<Migrated>`: moves the directory from the node that serves it to an etcd.
    MigrateDirectory {
        /// The new place, as [`cluster_addr::etcd::Place`] reads it.
        to: String,
    },
    /// `Reply<Backup>`: a copy of the directory.
    Backup,
    /// From a shim, after `exit.json` was written. `Reply<()>`. Only speeds up what the daemon finds out by itself.
    JobExited {
        /// Job id.
        job: String,
        /// How it ended.
        exit: Exit,
    },
    /// [`DaemonRequest::Run`] for a job with volumes or private directories.
    RunWithStorage(Box<RunRequest>, super::StorageRequest),
    /// [`DaemonRequest::Move`] with any options.
    Migrate {
        /// Name, id or unique prefix of an id.
        job: String,
        /// Target node.
        node: String,
        /// The options.
        options: super::MigrationOptions,
    },
    /// `Reply<MigrationCheck>`: what [`DaemonRequest::Migrate`] would do. Nothing is changed.
    CheckMigration {
        /// Name, id or unique prefix of an id.
        job: String,
        /// Target node.
        node: String,
        /// The options.
        options: super::MigrationOptions,
    },
    /// [`DaemonRequest::Drain`] with options for each migration.
    DrainWithOptions(super::DrainRequest, super::MigrationOptions),
    /// From the shim of a job whose memory took long to copy. `Reply<()>`: another round of its files is at the target.
    MoreFiles {
        /// Full id.
        job: String,
    },
    /// From the shim of a paused job that holds files which its plan lacks. `Reply<Vec<Obstacle>>`: without obstacles, the target has them.
    LateFiles {
        /// Full id.
        job: String,
        /// The files.
        files: Vec<super::HeldFile>,
    },
    /// `Reply<Option<StorageSnapshot>>`: the state of a job's files when it was last paused for a checkpoint.
    CheckpointStorage {
        /// Full id.
        job: String,
    },
    /// [`DaemonRequest::Restore`] for a file that records the state of the job's files.
    RestoreWithStorage {
        /// The job.
        request: Box<super::RestoreRequest>,
        /// That state.
        snapshot: super::StorageSnapshot,
        /// See [`super::StorageRequest::allow_stale_ms`].
        allow_stale_ms: Option<u64>,
    },
    /// A request about volumes, which names its own answer.
    Volumes(super::VolumeRequest),
}

/// A job to start.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunRequest {
    /// Name; made from the program's name when missing.
    pub name: Option<String>,
    /// Program and arguments.
    pub argv: Vec<String>,
    /// The whole environment.
    pub env: Vec<(String, String)>,
    /// Absolute working directory.
    pub cwd: String,
    /// Where to start it; this node when missing.
    pub node: Option<String>,
    /// The name of a reservation, or an address of the cluster; any address when missing.
    #[serde(default)]
    pub address: Option<String>,
    /// As whom to start it: `USER[:GROUP]`, names or numbers of its node. Root when missing.
    #[serde(default)]
    pub user: Option<String>,
    /// What it may do and use.
    #[serde(default)]
    pub isolation: Isolation,
    /// Whether to start it anew on another node should its own be lost. The cluster's directory has all of this request then.
    #[serde(default)]
    pub restart: bool,
    /// The id of the lost job whose place it takes.
    #[serde(default)]
    pub in_place_of: Option<String>,
}

impl RunRequest {
    /// Whether an older daemon, which knows none of this, would start the job with more rights than it should have.
    pub fn is_restricted(&self) -> bool {
        self.user.is_some() || self.isolation != Isolation::default()
    }
}

impl fmt::Debug for RunRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let RunRequest { name, argv, env, cwd, node, address, user, isolation, restart, in_place_of } = self;
        f.debug_struct("RunRequest")
            .field("name", name)
            .field("argv", argv)
            .field("env", &names_only::hide(env))
            .field("cwd", cwd)
            .field("node", node)
            .field("address", address)
            .field("user", user)
            .field("isolation", isolation)
            .field("restart", restart)
            .field("in_place_of", in_place_of)
            .finish()
    }
}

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

/// Answer to [`DaemonRequest::MigrateDirectory`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migrated {
    /// The directory's new place.
    pub to: String,
    /// Number of records moved.
    pub records: usize,
    /// For how long changes were refused, in milliseconds.
    pub held_ms: u64,
}

/// How a request ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply<T> {
    /// The request succeeded.
    Ok(T),
    /// The request failed.
    Error(ApiError),
}

impl<T> From<Result<T, ApiError>> for Reply<T> {
    fn from(result: Result<T, ApiError>) -> Self {
        match result {
            Ok(value) => Reply::Ok(value),
            Err(error) => Reply::Error(error),
        }
    }
}

impl<T> From<Reply<T>> for Result<T, ApiError> {
    fn from(reply: Reply<T>) -> Self {
        match reply {
            Reply::Ok(value) => Ok(value),
            Reply::Error(error) => Err(error),
        }
    }
}

/// The status of a daemon.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DaemonStatus {
    /// Its node's name.
    pub node: String,
    /// Its version.
    pub version: String,
    /// The cluster's id, once the daemon has joined one.
    pub cluster: Option<String>,
    /// The cluster's prefixes with commas between, once the daemon has joined one.
    pub prefix: Option<String>,
    /// Where it listens for peers.
    pub peer: SocketAddr,
    /// Process id.
    pub pid: u32,
    /// Whether the directory answers.
    pub directory: DirectoryHealth,
}

/// Whether the directory answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DirectoryHealth {
    /// This daemon serves the directory.
    Local,
    /// Another node serves the directory, and answers.
    Remote {
        /// Address of that node's daemon.
        peer: SocketAddr,
    },
    /// An etcd has the directory, and answers.
    Etcd {
        /// The place of the etcd.
        place: String,
    },
    /// An etcd has the directory, and no member answers.
    EtcdUnreachable {
        /// The place of the etcd.
        place: String,
        /// The error.
        reason: String,
    },
    /// Another node serves the directory, and does not answer.
    Unreachable {
        /// Address of that node's daemon.
        peer: SocketAddr,
        /// The error.
        reason: String,
    },
}

/// State of a job for listings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// Being launched.
    Starting,
    /// Runs.
    Running,
    /// On its way from its node to another.
    Moving,
    /// Ended.
    Exited,
    /// Its node does not answer.
    Unreachable,
    /// In a file (`migd checkpoint`). It runs on no node.
    InFile,
}

/// A job in listings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobView {
    /// Unique for ever.
    pub id: String,
    /// Unique among the jobs that run.
    pub name: String,
    /// Program and arguments.
    pub argv: Vec<String>,
    /// When it was started, milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The job's IPv4 address (the last one, if the job has ended).
    pub address: Ipv4Addr,
    /// The job's IPv6 address, if the cluster has an IPv6 prefix.
    pub address6: Option<Ipv6Addr>,
    /// The node where the job is.
    pub node: String,
    /// Its epoch.
    pub epoch: u64,
    /// Its state.
    pub state: JobState,
    /// Where the job's addresses and sockets are, if on another node.
    pub home: Option<HomeView>,
    /// The target, while it moves.
    pub moving_to: Option<String>,
    /// How it ended, when it did.
    pub exit: Option<Exit>,
    /// When it ended, milliseconds since the Unix epoch.
    pub finished_ms: Option<u64>,
    /// Whether it had used up the memory that it may use.
    #[serde(default)]
    pub out_of_memory: bool,
    /// Process id of the job's first process on its node, while the job runs.
    pub pid: Option<i32>,
    /// The release of the job's shim, if that is another than its daemon's. A move renews the shim.
    #[serde(default)]
    pub shim_release: Option<String>,
    /// Whether nobody reaches it any more, because its addresses are others' by now.
    #[serde(default)]
    pub cut_off: bool,
}

/// Answer to [`DaemonRequest::Jobs`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobList {
    /// The jobs of the cluster.
    pub jobs: Vec<JobView>,
    /// What could not be found out (a node or the directory does not answer), one sentence each.
    pub warnings: Vec<String>,
}

/// A node in listings.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeView {
    /// Its name.
    pub name: String,
    /// Where its daemon listens.
    pub peer: SocketAddr,
    /// Whether it answers.
    pub alive: bool,
    /// Milliseconds since the node last answered, if it ever did.
    pub last_seen_ms: Option<u64>,
    /// Whether it serves the directory.
    pub directory: bool,
    /// Jobs it owns.
    pub jobs: usize,
    /// Its version, when it answers.
    pub version: Option<String>,
    /// Whether it takes no jobs, because it was drained.
    #[serde(default)]
    pub drained: bool,
    /// The way there from the node that was asked; `None` for that node itself.
    #[serde(default)]
    pub way: Option<NodeWay>,
    /// The longest packet on that way, in bytes, once it is known.
    #[serde(default)]
    pub mtu: Option<u32>,
}

/// How packets for jobs get to another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeWay {
    /// Over a common link.
    Link,
    /// Through the tunnel between nodes.
    Tunnel,
}

/// Answer to [`DaemonRequest::Nodes`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeList {
    /// The nodes.
    pub nodes: Vec<NodeView>,
    /// What could not be found out, one sentence each.
    pub warnings: Vec<String>,
}

/// Answer to [`DaemonRequest::Inspect`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobInspection {
    /// As in the listing.
    #[serde(flatten)]
    pub job: JobView,
    /// What it was started with, when its node answers.
    pub spec: Option<JobSpec>,
    /// What the shim reports: processes, sockets, memory, and obstacles to a move.
    pub detail: Option<serde_json::Value>,
}

/// The answer to [`DaemonRequest::Ask`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobAnswer {
    /// The job, as messages name it.
    pub job: String,
    /// The node where it is.
    pub node: String,
    /// The answer of the job's shim.
    pub answer: serde_json::Value,
}

/// Answer to [`DaemonRequest::Sockets`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct SocketListing {
    /// Name of the job.
    pub job: String,
    /// The node where its sockets are.
    pub node: String,
    /// Its sockets.
    pub sockets: Vec<SocketDescription>,
}

/// Answer to [`DaemonRequest::Owner`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobOwner {
    /// The node that owns the job.
    pub node: String,
    /// The epoch of that ownership.
    pub epoch: u64,
}

/// Answer to [`DaemonRequest::ResolveMove`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedMove {
    /// The job's id.
    pub id: String,
    /// The job's name.
    pub name: String,
    /// The node where it runs.
    pub node: String,
}

/// Answer to [`DaemonRequest::Transfer`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferReply {
    /// The requested transfer was made, now or by an earlier attempt.
    Won {
        /// The epoch now.
        epoch: u64,
    },
    /// The transfer was not made and never will be: the job has this owner.
    Lost {
        /// Owner; none when the job is gone from the directory.
        owner: Option<String>,
        /// The epoch now; 0 when gone.
        epoch: u64,
    },
    /// This request certainly changed nothing, though another one may: the directory can't be reached, or is out of space. Shims of the first
    /// release take it for [`TransferReply::Unknown`].
    NotMade {
        /// Why.
        reason: String,
    },
    /// The transfer may or may not have been made. Keep the job frozen, and ask again.
    Unknown {
        /// Why.
        reason: String,
    },
}
