//! The history of migrations.

use serde::{Deserialize, Serialize};

/// Who or what started a migration.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", tag = "kind")]
#[non_exhaustive]
pub enum Initiator {
    /// `migd drain`.
    Drain,
    /// `migd undrain --return`.
    Return,
    /// The balancer.
    Balancer {
        /// The policy's name.
        policy: String,
        /// Why it moved the job.
        reason: String,
    },
    /// A lent node whose own load has returned.
    Eviction {
        /// The load that caused it.
        reason: String,
    },
    /// `migd move`.
    #[default]
    #[serde(other)]
    Operator,
}
