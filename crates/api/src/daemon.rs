//! Requests to a daemon, and their smaller responses.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::addresses::AddressRequest;
use crate::isolation::{Isolation, names_only};
use crate::job::{Exit, SocketPlacement};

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
    /// `Reply<JobResponse>`: a question to the job itself.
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
        sockets: SocketPlacement,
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
    /// `Reply<StoreMigrationReport>`: moves the directory from the node that serves it to an etcd.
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

/// Answer to [`DaemonRequest::MigrateDirectory`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoreMigrationReport {
    /// The directory's new place.
    pub to: String,
    /// Number of records moved.
    pub records: usize,
    /// For how long changes were refused, in milliseconds.
    pub held_ms: u64,
}

/// The answer to [`DaemonRequest::Ask`].
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct JobResponse {
    /// The job, as messages name it.
    pub job: String,
    /// The node where it is.
    pub node: String,
    /// The answer of the job's shim.
    pub answer: serde_json::Value,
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
