//! Requests of the daemon to a shim.
//!
//! The daemon makes the listening socket `shim.sock` and starts the shim with it as standard input ([`shim_listener`]).
//! So the socket exists before the shim runs, and a request made meanwhile waits in its queue. The shim's standard
//! error is `shim.log`, and its working directory `/`; it leads a session of its own.
//!
//! A job's environment may have secrets, so it is in no file: the shim finds it in memory, as its standard output
//! ([`EnvironmentFile`]).

use std::fs::File;
use std::io::{self, Read, Seek, Write};
use std::os::fd::{AsFd, OwnedFd};

use serde::{Deserialize, Serialize};

use identity::{Fingerprint, LinkKey};

use crate::job::{Exit, HomeView, NodeAddress, SocketPlacement};
use crate::reply::ApiError;

/// A request to a shim, the first frame on each connection to `shim.sock`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShimRequest {
    /// Answered by `Reply<ShimStatus>`.
    Status,
    /// Answered by `Reply<JobFile>`: what the shim was started with, for a daemon that can no longer read the job's
    /// directory.
    File,
    /// Answered by `Reply<serde_json::Value>`: processes, sockets, memory and obstacles to a move, as
    /// shown by `migd inspect`.
    Inspect,
    /// Answered by `Reply<Vec<SocketDescription>>`.
    Sockets,
    /// Puts back the job's routes and proxy entries, which somebody may have removed. Answered by `Reply<()>`.
    RepairLinks {
        /// Whether neighbours are to be told once more where the job is.
        announce: bool,
    },
    /// Removes the job's routes and proxy entries for good, because its addresses are others' by now. Answered by `Reply<()>`.
    GiveUpAddresses,
    /// Records packets. Answered by `Reply<()>`, then a stream of [`super::CaptureEvent`].
    Capture {
        /// Identifies the recording, which continues under this number after a move.
        number: u64,
        /// Bytes kept of each packet.
        snap_length: u32,
    },
    /// Answered by `Reply<()>`. The signal goes to the job's first process.
    Kill {
        /// Signal number.
        signal: i32,
    },
    /// Answered by `Reply<()>`, then a stream of [`super::AttachEvent`]; with `input` the other side sends
    /// [`super::AttachInput`] frames.
    Attach {
        /// Where in the output to begin; see [`super::Output::offset`]. An offset beyond the end means the end.
        from_offset: u64,
        /// Whether to continue after the present output ([`super::AttachEvent::CaughtUp`] otherwise).
        follow: bool,
        /// Whether input frames will be sent.
        input: bool,
    },
    /// Answered by a stream of [`ShimEvent`] without end: the daemon keeps one such connection to each shim. The first
    /// event says how the launch ended (`Running` or `Failed`), as soon as that is known; for a job to be received it
    /// is `Receiving`, followed by `Running` after the commit. When the connection ends without a final event, the shim
    /// died.
    Watch,
    /// Moves the job away. Comes with one descriptor: the stream to the target's shim, right after the target's daemon
    /// accepted. Answered by a stream of [`super::MoveEvent`]. Closing the connection does not cancel the move.
    MoveOut {
        /// The target.
        target: NodeAddress,
        /// The epoch at which this node owns the job.
        epoch: u64,
        /// Where the job's sockets are to be.
        #[serde(default)]
        sockets: SocketPlacement,
    },
    /// As [`ShimRequest::MoveOut`], for a job whose files travel with it. Once it stands still, the shim sends
    /// [`super::DaemonRequest::LastFiles`].
    MoveOutWithFiles {
        /// The target.
        target: NodeAddress,
        /// The epoch at which this node owns the job.
        epoch: u64,
        /// Paths of the files, and of directories with all that is beneath them: the target need not have them.
        files: Vec<String>,
    },
    /// Answered by `Reply<Vec<OpenFile>>`: the files that the job has open, without programs and libraries.
    OpenFiles,
    /// Comes with one descriptor: the line from another node's shim, to which the job's process may move while this
    /// node is, or is about to be, the job's home (docs/network.md). Answered by `Reply<()>` when this shim expects the
    /// line.
    Line {
        /// The other node.
        from: NodeAddress,
        /// The epoch at which the move starts.
        epoch: u64,
    },
    /// Receives the job. Comes with one descriptor, the stream to the source's shim. If the job's sockets are, or stay,
    /// on another node, a second one is the line to that node. Answered by `Reply<()>`; the watchers learn how the move
    /// ends.
    Receive {
        /// The source.
        source: NodeAddress,
    },
    /// One of the three requests above, whose connections are to be encrypted: a key for each descriptor that comes with
    /// it. A shim of an earlier release doesn't know this request, and so sends nothing in clear.
    Encrypted {
        /// The keys, in the order of the descriptors; none for a connection in clear.
        keys: Vec<Option<LinkKey>>,
        /// Which nodes are at the other ends, by the keys of their certificates.
        #[serde(default)]
        nodes: Vec<Option<Fingerprint>>,
        /// The request.
        request: Box<ShimRequest>,
    },
    /// Ends the connections to the shims of nodes that were expelled. Answered by `Reply<()>`.
    EndLinks {
        /// The nodes, by the keys of their certificates.
        nodes: Vec<Fingerprint>,
    },
    /// Ends the shim of a job that is still being received and not committed (the source went away before the move
    /// began). `Reply<()>`; refused when the job runs here.
    Cancel,
}

