//! The entry link: the network link through which clients and routers reach the cluster's addresses.

use super::{Cluster, ClusterError, RACES_MAX};
use crate::{
    records::{ENTRY_KEY, EntryRecord, decode, encode},
    store::{Expect, Outcome, Transaction},
};

impl Cluster {
    /// The entry link, once a node has recorded one.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn entry(&self) -> Result<Option<EntryRecord>, ClusterError> {
        let found = self.store.get(ENTRY_KEY).await?;
        Ok(found.map(|found| decode(ENTRY_KEY, &found.value)).transpose()?)
    }

    /// Records the entry link and returns the resulting record. An existing record is overwritten only with `replace`.
    ///
    /// # Errors
    /// [`ClusterError::Directory`], [`ClusterError::Contended`].
    pub async fn record_entry(&self, entry: EntryRecord, replace: bool) -> Result<EntryRecord, ClusterError> {
        for _ in 0..RACES_MAX {
            let found = self.store.get(ENTRY_KEY).await?;
            let expect = match found {
                None => Expect::Absent,
                Some(found) => {
                    let stored: EntryRecord = decode(ENTRY_KEY, &found.value)?;
                    if !replace || stored == entry {
                        return Ok(stored);
                    }
                    Expect::Revision(found.revision)
                }
            };
            let write = Transaction::default().expect(ENTRY_KEY, expect).put(ENTRY_KEY, encode(&entry));
            if let Outcome::Done(_) = self.store.transact(&write).await? {
                return Ok(entry);
            }
        }
        Err(ClusterError::Contended)
    }
}
