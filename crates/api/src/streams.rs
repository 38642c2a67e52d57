//! Events that stream a job's output, input and captured packets.

use host::job_log::Stream;
use serde::{Deserialize, Serialize};

use crate::base64_bytes;
use crate::job::Exit;
use crate::reply::ApiError;

/// A part of the job's output.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Output {
    /// The stream that the bytes were written to.
    pub stream: Stream,
    /// Bytes that the job had written to both streams before these, since its start and on all its nodes.
    pub offset: u64,
    /// The bytes.
    #[serde(with = "base64_bytes")]
    pub bytes: Vec<u8>,
}

/// An event while a client is attached to a job or reads its log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AttachEvent {
    /// The job wrote.
    Output(Output),
    /// The shim holds this many bytes of the standard input that was sent on all connections since the job started:
    /// they reach the job whether it moves or not. Input that was not accepted before [`AttachEvent::Moved`] must be
    /// sent again.
    Accepted {
        /// Total, not an increment.
        bytes: u64,
    },
    /// All output so far was sent (only when not following). Ends the stream.
    CaughtUp,
    /// The job ended; all its output was sent. Ends the stream.
    Exited(Exit),
    /// The job runs on the node `node` now; continue there from the offset reached. Ends the stream.
    Moved {
        /// The new owner.
        node: String,
    },
    /// The stream failed for a reason that does not concern the job. Ends the stream.
    Failed(ApiError),
}

/// A frame that a client attached with `input` sends.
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
    /// A signal for the job's first process.
    Signal {
        /// Signal number.
        signal: i32,
    },
}

/// An event while a job's packets are recorded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CaptureEvent {
    /// Whole blocks of a pcapng file. The blocks of each node begin with a section header.
    Packets {
        /// The blocks.
        #[serde(with = "base64_bytes")]
        blocks: Vec<u8>,
    },
    /// The job runs on the node `node` now; continue there under the same number. Ends the stream.
    Moved {
        /// The new owner.
        node: String,
    },
    /// The job ended. Ends the stream.
    Ended,
    /// The stream failed for a reason that does not concern the job. Ends the stream.
    Failed(ApiError),
}
