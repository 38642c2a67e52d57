//! Deprecated names that earlier releases exported.

#![allow(missing_docs, deprecated)]

mod requests;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{ApiError, Client, ClientError, Connection, DaemonRequest, JobView, MoveSummary};

#[deprecated(note = "renamed to `NodeRoute`")]
pub use crate::jobs::status::NodeRoute as NodeWay;
#[deprecated(note = "renamed to `StoreHealth`")]
pub use crate::jobs::status::StoreHealth as DirectoryHealth;
#[deprecated(note = "renamed to `SocketPlacement`")]
pub use crate::process::job::SocketPlacement as SocketPlace;

#[deprecated(note = "renamed to `StoreMigrationReport`")]
pub type Migrated = crate::StoreMigrationReport;
#[deprecated(note = "renamed to `JobResponse`")]
pub type JobAnswer = crate::JobResponse;
#[deprecated(note = "moved to `host::paths`")]
pub type StatePaths = host::paths::StatePaths;
#[deprecated(note = "moved to `host::paths`")]
pub type JobPaths = host::paths::JobPaths;
#[deprecated(note = "moved to `host::paths`")]
pub const DEFAULT_STATE: &str = host::paths::DEFAULT_STATE;
#[deprecated(note = "moved to `host::paths`")]
pub const LAB_STATE: &str = host::paths::LAB_STATE;

#[deprecated(note = "moved to `host::cgroups`")]
pub mod cgroups {
    pub type Service = host::cgroups::ServiceCgroup;
    pub type JobGroup = host::cgroups::JobCgroup;

    pub fn refuse(limits: &host::Limits) -> Result<(), crate::ApiError> {
        Ok(host::cgroups::check_limits(limits)?)
    }
}

#[deprecated(note = "moved to `host::lab_paths`")]
pub mod lab_paths {
    pub use host::lab_paths::{lab_root_of as lab_around, state_directory};

    pub type Names = host::lab_paths::LabNames;
}

#[deprecated(note = "moved to `host::job_log`")]
pub mod output {
    pub use host::job_log::{FILE_TOO_LARGE, Frame, Log, MAX_PIECE, Reader, SEGMENT_BYTES, Snapshot, stored_bytes};
}

#[deprecated(note = "moved to `host::stdout`")]
pub mod stdout {
    pub use host::stdout::{print, print_json, write_error as unwritable};
}

#[deprecated(note = "use `serde_json`")]
pub mod json {
    use std::io;

    use serde::de::DeserializeOwned;
    use serde_json::Value;

    /// Parses into a [`Value`] first, so that the last of several equal keys wins.
    pub fn from_slice<T: DeserializeOwned>(text: &[u8]) -> io::Result<T> {
        from_value(&serde_json::from_slice(text).map_err(invalid)?)
    }

    pub fn from_value<T: DeserializeOwned>(value: &Value) -> io::Result<T> {
        T::deserialize(value).map_err(invalid)
    }

    fn invalid(error: serde_json::Error) -> io::Error {
        io::Error::new(io::ErrorKind::InvalidData, error)
    }
}

#[doc(hidden)]
impl ApiError {
    #[deprecated(note = "renamed to `full_message`")]
    pub fn in_full(&self) -> String {
        self.full_message()
    }
}

#[doc(hidden)]
impl Client {
    #[deprecated(note = "use `call`")]
    pub async fn request<R: DeserializeOwned>(&self, request: &DaemonRequest) -> Result<R, ClientError> {
        Ok(self.open(request).await?.0)
    }

    #[deprecated(note = "use `stream`")]
    pub async fn open<R: DeserializeOwned>(&self, request: &DaemonRequest) -> Result<(R, Connection), ClientError> {
        self.request_with(request).await
    }

    #[deprecated(note = "use `call`")]
    pub async fn ask<R: DeserializeOwned>(&self, request: &DaemonRequest) -> Result<R, ClientError> {
        self.request(request).await
    }

    #[deprecated(note = "renamed to `request_with`")]
    pub async fn ask_with<Q: Serialize, R: DeserializeOwned>(
        &self,
        request: &Q,
    ) -> Result<(R, crate::Connection), ClientError> {
        self.request_with(request).await
    }
}

#[deprecated(note = "use `JobListing`")]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobList {
    pub jobs: Vec<JobView>,
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[deprecated(note = "use `MigrationOutcome`")]
pub enum MoveOutcome {
    Moved(MoveSummary),
    Refused { reasons: Vec<String> },
    Aborted { phase: String, reason: String },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[deprecated(note = "use `MigrationEvent`")]
pub enum MoveEvent {
    Progress { phase: String, round: Option<u32>, bytes: u64, total_bytes: Option<u64> },
    Done(MoveOutcome),
    Failed(ApiError),
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::io;
    use std::net::IpAddr;
    use std::time::Duration;

    use serde::{Deserialize, Serialize};
    use serde_json::Value;

    use super::json::from_slice;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Kind {
        Plain,
        One(Option<i64>),
        Two(u8, char),
        #[serde(rename_all = "kebab-case")]
        Named {
            its_address: IpAddr,
            #[serde(default)]
            missing: Vec<u32>,
        },
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Inner {
        ratio: f64,
        wait: Duration,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct All {
        kinds: Vec<Kind>,
        #[serde(flatten)]
        inner: Inner,
        by_name: BTreeMap<String, Option<u64>>,
        any: Value,
        nothing: (),
        #[serde(with = "serde_bytes")]
        bytes: Vec<u8>,
    }

    #[test]
    fn json_reads_what_serde_json_writes() {
        let any = serde_json::json!({ "a": [1, -2, 2.5, null, true], "b": {} });
        let all = All {
            kinds: vec![
                Kind::Plain,
                Kind::One(None),
                Kind::One(Some(i64::MIN)),
                Kind::Two(255, 'ß'),
                Kind::Named { its_address: [10, 77, 0, 1].into(), missing: vec![1] },
            ],
            inner: Inner { ratio: 2.0, wait: Duration::from_millis(1500) },
            by_name: [("x".into(), Some(u64::MAX)), ("y".into(), None)].into(),
            any,
            nothing: (),
            bytes: (0..=255).collect(),
        };
        let text = serde_json::to_vec(&all).unwrap();
        assert_eq!(serde_json::from_slice::<All>(&text).unwrap(), all);
        assert_eq!(from_slice::<All>(&text).unwrap(), all);
    }

    #[test]
    fn json_allows_missing_unknown_and_repeated_fields() {
        let kind: Kind =
            from_slice(br#"{"Named": {"more": [{}], "its-address": "::2", "its-address": "::1"}}"#).unwrap();
        assert_eq!(kind, Kind::Named { its_address: "::1".parse().unwrap(), missing: Vec::new() });
        let error = from_slice::<Kind>(br#"{"Named": {}}"#).unwrap_err();
        assert!(error.to_string().contains("its-address"), "{error}");
        assert_eq!(from_slice::<Kind>(b"{").unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