impl ShimRequest {
    /// The request with a key, and the node at the other end, for each descriptor that comes with it.
    pub fn encrypted(self, keys: Vec<Option<LinkKey>>, nodes: Vec<Option<Fingerprint>>) -> Self {
        if keys.iter().any(Option::is_some) { Self::Encrypted { keys, nodes, request: Box::new(self) } } else { self }
    }
}

/// A file that a job has open.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct OpenFile {
    /// Its path.
    pub path: String,
    /// The job only appends to it.
    pub is_log: bool,
}

/// A job as its shim sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShimStatus {
    /// The job.
    pub id: String,
    /// What the shim is doing.
    pub state: ShimState,
    /// The epoch at which the shim believes that its node owns the job.
    pub epoch: u64,
    /// The shim's own process id.
    pub shim_pid: u32,
    /// The job's first process, in the shim's namespace.
    pub pid: Option<i32>,
    /// Bytes of output so far.
    pub output_bytes: u64,
    /// Where the job's sockets are, if on another node.
    pub home: Option<HomeView>,
    /// The shim's release; missing in the first one.
    #[serde(default)]
    pub release: Option<String>,
}

/// What a shim is doing.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShimState {
    /// The job is being launched.
    Starting,
    /// The job runs.
    Running,
    /// The job is on its way to another node, running or frozen.
    Moving {
        /// Target node.
        to: String,
    },
    /// The job is on its way here.
    Receiving,
    /// The job runs on another node; its sockets are here.
    Home {
        /// The other node.
        process: String,
    },
    /// The job ended.
    Exited(Exit),
}

/// An event that a shim reports to its watchers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ShimEvent {
    /// The shim waits for the stream, or is receiving the job.
    Receiving,
    /// The job runs here at this epoch.
    Running {
        /// Epoch.
        epoch: u64,
    },
    /// The job runs on the node `to`; its sockets stay here.
    Home {
        /// The owner.
        to: String,
        /// Its epoch.
        epoch: u64,
    },
    /// A move away from this node began.
    Moving {
        /// Target node.
        to: String,
    },
    /// The job could not be started or received. Final.
    Failed(ApiError),
    /// The job ended. Final.
    Exited(Exit),
    /// The node `to` owns the job now, and this shim has discarded it. Final.
    Moved {
        /// The new owner.
        to: String,
        /// Its epoch.
        epoch: u64,
    },
}

/// The environment of a job that is to be started, in memory that daemon and shim share.
#[derive(Debug)]
pub struct EnvironmentFile(File);

impl EnvironmentFile {
    /// For the daemon: writes the environment.
    ///
    /// # Errors
    /// As memfd_create(2) and write(2).
    pub fn create(environment: &[(String, String)]) -> io::Result<EnvironmentFile> {
        let mut file = File::from(rustix::fs::memfd_create("environment", rustix::fs::MemfdFlags::CLOEXEC)?);
        file.write_all(&serde_json::to_vec(environment)?)?;
        Ok(EnvironmentFile(file))
    }

    /// For the shim: takes the environment out of its standard output.
    ///
    /// # Errors
    /// When that is something else.
    pub fn take() -> io::Result<Vec<(String, String)>> {
        let mut file = File::from(io::stdout().as_fd().try_clone_to_owned()?);
        let mut text = Vec::new();
        file.rewind()?;
        file.read_to_end(&mut text)?;
        file.set_len(0)?;
        crate::frame::decode(&text)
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
