//! The events of jobs, migrations and nodes.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::process::job::unix_ms;

/// Something that happened in the cluster. Types and actions are text, so that every release can pass on new ones.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Event {
    /// The time by the reporting node's clock, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// One of [`Event::TYPES`].
    #[serde(rename = "type")]
    pub kind: String,
    /// What happened, such as `start`.
    pub action: String,
    /// The job's node, the migration's source, or the node that the event is about.
    pub node: String,
    /// The job's name.
    pub job: Option<String>,
    /// The job's full ID.
    pub job_id: Option<String>,
    /// The details, which depend on the action.
    pub attributes: BTreeMap<String, String>,
}

impl Event {
    /// The types of events.
    pub const TYPES: [&str; 3] = ["job", "migration", "node"];

    /// An event of a node, now.
    pub fn of_node(action: &str, node: &str) -> Event {
        Event { time_ms: unix_ms(), kind: "node".into(), action: action.into(), node: node.into(), ..Event::default() }
    }

    /// An event of the job with this name and ID, now.
    pub fn of_job(action: &str, node: &str, name: &str, id: &str) -> Event {
        Event { kind: "job".into(), job: Some(name.into()), job_id: Some(id.into()), ..Event::of_node(action, node) }
    }

    /// An event of a migration, now.
    pub fn of_migration(action: &str, record: &crate::migration::history::MigrationRecord) -> Event {
        let event = Event::of_job(action, &record.source, &record.job, &record.job_id);
        Event { kind: "migration".into(), ..event }
            .with("target", &record.target)
            .with("initiator", record.initiator.kind())
            .with_some("user", record.user.as_ref())
            .with_some("reason", record.initiator.reason())
            .with_some("downtime_us", record.downtime_us)
            .with_some("cause", record.cause.as_ref())
    }

    /// Adds an attribute.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl fmt::Display) -> Event {
        self.attributes.insert(key.to_owned(), value.to_string());
        self
    }

    /// Adds an attribute if it has a value.
    #[must_use]
    pub fn with_some(self, key: &str, value: Option<impl fmt::Display>) -> Event {
        value.into_iter().fold(self, |event, value| event.with(key, value))
    }
}

/// How far a node's events have been read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventCursor {
    /// Identifies the daemon's process.
    pub run: u64,
    /// The number of the next event of that process.
    pub next: u64,
    /// The node's time when that was so. It replaces `next` once the daemon has restarted.
    pub time_ms: u64,
}

/// Selects the events to stream.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventQuery {
    /// The time of the earliest event; `None` selects only future events.
    pub since_ms: Option<u64>,
    /// Whether to continue with future events.
    pub follow: bool,
    /// Where an earlier stream ended, by node. These take precedence over `since_ms`.
    pub cursors: BTreeMap<String, EventCursor>,
}

/// An item of the stream that follows [`crate::request::Events`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EventBatch {
    /// The events, the oldest first.
    pub events: Vec<Event>,
    /// The cursors that have changed, by node.
    pub cursors: BTreeMap<String, EventCursor>,
    /// Why events may be missing.
    pub warnings: Vec<String>,
}
