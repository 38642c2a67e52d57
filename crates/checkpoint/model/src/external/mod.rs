//! File descriptors whose peer the caller holds: bridged sockets and the job's standard streams.

pub mod terminal;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::external::terminal::ExternalTerminal;

/// The type of file that a descriptor refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FdKind {
    /// A socket.
    Socket,
    /// One end of a pipe.
    Pipe,
    /// A terminal.
    Terminal,
    /// Anything else that has an inode.
    Other,
}

/// The caller's identifier for a file descriptor that the caller recreates on the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ExternalKey {
    /// The program's end of a socket.
    Socket(u64),
    /// A standard stream: 0, 1 or 2 for the job's own, and higher numbers for those of auxiliary processes.
    Stdio(u8),
}

/// Identifies the file descriptors that the caller restores.
pub trait External {
    /// The key of the object with this inode, or `None` if this crate has to dump it.
    fn key(&self, kind: FdKind, inode: u64) -> Option<ExternalKey>;

    /// The number of landlock_restrict_self(2) calls that the caller has observed in the job. Threads are probed for
    /// Landlock rules only after this number has changed.
    fn landlock_calls(&self) -> u64 {
        0
    }

    /// The number of calls that the caller has observed to add or look up a kernel key. Without any, the keys of the job's
    /// users count as those of other programs.
    fn key_calls(&self) -> u64 {
        0
    }

    /// The job's terminals whose master the caller holds.
    fn terminals(&self) -> &[Arc<ExternalTerminal>] {
        &[]
    }
}
