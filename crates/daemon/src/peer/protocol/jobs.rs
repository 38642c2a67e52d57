//! Requests between daemons about jobs that don't run.

use api::{Exit, ExitFile, JobDefinition, JobSpec, JobStorage, Recovery};
use cluster_addr::JobRecord;
use lifecycle::State;
use serde::{Deserialize, Serialize};

/// Each variant's documentation begins with its response type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobRequest {
    /// `()`, once node `to` holds the job of the receiving node that has this ID.
    Relocate { id: String, to: String },
    /// `()`, once the receiving node holds the job.
    Receive(Box<Offer>),
    /// `Vec<ByteBuf>`: the files of the log of the job with this ID.
    Log(String),
    /// `JobView`: starts the job that replaces a lost one.
    Replace(Box<JobDefinition>, Recovery),
}

/// The offer of a job that doesn't run.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The job's last claim, with the offering node as its owner.
    pub job: JobRecord,
    pub state: State,
    pub spec: JobSpec,
    pub definition: Option<JobDefinition>,
    pub storage: JobStorage,
    pub exit: ExitFile,
    /// How the run before the last ended.
    pub last_exit: Option<Exit>,
}
