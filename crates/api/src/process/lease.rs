//! The lease of a job with automatic failover: the time at which its shim kills it.

use serde::{Deserialize, Serialize};

/// A job's lease, as its shim keeps it. Times are on the node's `CLOCK_BOOTTIME`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Lease {
    /// When the shim kills the job and itself; `None` for never.
    pub until_ms: Option<u64>,
    /// When the daemon made this lease. A delayed request doesn't replace a later one.
    pub issued_ns: i64,
    /// The daemon's own state, which the next daemon needs to renew the lease. The shim doesn't parse it.
    pub state: String,
}
