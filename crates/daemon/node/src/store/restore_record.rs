//! The record of the store's latest restore from a backup.

use std::time::Duration;

use api::{BackupRecord, unix_ms};
use cluster_addr::records::{decode, encode};
use parking_lot::Mutex;
use tokio::time::Instant;

use super::keys::RESTORED;
use crate::peer::protocol::RestoreRecord;
use crate::task::boxed;

/// How long nodes get to re-register their jobs after a restore. They learn of it within two heartbeats.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(8);

impl RestoreRecord {
    /// The signed message. Its wording is part of the protocol.
    pub fn message(&self, cluster: &str) -> Vec<u8> {
        format!("the directory of migd cluster {cluster} was restored at {} on {:?}", self.at_ms, self.directory)
            .into_bytes()
    }
}

/// The latest restore that this node knows of, and when it learned of it.
#[derive(Debug, Default)]
pub struct LastRestore(Mutex<(Option<RestoreRecord>, Option<Instant>)>);

impl LastRestore {
    pub fn get(&self) -> Option<RestoreRecord> {
        self.0.lock().0.clone()
    }

    /// Sets the restore. `heard` is when this node learned of it, or `None` if there is no need to wait for other
    /// nodes.
    pub fn set(&self, restore: Option<RestoreRecord>, heard: Option<Instant>) {
        *self.0.lock() = (restore, heard);
    }

    /// The time of the restore; 0 if there was none.
    pub fn at_ms(&self) -> u64 {
        self.get().unwrap_or_default().at_ms
    }

    /// Waits until the nodes have had time to re-register their jobs.
    #[boxed]
    pub async fn settle(&self) {
        let heard = self.0.lock().1;
        if let Some(heard) = heard {
            tokio::time::sleep_until(heard + SETTLE_TIME).await;
        }
    }
}

/// Encodes the restore record for a store that is being restored from `records`.
pub fn mark(records: &[BackupRecord]) -> Vec<u8> {
    let former = records.iter().find(|record| record.key == RESTORED);
    let former: Option<RestoreRecord> = former.and_then(|record| decode(RESTORED, &record.value).ok());
    // Later than the previous restore, even if the clock is wrong.
    let at_ms = unix_ms().max(former.unwrap_or_default().at_ms + 1);
    encode(&RestoreRecord { at_ms, ..RestoreRecord::default() })
}
