//! Pausing a job, so that its files can be read as of one point in time.

use serde::{Deserialize, Serialize};

/// A request to a shim.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PauseRequest {
    /// Stops all threads of the job, and replies `()`. The job resumes when the client sends `()` or disconnects, or
    /// after the timeout. A second reply is an error unless the job was still paused when `()` arrived.
    Pause {
        /// The longest pause.
        timeout_ms: u64,
    },
}
