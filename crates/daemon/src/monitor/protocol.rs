//! The requests between nodes for the history and for events.

use api::{HistoryQuery, MigrationRecord};
use serde::{Deserialize, Serialize};

use super::events::Position;

/// Each variant's documentation begins with its response type.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MonitorRequest {
    /// `Vec<MigrationRecord>`: that node's records.
    History(HistoryQuery),
    /// `()`, once that node, the migration's target, has kept the record.
    Keep(Box<MigrationRecord>),
    /// `Page`: that node's events.
    Events {
        /// Where to begin.
        from: Position,
        /// Whether to respond only once there is an event.
        wait: bool,
    },
}
