//! The exit status of a process.

use serde::{Deserialize, Serialize};

/// How a process terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExitStatus {
    /// It exited with this code.
    Code(i32),
    /// A signal killed it.
    Signal(i32),
}

impl ExitStatus {
    pub fn of(status: sys::process::WaitStatus) -> ExitStatus {
        status.signal().map_or_else(|| ExitStatus::Code(status.code().unwrap_or_default()), ExitStatus::Signal)
    }
}

/// The state of the job's main process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Root {
    /// It runs with this PID, as a child of init.
    Runs(i32),
    /// It has exited; other processes may still run.
    Ended(ExitStatus),
}
