//! Requests to a daemon, and the responses that belong to no other module.

use serde::{Deserialize, Serialize};

use crate::cluster::addresses::AddressRequest;
use crate::jobs::definition::JobDefinition;
use crate::process::job::{Exit, SocketPlacement};
use crate::process::run_request::RunRequest;

/// The wire format of a [`Request`](crate::Request): the first frame on each connection to `control.sock`. It includes
/// the forms of earlier releases. New operations extend the nested enums that are non-exhaustive.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DaemonRequest {
    /// Reports the daemon's status. Reply: `DaemonStatus`.
    Status,
    /// Starts a job. Reply: `JobView`, once its program has been executed.
    Run(RunRequest),
    /// [`DaemonRequest::Run`] for a [restricted](RunRequest::is_restricted) job. It is a separate variant, so that an
    /// older daemon rejects it instead of ignoring the restrictions.
    RunRestricted(RunRequest),
    /// Lists the cluster's jobs. Reply: `JobListing`.
    Jobs {
        /// Whether to include jobs that have exited.
        all: bool,
    },
    /// Lists the cluster's nodes. Reply: `NodeList`.
    Nodes,
    /// Reports the load of all nodes and jobs. Reply: [`crate::jobs::stats::ClusterStats`].
    Stats,
    /// Describes a job in detail. Reply: `JobEntry<JobInspection>`, which also decodes as a `JobInspection`.
    Inspect {
        /// The job's name, ID or unique ID prefix.
        job: String,
    },
    /// Forwards a request to a job's shim. Reply: `JobResponse`.
    Ask {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// A [`crate::ShimRequest`] that has a single response. The daemon forwards it without decoding it.
        question: serde_json::Value,
    },
    /// Lists the cluster's migrations. Reply: `MigrationHistory`.
    History(crate::HistoryQuery),
    /// Streams the cluster's events. Reply: `()`, then a [`crate::EventBatch`] with the past events, and further ones if
    /// the query follows.
    Events(crate::EventQuery),
    /// Lists a job's sockets; sent by the command line of release 0.1.0. Reply: `SocketListing`.
    Sockets {
        /// The job's name, ID or unique ID prefix.
        job: String,
    },
    /// Captures a job's packets. Reply: `JobView`, then [`crate::CaptureEvent`]s until the job exits, across
    /// migrations.
    Capture {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// A unique ID for the capture, chosen by the client.
        number: u64,
        /// Maximum number of bytes captured per packet.
        snap_length: u32,
    },
    /// Attaches to a job's standard streams. Reply: `JobView`, then [`crate::AttachEvent`]s until the job exits. The
    /// stream continues across migrations, so [`crate::AttachEvent::Moved`] is only informational. The client may send
    /// [`crate::AttachInput`] frames.
    Attach {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// The byte offset in the output at which to start.
        from_offset: u64,
        /// Whether input frames will be sent.
        input: bool,
    },
    /// Reads a job's log. Reply: `JobView`, then [`crate::AttachEvent`]s as for `Attach`.
    Logs {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// Whether to continue until the job exits.
        follow: bool,
        /// Return only this many lines from the end.
        tail: Option<u64>,
    },
    /// Looks up when a job wrote its output. Reply: [`host::job_log::Times`].
    LogTimes {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// Where in the output to begin.
        from: host::job_log::Cursor,
    },
    /// Sends a signal to a job. Reply: `()`.
    Kill {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// Signal number.
        signal: i32,
    },
    /// Removes a job that has exited. Reply: `()`.
    Remove {
        /// The job's name, ID or unique ID prefix.
        job: String,
    },
    /// Migrates a job. Reply: `JobView`, then [`crate::MigrationEvent`]s.
    Move {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// Target node.
        node: String,
        /// Whether the job's sockets migrate with it.
        #[serde(default)]
        sockets: SocketPlacement,
    },
    /// Like [`DaemonRequest::Move`], and also copies the job's open files and the directories in `volumes`.
    MoveWithFiles {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// Target node.
        node: String,
        /// Absolute paths of directories on the job's node.
        volumes: Vec<String>,
    },
    /// Sent by the shim of a paused job to start the last round of copying its files. Reply: `()`, once the files are
    /// durable on the target.
    LastFiles {
        /// The job's full ID.
        job: String,
    },
    /// Checkpoints a job to a file. Reply: `CheckpointBegun`, then [`crate::MigrationEvent`]s. On the connection passed with
    /// the reply, the client acts as the target shim of a migration.
    Checkpoint {
        /// The job's name, ID or unique ID prefix.
        job: String,
    },
    /// Restores a job from a file; the client acts as the source shim of a migration. Reply: `RestoreBegun`.
    Restore(Box<crate::RestoreRequest>),
    /// Releases the name and addresses of a job that is in a checkpoint file. Reply: `()`.
    GiveUpRestore {
        /// The job's full ID.
        job: String,
    },
    /// Sent by a source shim after the target has promised never to run the job. Like a [`DaemonRequest::Transfer`]
    /// from the source to itself, but also succeeds if the target has become the owner. Reply: `TransferReply`.
    Reclaim {
        /// The job's full ID.
        job: String,
        /// The epoch at which the source owned the job.
        from_epoch: u64,
        /// The job's home node, if that is not the source.
        home: Option<String>,
    },
    /// Resolves a migration that is stuck because the cluster store is unreachable. Reply: `ResolvedMove`.
    ResolveMove {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// The target's name, if the operator confirms that it is permanently down.
        gone: Option<String>,
    },
    /// Drains a node. Reply: `DrainReport`, then [`crate::DrainEvent`]s unless the report has an outcome. If the client
    /// disconnects, running migrations continue, no new ones start, and the node stays drained.
    Drain(crate::DrainRequest),
    /// Lets a drained node accept jobs again. Reply: `bool`, whether it was drained.
    Undrain {
        /// The node; defaults to the node that receives the request.
        node: Option<String>,
    },
    /// A request about the placement of jobs.
    Placement(crate::PlacementRequest),
    /// Checks a node for problems. Reply: `DoctorReport`.
    Doctor {
        /// The node; defaults to the node that receives the request.
        node: Option<String>,
    },
    /// Sent by a shim to read a job's owner from the cluster store. Reply: `Option<JobOwner>`.
    Owner {
        /// Job ID.
        job: String,
    },
    /// Sent by a shim to compare-and-swap the job's owner from (`from_node`, `from_epoch`) to (`to_node`, `from_epoch +
    /// 1`). Reply: `TransferReply`. May be retried after [`TransferReply::Unknown`]: if the same transfer was already
    /// applied, the reply is `Won`.
    Transfer {
        /// Job ID.
        job: String,
        /// Epoch at which the source owns the job.
        from_epoch: u64,
        /// The source.
        from_node: String,
        /// The new owner; `from_node` itself to fence the target off after an abort.
        to_node: String,
        /// The job's home node after the transfer, if that is not `to_node`.
        #[serde(default)]
        home: Option<String>,
    },
    /// A request about the cluster's addresses.
    Addresses(AddressRequest),
    /// A request about the cluster's membership.
    Membership(crate::MembershipRequest),
    /// Migrates the cluster store from the embedded backend to etcd. Reply: `StoreMigrationReport`.
    MigrateDirectory {
        /// The new location, in the text form of `cluster_addr::store::etcd::EtcdLocation`.
        to: String,
    },
    /// Backs up the cluster store. Reply: `Backup`.
    Backup,
    /// Sent by a shim after it has written `exit.json`. This is only an optimization: the daemon also detects the exit
    /// without it. Reply: `()`.
    JobExited {
        /// Job ID.
        job: String,
        /// How the job exited.
        exit: Exit,
    },
    /// [`DaemonRequest::Run`] for a job with volumes or private directories.
    RunWithStorage(Box<RunRequest>, crate::StorageRequest),
    /// [`DaemonRequest::RunWithStorage`] for a job with published ports or access rules.
    RunWithNetwork(Box<RunRequest>, crate::StorageRequest, crate::NetworkRules),
    /// [`DaemonRequest::Run`] for any job; see [`DaemonRequest::run`].
    RunDefined(Box<JobDefinition>),
    /// Stops, starts or updates a job. Reply: `LifecycleReport`.
    Lifecycle {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// The operation.
        request: crate::LifecycleRequest,
    },
    /// A request about the cluster's gateways.
    Gateways(crate::GatewayRequest),
    /// A request about balancing or lent nodes, which names its reply.
    Balance(Box<crate::BalanceRequest>),
    /// [`DaemonRequest::Move`] with any options.
    Migrate {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// Target node.
        node: String,
        /// The options.
        options: crate::MigrationOptions,
    },
    /// A dry run of [`DaemonRequest::Migrate`], which changes nothing and takes about a second. Reply: `MigrationCheck`.
    CheckMigration {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// Target node.
        node: String,
        /// The options.
        options: crate::MigrationOptions,
    },
    /// [`DaemonRequest::Drain`] with options for each migration.
    DrainWithOptions(crate::DrainRequest, crate::MigrationOptions),
    /// Sent by a shim after a long pre-copy of memory, to copy another round of the job's files. Reply: the
    /// round's duration and bytes.
    MoreFiles {
        /// The job's full ID.
        job: String,
    },
    /// Sent by the shim of a paused job that uses files missing from its `FilePlan`. Reply: `Vec<Obstacle>`, which is
    /// empty if the target has the files.
    LateFiles {
        /// The job's full ID.
        job: String,
        /// The files.
        files: Vec<crate::HeldFile>,
    },
    /// Reads the state that a job's files had at its last checkpoint. Reply: `Option<StorageSnapshot>`.
    CheckpointStorage {
        /// The job's full ID.
        job: String,
    },
    /// [`DaemonRequest::Restore`] for a checkpoint that records the state of the job's files.
    RestoreWithStorage {
        /// The job.
        request: Box<crate::RestoreRequest>,
        /// The recorded state of the job's files.
        snapshot: crate::StorageSnapshot,
        /// See [`crate::StorageRequest::allow_stale_ms`].
        allow_stale_ms: Option<u64>,
    },
    /// A request about volumes.
    Volumes(crate::VolumeRequest),
    /// Sends or receives a tar stream, on any node. Reply: `()`, with the socket that carries it.
    Archive(Box<crate::jobs::archive::ArchiveRequest>),
    /// A request about the node's images.
    Images(crate::ImageRequest),
    /// Sent by a shim to open an additional connection to the other shim of its migration. Reply: `(Option<LinkKey>,
    /// Option<Fingerprint>)`, the connection's key and peer, with one file descriptor. The error is
    /// [`NotFound`](crate::ErrorKind::NotFound) if that node has no shim for the job.
    OpenChannel {
        /// The job's full ID.
        job: String,
        /// The other shim's node.
        node: String,
        /// The connection's purpose.
        channel: crate::Channel,
    },
    /// Connects to a TCP port on a job's loopback, on any node. Reply: the job's name, with a socket that carries the
    /// connection (see [`crate::requests::port_forward`]).
    PortForward {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// The port. Without one, the daemon only checks that the job's ports can be forwarded, and passes no socket.
        port: Option<u16>,
    },
    /// Starts or resumes a command in a job, or resizes the job's terminal, on any node. Reply:
    /// [`crate::process::exec::ExecReply`].
    Exec {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// The request.
        request: crate::process::exec::ExecRequest,
    },
    /// Begins to replace a job's processes. Reply: [`crate::jobs::upgrade::UpgradeBegun`].
    Upgrade {
        /// The job's name, ID or unique ID prefix.
        job: String,
        /// The new version, and how to switch to it.
        options: Box<crate::jobs::upgrade::UpgradeOptions>,
    },
    /// Sent by a shim after an upgrade, so that later starts of the job use the new version. Reply: `()`.
    Upgraded {
        /// The job's full ID.
        job: String,
        /// The new version.
        change: crate::jobs::upgrade::VersionChange,
    },
    /// Aborts a job's migration. Reply: `ResolvedMove`, once the job is known to stay on its source.
    CancelMigration {
        /// The job's name, ID or unique ID prefix.
        job: String,
    },
    /// Sent by a shim that is receiving a job, so that its [`DaemonRequest::Transfer`] needs no new connection during
    /// the pause. No reply; the actual request follows on the connection at any time.
    Hold,
}

