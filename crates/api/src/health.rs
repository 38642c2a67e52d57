//! Health checks.

use serde::{Deserialize, Serialize};

/// How a job's health is checked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct HealthCheck {
    /// What is checked.
    pub probe: Probe,
}

/// The test of a [`HealthCheck`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Probe {
    /// A shell command that runs in the job, and must exit with status 0.
    Command(String),
    /// A TCP port of the job, which must accept a connection.
    Tcp(u16),
}
