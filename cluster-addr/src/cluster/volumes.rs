//! Operations on the records of volumes.

use super::{Cluster, ClusterError, check_name};
use crate::{
    records::{decode, encode},
    store::{Expect, Outcome, Transaction},
    volumes::{StoredVolume, VOLUMES, VolumeKind, VolumeRecord},
};

impl Cluster {
    /// All volumes.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn volumes(&self) -> Result<Vec<StoredVolume>, ClusterError> {
        let mut volumes = Vec::new();
        for entry in self.store.list(VOLUMES).await?.entries {
            let record = decode(&entry.key, &entry.versioned.value)?;
            volumes.push(StoredVolume { record, revision: entry.versioned.revision });
        }
        Ok(volumes)
    }

    /// Writes a volume's record, provided that it is still `before` (`None`: absent). Returns `None` on a conflict.
    ///
    /// # Errors
    /// [`ClusterError::BadName`], [`ClusterError::Directory`].
    pub async fn put_volume(
        &self,
        before: Option<&StoredVolume>,
        record: &VolumeRecord,
    ) -> Result<Option<StoredVolume>, ClusterError> {
        if let VolumeKind::Managed { name, .. } = &record.kind {
            check_name(name)?;
        }
        Ok(match self.transact_with_retry(&record.replace(before), &record.key(), &encode(record)).await? {
            Outcome::Done(revision) => Some(StoredVolume { record: record.clone(), revision }),
            Outcome::Conflict { .. } => None,
        })
    }

    /// Removes a volume's record, unless it has changed since it was read. Returns whether it was removed.
    ///
    /// # Errors
    /// [`ClusterError::Directory`].
    pub async fn remove_volume(&self, volume: &StoredVolume) -> Result<bool, ClusterError> {
        let key = volume.record.key();
        let remove = Transaction::default().expect(&key, Expect::Revision(volume.revision)).delete(&key);
        Ok(matches!(self.store.transact(&remove).await?, Outcome::Done(_)))
    }
}
