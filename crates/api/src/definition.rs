//! A job's definition: everything that is needed to start it again.

use std::path::PathBuf;
use std::{fs, io};

use host::paths::JobPaths;
use serde::{Deserialize, Serialize};

use crate::daemon::RunRequest;
use crate::health::HealthCheck;
use crate::lifecycle::Lifecycle;
use crate::network::NetworkRules;
use crate::storage::StorageRequest;

/// How to start a job. It includes the values of the environment, so only root may read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct JobDefinition {
    /// The command, environment, user and limits.
    pub request: RunRequest,
    /// The volumes and private directories.
    #[serde(default)]
    pub storage: StorageRequest,
    /// The published ports and access rules.
    #[serde(default)]
    pub network: NetworkRules,
    /// How the job is stopped and restarted.
    #[serde(default)]
    pub lifecycle: Lifecycle,
    /// How the job's health is checked.
    #[serde(default)]
    pub health: Option<HealthCheck>,
    /// Whether the job's standard streams are a terminal.
    #[serde(default)]
    pub terminal: bool,
    /// The initial size of that terminal.
    #[serde(default)]
    pub window: crate::exec::WindowSize,
}

impl JobDefinition {
    /// A definition with defaults for everything but the request.
    pub fn new(request: RunRequest) -> JobDefinition {
        let (storage, network, lifecycle) = Default::default();
        JobDefinition {
            request,
            storage,
            network,
            lifecycle,
            health: None,
            terminal: false,
            window: Default::default(),
        }
    }

    /// The file in which the job's node keeps the definition.
    pub fn path(job: &JobPaths) -> PathBuf {
        job.root().join("definition.json")
    }

    /// Reads that file. A job has none if it was started by an earlier release, or has been on a node of one.
    ///
    /// # Errors
    /// The file is unreadable.
    pub fn read(job: &JobPaths) -> io::Result<Option<JobDefinition>> {
        match fs::read(JobDefinition::path(job)) {
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}
