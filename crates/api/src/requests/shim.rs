//! Requests from the daemon to a shim, and the file descriptors that a shim is started with.
//!
//! The daemon creates the listening socket `shim.sock` and passes it as the shim's standard input ([`shim_listener`]).
//! The socket therefore exists before the shim runs, and early requests wait in its backlog. The shim's standard
//! error is `shim.log`, its working directory is `/`, and it is a session leader.
//!
//! A job's environment may contain secrets, so `job.json` has only its names: the daemon passes it in a memfd, as the
//! shim's standard output ([`EnvironmentFile`]).

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, OwnedFd};

use identity::{Fingerprint, LinkKey};
use serde::{Deserialize, Serialize};

use crate::JobId;
use crate::jobs::added_containers::ContainerAction;
use crate::jobs::upgrade::{UpgradeOptions, UpgradeStatus};
use crate::migration::figures::LinkQuality;
use crate::migration::limits::MigrationLimits;
use crate::migration::{Channel, FilePlan};
use crate::net::network_policy::NetworkPolicy;
use crate::process::exec::ShimExec;
use crate::process::health::HealthReport;
use crate::process::job::{Exit, HomeView, NodeAddress, SocketPlacement};
use crate::process::lease::Lease;
use crate::wire::reply::ApiError;

/// A request to a shim: the first frame on each connection to `shim.sock`. Each variant names the type in its
/// [`Reply`](crate::Reply).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShimRequest {
    /// Reports the job's status. Reply: [`ShimStatus`].
    Status,
    /// Sends a [`ShimStatus`], without a `Reply`, at once and whenever the job's main process or health changes. The
    /// shim closes the connection at its next [`ShimEvent`].
    WatchStatus,
    /// Returns the shim's startup parameters, for a daemon that can no longer read the job's directory. Reply:
    /// `JobFile`.
    File,
    /// Describes the job's processes, sockets, memory and obstacles, for `migd inspect`. Reply: `serde_json::Value`.
    Inspect,
    /// Lists the job's sockets. Reply: `Vec<SocketDescription>`.
    Sockets,
    /// Counts the job's TCP connections, in constant time. Reply: `Option<u64>`, `None` if they are on another node.
    Connections,
    /// Reports the job's published ports, access rules and connections through gateways. Reply: `JobNetwork`.
    Network,
    /// Reinstalls the job's routes and proxy neighbour entries, in case they were removed. Reply: `()`.
    RepairLinks {
        /// Whether to also announce the job's addresses to neighbours again.
        announce: bool,
    },
    /// Permanently removes the job's routes and proxy neighbour entries, because its addresses were reassigned. Reply:
    /// `()`.
    GiveUpAddresses,
    /// Captures packets. Reply: `()`, then [`crate::CaptureEvent`]s.
    Capture {
        /// The capture's ID, under which it continues after a migration.
        number: u64,
        /// Maximum number of bytes captured per packet.
        snap_length: u32,
    },
    /// Sends a signal to the job's main process. Reply: `()`.
    Kill {
        /// Signal number.
        signal: i32,
    },
    /// Replaces the job's resource limits. Reply: `()`.
    SetLimits(host::Limits),
    /// Streams the job's output. Reply: `()`, then [`crate::AttachEvent`]s. With `input`, the client sends
    /// [`crate::AttachInput`] frames.
    Attach {
        /// The [`crate::Output::offset`] at which to start. An offset beyond the end means the end.
        from_offset: u64,
        /// Whether to wait for more output, instead of finishing with [`crate::AttachEvent::CaughtUp`].
        follow: bool,
        /// Whether input frames will be sent.
        input: bool,
    },
    /// Subscribes to [`ShimEvent`]s; the daemon keeps one such connection to each shim. The first event is the result
    /// of the launch (`Running` or `Failed`). For an incoming job it is `Receiving`, followed by `Running` after the
    /// commit. If the connection closes without a final event, the shim has died.
    Watch,
    /// Passes one file descriptor: the relay connection from the shim on a migration's target. This node is, or is
    /// about to become, the job's home node (docs/internals/network.md). Reply: `()` if this shim expects the
    /// connection.
    Line {
        /// The other node.
        from: NodeAddress,
        /// The epoch at which the migration starts.
        epoch: u64,
    },
    /// Receives a migrating job. Passes the connection to the source's shim and, if the job's sockets are or stay on
    /// another node, the relay connection to that node. Reply: `()`. Watchers get the migration's outcome.
    Receive { source: NodeAddress },
    /// Wraps a request that passes connections, and adds a key for each.
    Encrypted {
        /// The keys, in the order of the file descriptors; `None` for an unencrypted connection.
        keys: Vec<Option<LinkKey>>,
        /// The fingerprints of the peer nodes' keys, in the same order.
        #[serde(default)]
        nodes: Vec<Option<Fingerprint>>,
        request: Box<ShimRequest>,
    },
    /// Closes the connections to shims on expelled nodes. Reply: `()`.
    EndLinks {
        /// The fingerprints of the expelled nodes' keys.
        nodes: Vec<Fingerprint>,
    },
    /// Terminates the shim of an incoming job that isn't committed, because the source disappeared before the migration
    /// began. Reply: `()`, or an error if the job already runs on this node.
    Cancel,
    /// Describes the running job. Only the plan's `covered` and `close_sockets` are used. Reply: [`crate::Survey`].
    Survey(FilePlan),
    /// Migrates the job. Passes the connection to the target's shim, which the target's daemon has just accepted. The
    /// shim responds with [`crate::MigrationEvent`]s, and closing the request's connection doesn't abort the migration.
    ///
    /// Once the job is paused, the shim sends
    /// [`crate::request::LastFiles`] if the plan has a last round, and [`crate::request::LateFiles`] for
    /// files that the plan lacks.
    Depart {
        target: NodeAddress,
        /// The epoch at which this node owns the job.
        epoch: u64,
        /// Whether the job's sockets migrate with it.
        sockets: SocketPlacement,
        plan: Box<FilePlan>,
        /// The connection's encryption key, and the fingerprint of the peer node.
        link: (Option<LinkKey>, Option<Fingerprint>),
        /// The limits. The timeout is the time that is left.
        #[serde(default)]
        limits: Box<MigrationLimits>,
    },
    /// Samples the running job for about a second, and predicts its migration without files. Reply: [`crate::Prediction`].
    Predict {
        /// The connection to the target.
        link: LinkQuality,
        limits: MigrationLimits,
    },
    /// Asks the shim to abort its outgoing migration, if there is one and it still can. Reply: `()`, at once.
    CancelDeparture,
    /// Passes one file descriptor: an additional connection from the other shim of the migration. Reply: `()`. The shim
    /// uses the connection only after the daemon has sent another `()`.
    Channel {
        /// The other shim's node.
        from: String,
        /// The connection's purpose.
        channel: Channel,
        /// As in [`ShimRequest::Depart`].
        link: (Option<LinkKey>, Option<Fingerprint>),
    },
    /// Begins an upgrade. Reply: [`UpgradeStatus`]. After an error the job is unchanged.
    BeginUpgrade(Box<UpgradeOptions>),
    /// Waits up to a second for the latest upgrade's status to differ from this one. Reply: [`UpgradeStatus`].
    FollowUpgrade(Box<UpgradeStatus>),
    /// Carries out the shim's part of an action. `name` is that of an added container, or `None` for the first. The job's
    /// files describe the container. Reply: `()`.
    Container { name: Option<String>, action: ContainerAction },
    /// As [`crate::ShimRequest::Attach`], until the container exits.
    AttachContainer {
        name: Option<String>,
        /// Where to start in its output.
        from_offset: u64,
        /// Whether to wait for more output.
        follow: bool,
        /// Whether input frames will be sent.
        input: bool,
    },
    /// As [`ShimRequest::Exec`], in the added container with this name. The request is an `Exec`.
    ExecInContainer(String, Box<ShimRequest>),
    /// Reply: [`crate::exec::ExecReply`]. [`crate::ErrorKind::Unavailable`] means that the job is migrating or has left
    /// the node.
    Exec(ShimExec),
    /// Connects to a TCP port of the job. Reply: `()`, with the socket. Without a port, the shim passes no socket.
    /// [`crate::ErrorKind::Unavailable`] means that the job is paused or has left the node.
    PortForward { port: Option<u16> },
    /// Stops all threads of the job, and replies `()`. The job resumes when the client sends `()` or disconnects, or
    /// after the timeout. A second reply is an error unless the job was still paused when `()` arrived.
    Pause { timeout_ms: u64 },
    /// Reply: the [`Lease`] that the shim enforces.
    GetLease,
    /// Replaces the lease, and replies as [`ShimRequest::GetLease`]. It is refused while the job runs on another node.
    SetLease(Lease),
    /// Mounts each [`crate::Bind`] again whose source in `storage.json` is no longer what the job sees. Reply: `()`.
    Rebind,
    /// Replaces the job's network policy. Reply, once it applies: `()`.
    SetNetworkPolicy(NetworkPolicy),
    /// Reports whether a thread of the job is runnable or waits for a disk. Reply: `bool`.
    IsBusy,
    /// See [`crate::stats::JobStats::socket_memory_bytes`]. Reply: `u64`.
    SocketMemory,
    /// Adds a line from migd to the job's standard error. Reply: `()`.
    Notice(String),
    /// Reads the job's record of files after a position. A new pass first waits for the operations so far. Reply:
    /// [`crate::FileRecordPage`].
    FileRecord { after: u64, is_new_pass: bool },
    /// Adds files to that record which the daemon has written for the job. Reply: `()`.
    NoteFiles(Vec<crate::FilePath>),
}

