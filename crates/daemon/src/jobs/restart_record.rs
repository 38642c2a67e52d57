//! The store's record of how to restart a job that was run with `--restart`.

use std::io;

use api::{JobStorage, NetworkRules, RunRequest, StorageRequest};
use serde::{Deserialize, Serialize};

/// How to start a job again.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Restart {
    /// The job's run request.
    pub request: RunRequest,
    /// Its volumes, by their IDs.
    pub storage: StorageRequest,
    /// Its published ports and access rules.
    #[serde(default)]
    pub network: NetworkRules,
}

impl Restart {
    /// Replaces the requested storage with the storage that the job has now.
    pub fn with(mut self, storage: &JobStorage) -> Restart {
        let allow_stale_ms = self.storage.allow_stale_ms;
        self.storage = storage.to_request();
        self.storage.allow_stale_ms = allow_stale_ms;
        self
    }

    /// A job without storage and network rules is stored as its bare request, which earlier releases can start. They
    /// fail to read any other, and so don't start it without its volumes or rules.
    ///
    /// # Errors
    /// Never, since it is plain data.
    pub fn encode(&self) -> serde_json::Result<Vec<u8>> {
        if self.storage == StorageRequest::default() && self.network.is_empty() {
            serde_json::to_vec(&self.request)
        } else {
            serde_json::to_vec(self)
        }
    }

    /// Reads either form.
    ///
    /// # Errors
    /// If it is neither.
    pub fn decode(bytes: &[u8]) -> io::Result<Restart> {
        let (storage, network) = Default::default();
        let bare = |_| Ok(Restart { request: serde_json::from_slice(bytes)?, storage, network });
        serde_json::from_slice(bytes).or_else(bare)
    }
}
