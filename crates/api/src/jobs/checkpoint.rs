//! Checkpointing a job to a file, and restoring it.
//!
//! The command line reads or writes the file, and the daemon connects it to the job's shim. The connection is passed as
//! a file descriptor with the response.

use cluster_addr::JobRecord;
use identity::LinkKey;
use serde::{Deserialize, Serialize};

use crate::JobId;
use crate::jobs::status::JobView;
use crate::process::job::JobSpec;

/// The first response to [`crate::request::Checkpoint`]. The job's node is the initiating side of the connection
/// that is passed with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointBegun {
    pub job: JobView,
    pub record: JobRecord,
    /// The cluster that it belongs to.
    pub cluster: String,
    /// The connection's key, if it is encrypted.
    pub key: Option<LinkKey>,
}

/// A request to restore a job from a checkpoint file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRequest {
    /// The job's record at the time of the checkpoint.
    pub record: JobRecord,
    /// The cluster that it belongs to.
    pub cluster: String,
    /// Its specification.
    pub spec: JobSpec,
    /// The node to restore it on; defaults to the node that receives the request.
    pub node: Option<String>,
}

/// Response to [`crate::request::Restore`]. A connection to the receiving shim is passed with it; the client is
/// its initiating side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreBegun {
    /// The job's current record, whose owner is [`crate::IN_FILE`].
    pub record: JobRecord,
    /// The node where it is to run.
    pub node: String,
    /// Whether the record was created for this restore. If the restore fails, [`crate::request::ReleaseCheckpoint`]
    /// then deletes it.
    pub is_new: bool,
    /// The connection's key, if it is encrypted.
    pub key: Option<LinkKey>,
}

/// The output of `migd checkpoint --json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointSummary {
    pub id: JobId,
    pub name: String,
    /// The node where it ran.
    pub node: String,
    /// The file's absolute path.
    pub file: String,
    /// The file's length in bytes.
    pub bytes: u64,
    /// Whether the job keeps running.
    pub left_running: bool,
    /// How long the job was paused, in microseconds, if it keeps running.
    pub downtime_us: Option<u64>,
    /// The total duration in microseconds.
    pub total_us: u64,
}

/// The output of `migd restore --json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSummary {
    /// The job's ID, which is the same as before.
    pub id: JobId,
    pub name: String,
    /// The node where it runs.
    pub node: String,
    /// Its epoch now.
    pub epoch: u64,
    /// The total duration in microseconds.
    pub total_us: u64,
}
