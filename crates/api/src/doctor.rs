//! What is wrong with a node.

use serde::{Deserialize, Serialize};

/// Something on a node that migd can't work with, or works badly with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Finding {
    /// What is so, in a sentence without a full stop.
    pub what: String,
    /// What follows from it.
    pub why: String,
    /// What to do: a command to paste, or a setting.
    pub remedy: String,
    /// What can't be done at all until then.
    #[serde(default)]
    pub prevents: Option<Prevented>,
}

impl Finding {
    /// A finding that prevents nothing.
    pub fn new(what: impl Into<String>, why: impl Into<String>, remedy: impl Into<String>) -> Self {
        Self { what: what.into(), why: why.into(), remedy: remedy.into(), prevents: None }
    }

    /// The same, with what it prevents.
    #[must_use]
    pub fn preventing(mut self, prevented: Prevented) -> Self {
        self.prevents = Some(prevented);
        self
    }

    /// Both sentences, for an error whose hint is the remedy.
    pub fn sentence(&self) -> String {
        format!("{}: {}", self.what, self.why)
    }
}

/// What a finding makes impossible.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Prevented {
    /// The daemon refuses to start.
    Daemon,
    /// No job can be started or received.
    Run,
    /// No job can leave the node.
    Move,
}

/// Answer to [`super::DaemonRequest::Doctor`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DoctorReport {
    /// The node; none if no daemon answers and none was named.
    pub node: Option<String>,
    /// What was found, the worst first. Empty if all is well.
    pub findings: Vec<Finding>,
}