impl ShimRequest {
    /// Wraps the request in [`ShimRequest::Encrypted`] if any of its connections has a key.
    pub fn encrypted(self, keys: Vec<Option<LinkKey>>, nodes: Vec<Option<Fingerprint>>) -> Self {
        if keys.iter().any(Option::is_some) { Self::Encrypted { keys, nodes, request: Box::new(self) } } else { self }
    }
}

/// A job as its shim sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShimStatus {
    pub id: JobId,
    /// The shim's state.
    pub state: ShimState,
    /// The epoch at which the shim believes that its node owns the job.
    pub epoch: u64,
    /// The shim's own PID.
    pub shim_pid: u32,
    /// The PID of the job's main process, in the shim's PID namespace.
    pub pid: Option<i32>,
    /// Bytes of output so far.
    pub output_bytes: u64,
    /// The job's home node, if its sockets are on another node.
    pub home: Option<HomeView>,
    /// The shim's release; `None` for release 0.1.0.
    #[serde(default)]
    pub release: Option<String>,
    /// The node that still has pages of the job, during post-copy.
    #[serde(default)]
    pub pages_at: Option<String>,
    /// The job's health, if it has a check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<HealthReport>,
    /// Whether the job has sent `READY=1`, if this shim has started it with `--notify`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub has_notified: Option<bool>,
    /// Whether it serves [`ShimRequest::FileRecord`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_file_record: bool,
}

