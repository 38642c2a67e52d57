//! The ID of a job or of one of its containers.

use std::fmt;
use std::str::FromStr;

use cluster_addr::JobId;
use serde::{Deserialize, Serialize};

use crate::jobs::added_containers::split_selector;
use crate::wire::text_form::stored_as_text;

/// A whole job or one of its containers, written as `ID` or `ID/NAME`. Commands accept that text as a selector.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PartId {
    pub job: JobId,
    pub container: Option<String>,
}

stored_as_text!(PartId);

impl From<JobId> for PartId {
    fn from(job: JobId) -> PartId {
        PartId { job, container: None }
    }
}

impl fmt::Display for PartId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.container {
            Some(name) => f.pad(&format!("{}/{name}", self.job)),
            None => self.job.fmt(f),
        }
    }
}

impl FromStr for PartId {
    type Err = String;

    fn from_str(text: &str) -> Result<PartId, String> {
        let (job, container) = split_selector(text);
        Ok(PartId { job: job.parse()?, container: container.map(str::to_owned) })
    }
}
