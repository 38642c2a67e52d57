//! Stopping and restarting jobs.

use serde::{Deserialize, Serialize};

/// How a job is stopped and restarted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Lifecycle {
    /// The signal that asks the job to exit.
    pub stop_signal: i32,
    /// How long the job may take to exit before it is killed.
    pub stop_timeout_ms: u64,
}

impl Default for Lifecycle {
    fn default() -> Lifecycle {
        Lifecycle { stop_signal: nix::libc::SIGTERM, stop_timeout_ms: 10_000 }
    }
}
