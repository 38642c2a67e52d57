//! The record that a directory was restored from a copy, and what a node knows of that.

use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use api::{BackupRecord, unix_ms};
use cluster_addr::records::{decode, encode};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::keys::RESTORED;

/// How long the nodes get to record what they run: they hear of a restoration within two heartbeats.
pub const SETTLING: Duration = Duration::from_secs(8);

/// That the directory was put back from a copy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restoration {
    /// When, milliseconds since 1970. The last one counts.
    pub at_ms: u64,
    /// The daemon that serves it. Missing until that has started.
    pub directory: Option<SocketAddr>,
    /// By the cluster's authority, if it has one.
    #[serde(with = "serde_bytes")]
    pub signature: Vec<u8>,
}

impl Restoration {
    /// What is signed.
    pub fn message(&self, cluster: &str) -> Vec<u8> {
        format!("the directory of migd cluster {cluster} was restored at {} on {:?}", self.at_ms, self.directory)
            .into_bytes()
    }
}

/// The last restoration that this node knows of, and when it heard of that.
#[derive(Debug, Default)]
pub struct LastRestore(Mutex<(Option<Restoration>, Option<Instant>)>);

impl LastRestore {
    /// The restoration.
    pub fn get(&self) -> Option<Restoration> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).0.clone()
    }

    /// Replaces both.
    pub fn set(&self, restoration: Option<Restoration>, heard: Option<Instant>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = (restoration, heard);
    }

    /// When the directory was restored; 0 if it never was.
    pub fn at_ms(&self) -> u64 {
        self.get().unwrap_or_default().at_ms
    }

    /// Waits until the nodes have recorded what they run.
    pub async fn settle(&self) {
        let heard = self.0.lock().unwrap_or_else(PoisonError::into_inner).1;
        if let Some(heard) = heard {
            tokio::time::sleep_until(heard + SETTLING).await;
        }
    }
}

/// The record for a directory that is just restored from these.
pub fn mark(records: &[BackupRecord]) -> Vec<u8> {
    let former = records.iter().find(|record| record.key == RESTORED);
    let former: Option<Restoration> = former.and_then(|record| decode(RESTORED, &record.value).ok());
    // Later than the last one, whatever the clocks say.
    let at_ms = unix_ms().max(former.unwrap_or_default().at_ms + 1);
    encode(&Restoration { at_ms, ..Restoration::default() })
}
