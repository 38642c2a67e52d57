//! Events that stream a job's output, input and captured packets.

use host::job_log::Stream;
use serde::{Deserialize, Serialize};

use crate::process::job::Exit;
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

/// An event while a client is attached to a job or reads its log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttachEvent {
    /// Output from the job.
    Output(Output),
    /// The shim has accepted this many bytes of standard input, counted over all connections since the job started.
    /// They reach the job even if it migrates. Input not accepted before [`AttachEvent::Moved`] must be sent again.
    Accepted {
        /// Total, not an increment.
        bytes: u64,
    },
    /// All existing output was sent (only when not following). Last event of the stream.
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