/// The state of a shim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShimState {
    /// The job is being launched.
    Starting,
    /// The job runs.
    Running,
    /// The job is migrating to another node; it may be running or paused.
    Moving {
        /// Target node.
        to: String,
    },
    /// The job is migrating to this node.
    Receiving,
    /// This is the job's home node: it keeps the sockets while the job runs on another node.
    Home {
        /// The node where the job's processes run.
        process: String,
    },
    /// The job has terminated.
    Exited(Exit),
}

/// An event that a shim reports to its watchers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShimEvent {
    /// The shim is waiting for the source's connection, or is receiving the job.
    Receiving,
    /// The job runs on this node.
    Running { epoch: u64 },
    /// The job runs on the node `to`; its sockets stay on this node.
    Home {
        /// The owner.
        to: String,
        epoch: u64,
    },
    /// A migration away from this node has started.
    Moving {
        /// Target node.
        to: String,
    },
    /// The job could not be started or received. Final.
    Failed(ApiError),
    /// The job has terminated. Final.
    Exited(Exit),
    /// The node `to` owns the job now, and this shim has discarded it. Final.
    Moved {
        /// The new owner.
        to: String,
        epoch: u64,
    },
}

/// A memfd that passes a new job's environment from the daemon to the shim.
#[derive(Debug)]
pub struct EnvironmentFile(File);

impl EnvironmentFile {
    /// Writes the environment to a new memfd. Called by the daemon.
    ///
    /// # Errors
    /// As memfd_create(2) and write(2).
    pub fn create(environment: &[(String, String)]) -> io::Result<EnvironmentFile> {
        let mut file = File::from(rustix::fs::memfd_create("environment", rustix::fs::MemfdFlags::CLOEXEC)?);
        file.write_all(&serde_json::to_vec(environment)?)?;
        Ok(EnvironmentFile(file))
    }

    /// Reads the environment from the memfd on standard output, and truncates it. Called by the shim.
    ///
    /// # Errors
    /// If standard output is not such a memfd.
    pub fn take() -> io::Result<Vec<(String, String)>> {
        let mut file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let mut text = Vec::new();
        file.rewind()?;
        file.read_to_end(&mut text)?;
        file.set_len(0)?;
        crate::wire::frame::decode(&text)
    }
}

impl From<EnvironmentFile> for OwnedFd {
    fn from(file: EnvironmentFile) -> OwnedFd {
        file.0.into()
    }
}

/// The listening socket that the daemon passed to this shim as standard input.
///
/// # Errors
/// When standard input is not a socket: the shim was not started by a daemon.
pub fn shim_listener() -> io::Result<std::os::unix::net::UnixListener> {
    let stdin = io::stdin().as_fd().try_clone_to_owned()?;
    let listener = std::os::unix::net::UnixListener::from(stdin);
    listener.local_addr()?;
    Ok(listener)
}
