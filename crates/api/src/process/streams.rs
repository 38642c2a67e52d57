//! Events that stream a job's output, input and captured packets.

use std::time::Duration;

use host::job_log::Stream;
use serde::{Deserialize, Serialize};

use crate::process::job::{Exit, unix_ms};
use crate::wire::base64_bytes;
use crate::wire::reply::ApiError;

/// A part of the job's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output {
    /// The stream that the bytes were written to.
    pub stream: Stream,
    /// The number of bytes that the job wrote to both streams before this part, on all nodes since its start.
    pub offset: u64,
    /// The bytes.
    #[serde(with = "base64_bytes")]
    pub bytes: Vec<u8>,
}

/// Identifies a client that must get all of a job's output, across its connections and the job's migrations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReaderId(pub u64);

impl ReaderId {
    /// How long a shim keeps output for a reader that has no connection. A client tries to reconnect for a minute.
    pub const TIMEOUT: Duration = Duration::from_secs(90);
}

/// The client that has started a job in the foreground. The job may fill its log before that client has attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstReader {
    id: ReaderId,
    /// When it has requested the job, in milliseconds since the Unix epoch.
    since_ms: u64,
}

impl FirstReader {
    /// A reader that is about to attach.
    pub fn new(id: ReaderId) -> FirstReader {
        FirstReader { id, since_ms: unix_ms() }
    }

    /// Its ID, unless it has waited for an earlier run of the job.
    pub fn expected(self) -> Option<ReaderId> {
        (Duration::from_millis(unix_ms().saturating_sub(self.since_ms)) < ReaderId::TIMEOUT).then_some(self.id)
    }
}

/// An event while a client is attached to a job or reads its log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttachEvent {
    /// Output from the job. If it begins after the end of the previous part, the log lacks the bytes between them. A part
    /// without bytes marks such a gap at the end of the log.
    Output(Output),
    /// The shim has accepted this many bytes of standard input, counted over all connections since the job started.
    /// They reach the job even if it migrates. Input not accepted before [`AttachEvent::Moved`] must be sent again.
    Accepted {
        /// Total, not an increment.
        bytes: u64,
        /// Whether the shim and the daemons on the path know [`AttachInput::Receipt`] and [`AttachInput::Detach`].
        /// Release 0.5 drops this field, and closes the connection on those frames.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        takes_receipts: bool,
    },
    /// All existing output was sent (only when not following), or the client has detached. Last event of the stream.
    CaughtUp,
    /// The job has terminated, and all its output was sent. Last event of the stream.
    Exited(Exit),
    /// The job has migrated to `node`; resume on that node at the offset reached. Last event of the stream.
    Moved {
        /// The new owner.
        node: String,
    },
    /// The stream failed; the job is unaffected. Last event of the stream.
    Failed(ApiError),
}

/// A frame sent by a client that attached with `input`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttachInput {
    /// Standard input. `offset` is the number of bytes sent before these; the shim skips what it has accepted already.
    Stdin {
        /// Position in the job's standard input.
        offset: u64,
        /// The bytes.
        #[serde(with = "base64_bytes")]
        bytes: Vec<u8>,
    },
    /// End of standard input.
    StdinEof,
    /// A signal for the job's main process.
    Signal {
        /// Signal number.
        signal: i32,
    },
    /// The client has passed on the output before `offset`. The job's log keeps the rest for it, also through a broken
    /// connection or a migration, and the job blocks while that fills the log.
    Receipt {
        /// The client.
        reader: ReaderId,
        /// Position in the job's output.
        offset: u64,
    },
    /// The client of the receipts won't return, so the job need not wait for it.
    Detach,
}

/// An event during a packet capture.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CaptureEvent {
    /// Whole blocks of a pcapng file. The blocks of each node begin with a section header.
    Packets {
        /// The blocks.
        #[serde(with = "base64_bytes")]
        blocks: Vec<u8>,
    },
    /// The job has migrated to `node`; resume on that node with the same capture ID. Last event of the stream.
    Moved {
        /// The new owner.
        node: String,
    },
    /// The job has terminated. Last event of the stream.
    Ended,
    /// The stream failed; the job is unaffected. Last event of the stream.
    Failed(ApiError),
}
