//! Checkpoints of jobs in files.
//!
//! Command line and daemon share the work: the daemon connects the command line with the job's shim, and the command line
//! has the file. The connections come as descriptors beside the answers.

use cluster_addr::JobRecord;
use identity::LinkKey;
use serde::{Deserialize, Serialize};

use crate::job::JobSpec;
use crate::status::JobView;

/// The first answer to [`super::DaemonRequest::Checkpoint`]. The connection that comes with it was opened by the job's node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointBegun {
    /// The job.
    pub job: JobView,
    /// Its record.
    pub record: JobRecord,
    /// The cluster that it belongs to.
    pub cluster: String,
    /// The key of the connection, if that is encrypted.
    pub key: Option<LinkKey>,
}

/// A job that is in a file, and where it is to run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreRequest {
    /// Its record when the file was made.
    pub record: JobRecord,
    /// The cluster that it belongs to.
    pub cluster: String,
    /// Its specification.
    pub spec: JobSpec,
    /// The node where it is to run; the one that is asked when missing.
    pub node: Option<String>,
}

/// Answer to [`super::DaemonRequest::Restore`]. The connection that comes with it leads to the shim that waits for the job, and was
/// opened on this side.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreBegun {
    /// Its record now: its owner is the file.
    pub record: JobRecord,
    /// The node where it is to run.
    pub node: String,
    /// Whether it had no record: if it is not restored, [`super::DaemonRequest::GiveUpRestore`] removes this one again.
    pub is_new: bool,
    /// The key of the connection, if that is encrypted.
    pub key: Option<LinkKey>,
}

/// What `migd checkpoint --json` prints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointSummary {
    /// The job's id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// The node where it ran.
    pub node: String,
    /// The file's absolute path.
    pub file: String,
    /// The file's length in bytes.
    pub bytes: u64,
    /// Whether the job runs on.
    pub left_running: bool,
    /// For how long the job stood still, if it runs on, in microseconds.
    pub downtime_us: Option<u64>,
    /// From the request to the end, in microseconds.
    pub total_us: u64,
}

/// What `migd restore --json` prints.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestoreSummary {
    /// The job's id, which is the same as before.
    pub id: String,
    /// Its name.
    pub name: String,
    /// The node where it runs.
    pub node: String,
    /// Its epoch now.
    pub epoch: u64,
    /// From the request to the end, in microseconds.
    pub total_us: u64,
}
