//! The offer of a job that doesn't run.

use api::{Exit, ExitFile, JobDefinition, JobSpec, JobStorage};
use cluster_addr::JobRecord;
use lifecycle::State;
use serde::{Deserialize, Serialize};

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
