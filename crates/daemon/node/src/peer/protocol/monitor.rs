//! Pages of a node's events.

use api::{Event, EventCursor};
use serde::{Deserialize, Serialize};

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
