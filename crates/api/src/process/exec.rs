//! `migd exec`: additional commands in a running job, and the job's own terminal.
//!
//! A successful [`ExecRequest::Start`] or [`ExecRequest::Resume`] passes a socket that leads to the job's shim. It
//! carries frames of [`ExecEvent`] and [`ExecInput`]. Each side keeps its data until the other has acknowledged it, and
//! skips what it has already received. So after a migration or a broken connection, the client resumes and both sides
//! send again. Neither side has more than [`WINDOW_BYTES`] unacknowledged, so both can always read.

use serde::{Deserialize, Serialize};

use crate::process::isolation::User;
use crate::process::job::Exit;
use crate::process::streams::Output;
use crate::wire::base64_bytes;

/// A sender stops reading its source while this many bytes are unacknowledged.
pub const WINDOW_BYTES: u64 = 256 << 10;

/// The size of a terminal, in characters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WindowSize {
    /// The height.
    pub rows: u16,
    /// The width.
    pub columns: u16,
}

impl Default for WindowSize {
    fn default() -> WindowSize {
        WindowSize { rows: 24, columns: 80 }
    }
}

/// A command to run in a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExecCommand {
    /// The program and its arguments.
    pub argv: Vec<String>,
    /// Variables that are added to the job's environment. Later ones win.
    pub env: Vec<(String, String)>,
    /// The working directory, instead of the job's. A relative one starts at the job's.
    pub cwd: Option<String>,
    /// `USER[:GROUP]`, instead of the job's user.
    pub user: Option<String>,
    /// Whether the client sends standard input.
    pub input: bool,
    /// The size of the command's terminal; `None` for pipes.
    pub terminal: Option<WindowSize>,
    /// Whether the command runs without a client, with `/dev/null` as its standard streams.
    pub detach: bool,
}

impl ExecCommand {
    /// A command with the job's user, environment and working directory, and without input.
    pub fn new(argv: Vec<String>) -> ExecCommand {
        ExecCommand { argv, ..ExecCommand::default() }
    }
}

/// A request about a job's commands or its terminal. The reply is an [`ExecReply`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecRequest {
    /// Starts a command, unless the job already has one with this ID. Passes a socket unless the command is detached.
    Start {
        /// A random number.
        id: u64,
        command: Box<ExecCommand>,
    },
    /// Connects to a command again. Passes a socket.
    Resume {
        /// The ID with which the command was started.
        id: u64,
    },
    /// Describes the job's own standard streams.
    Console {
        /// The new size of the job's terminal, if it has one.
        window: Option<WindowSize>,
    },
}

impl ExecRequest {
    /// Whether the reply passes a socket.
    pub fn opens_stream(&self) -> bool {
        match self {
            ExecRequest::Start { command, .. } => !command.detach,
            ExecRequest::Resume { .. } => true,
            ExecRequest::Console { .. } => false,
        }
    }
}

/// The job that an [`ExecRequest`] has reached, and the state of its own standard streams.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExecReply {
    /// Selects the same job or container in later requests.
    pub id: String,
    pub name: String,
    /// The node on which the job runs.
    pub node: String,
    /// Whether the job has a terminal.
    pub terminal: bool,
    /// Bytes of output that the job has written.
    pub output_bytes: u64,
    /// Bytes of input that the job has been sent.
    pub input_bytes: u64,
}

/// An [`ExecRequest`] as the daemon passes it to a shim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShimExec {
    pub request: ExecRequest,
    /// The resolved [`ExecCommand::user`].
    pub user: Option<User>,
    /// Whether daemons relay the stream. Its end then doesn't show that the client has exited.
    pub is_relayed: bool,
}

/// A frame from the shim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecEvent {
    /// Output of the command. Offsets count both streams together.
    Output(Output),
    /// Acknowledges input. Both numbers are totals.
    Accepted {
        /// Bytes of standard input that were passed to the command.
        bytes: u64,
        /// Signals that were sent to it.
        signals: u64,
    },
    /// The command has exited, and all its output was sent. Last event.
    Exited(Exit),
    /// The job has migrated; resume the stream. Last event.
    Moved {
        /// The job's new node.
        node: String,
    },
}

/// A frame from the client.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ExecInput {
    /// Standard input.
    Stdin {
        /// The number of bytes before these.
        offset: u64,
        /// The bytes.
        #[serde(with = "base64_bytes")]
        bytes: Vec<u8>,
    },
    /// End of standard input. It has no effect on a terminal.
    StdinEof,
    /// A signal for the command's process group.
    Signal {
        /// The number of signals before this one.
        index: u64,
        /// The signal's number.
        signal: i32,
    },
    /// The size of the client's terminal.
    Resize(WindowSize),
    /// Acknowledges output.
    Received {
        /// The total.
        bytes: u64,
    },
    /// The client has exited. The daemon sends this in its place.
    HangUp,
}
