//! The state of a node's etcd, which it reports in each heartbeat.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A node's etcd program and member.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EtcdReport {
    /// The version of the running member, or else of the installed program; `None` if it is unknown.
    pub version: Option<Version>,
    /// When the daemon started. A node that failed to join is tried again once this has changed.
    pub daemon_started_ms: u64,
    /// Why the member has exited, unless it has been running for a while since.
    pub exit: Option<String>,
    /// Why the node's last attempt to reconcile the replicas failed.
    pub problem: Option<String>,
}

/// The part of an etcd version that decides which members can work together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version {
    pub major: u16,
    pub minor: u16,
}

impl Version {
    /// The first version with learners.
    pub const OLDEST: Self = Self { major: 3, minor: 4 };

    /// Whether a member of this version can join an etcd whose oldest member has version `oldest`. etcd refuses older
    /// members, and supports only two consecutive versions together.
    pub fn can_join(self, oldest: Self) -> bool {
        self >= Self::OLDEST
            && self.major == oldest.major
            && matches!(self.minor.checked_sub(oldest.minor), Some(0 | 1))
    }

    /// Parses the output of `etcd --version`.
    pub(crate) fn parse(output: &str) -> Option<Self> {
        let mut numbers = output.lines().find_map(|line| line.strip_prefix("etcd Version:"))?.trim().split('.');
        Some(Self { major: numbers.next()?.parse().ok()?, minor: numbers.next()?.parse().ok()? })
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.major, self.minor)
    }
}
