//! Explains a long downtime.

use std::fmt;

use serde::{Deserialize, Serialize};

/// The work that takes the largest part of a pause. It is displayed as a noun phrase.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DowntimeCause {
    /// Copying the pages that were dirtied since the last round.
    DirtyMemory,
    /// Copying private memory whose writes can't be tracked.
    UntrackedMemory,
    /// Comparing shared memory whose writes can't be tracked.
    SharedMemory,
    /// Scanning page tables.
    PageTables,
    /// Dumping and restoring processes and threads.
    Processes,
    /// Freezing and thawing sockets.
    Sockets,
    /// Round trips to the target and the cluster store.
    Latency,
    /// The last round of files.
    Files,
    /// Transferring the data that is queued in sockets.
    SocketData,
    /// Mounting the roots of containers.
    Containers,
    /// Waiting for threads to stop.
    Freeze,
    /// Waiting for a target that hasn't reported its steps.
    Restore,
    /// A cause that a later release reports.
    #[serde(other)]
    Other,
}

impl fmt::Display for DowntimeCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DirtyMemory => "copying the memory that the job keeps dirtying, which --post-copy avoids",
            Self::UntrackedMemory => "copying memory whose writes the kernel can't track, which --post-copy avoids",
            Self::SharedMemory => "comparing shared memory whose writes can't be tracked",
            Self::PageTables => "scanning the job's memory for changes",
            Self::Processes => "dumping and restoring the job's processes and threads",
            Self::Sockets => "transferring the job's sockets",
            Self::Latency => "the round trips to the target and the cluster store",
            Self::Files => "copying and syncing the last changes of the job's files",
            Self::SocketData => "transferring the data that is queued in the job's sockets",
            Self::Containers => "mounting the roots of the job's containers",
            Self::Freeze => "waiting for the job's threads to stop",
            Self::Restore => "waiting for the target to restore the job",
            Self::Other => "work that this release of migd can't name",
        })
    }
}