/// Response to [`DaemonRequest::MigrateDirectory`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreMigrationReport {
    /// The store's new location.
    pub to: String,
    /// Number of records copied.
    pub records: usize,
    /// How long writes were suspended, in milliseconds.
    pub held_ms: u64,
}

/// Response to [`DaemonRequest::Ask`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobResponse {
    /// The job's name, for use in messages.
    pub job: String,
    /// The node where it is.
    pub node: String,
    /// The shim's response.
    pub answer: serde_json::Value,
}

/// Response to [`DaemonRequest::Owner`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobOwner {
    /// The node that owns the job.
    pub node: String,
    /// The epoch of that ownership.
    pub epoch: u64,
}

/// Response to [`DaemonRequest::ResolveMove`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolvedMove {
    /// The job's ID.
    pub id: String,
    /// The job's name.
    pub name: String,
    /// The node where it runs.
    pub node: String,
}

/// Response to [`DaemonRequest::Transfer`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TransferReply {
    /// The transfer was applied, now or by an earlier attempt.
    Won {
        /// The epoch now.
        epoch: u64,
    },
    /// The transfer was not applied and never will be.
    Lost {
        /// The current owner; `None` if the job no longer exists in the store.
        owner: Option<String>,
        /// The current epoch; 0 if the job no longer exists.
        epoch: u64,
    },
    /// This attempt certainly changed nothing, because the store is unreachable or full. Another attempt may still be
    /// applied. Shims of release 0.1.0 treat this as [`TransferReply::Unknown`].
    NotMade {
        /// The reason.
        reason: String,
    },
    /// The transfer may or may not have been applied. Keep the job paused, and retry.
    Unknown {
        /// The reason.
        reason: String,
    },
}
