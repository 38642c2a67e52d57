//! The findings of `migd doctor`.

use serde::{Deserialize, Serialize};

/// A problem on a node that stops migd from working, or degrades it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// The observed condition, as a sentence without a full stop.
    pub what: String,
    /// Its consequence.
    pub why: String,
    /// The fix: a command to paste, or a setting.
    pub remedy: String,
    /// The operation that is impossible until the problem is fixed, if any.
    #[serde(default)]
    pub prevents: Option<Prevented>,
}

impl Finding {
    /// A finding that prevents nothing.
    pub fn new(what: impl Into<String>, why: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { what: what.into(), why: why.into(), remedy: remedy.into(), prevents: None }
    }

    /// Sets the operation that the problem prevents.
    #[must_use]
    pub fn preventing(mut self, prevented: Prevented) -> Self {
        self.prevents = Some(prevented);
        self
    }

    /// The condition and its consequence in one line, for use as an error message.
    pub fn sentence(&self) -> String {
        format!("{}: {}", self.what, self.why)
    }
}

/// An operation that a finding makes impossible.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Prevented {
    /// The daemon refuses to start.
    Daemon,
    /// No job can be started or received.
    Run,
    /// No job can be migrated off the node.
    Move,
}

/// Response to [`crate::request::Doctor`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoctorReport {
    /// The node's name; `None` if no daemon responds and no node was specified.
    pub node: Option<String>,
    /// The problems found, most severe first.
    pub findings: Vec<Finding>,
}
