//! The requests between nodes for the history and for events.

use api::{Event, EventCursor, HistoryQuery, MigrationRecord};
use serde::{Deserialize, Serialize};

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

/// Where a reader begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Position {
    /// After the latest event.
    End,
    /// At this Unix time in milliseconds.
    Since(u64),
    /// After an earlier page.
    After(EventCursor),
}

/// Consecutive events of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Page {
    pub events: Vec<Event>,
    pub cursor: EventCursor,
    /// The number of events before these that were overwritten before they were read.
    pub missed: u64,
}
