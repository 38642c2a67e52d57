//! The implementation of TCP that serves a job's sockets.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The value of `--tcp`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum TcpEngine {
    /// The user-space stack in the job's shim.
    #[default]
    User,
    /// Kernel sockets in the job's network namespace.
    Kernel,
}

impl FromStr for TcpEngine {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "user" => Ok(TcpEngine::User),
            "kernel" => Ok(TcpEngine::Kernel),
            _ => Err(format!("expected user or kernel instead of {text:?}")),
        }
    }
}

impl fmt::Display for TcpEngine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            TcpEngine::User => "user",
            TcpEngine::Kernel => "kernel",
        })
    }
}
