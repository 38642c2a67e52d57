//! A cache of the cluster's job records, for finding jobs while the store is unreachable. Ownership is never decided
//! from it.

use std::collections::BTreeMap;

use api::JobId;
use cluster_addr::JobRecord;
use parking_lot::{Mutex, MutexGuard};

/// The job records that this daemon last read from the store, by job ID.
#[derive(Debug, Default)]
pub struct JobCache(Mutex<BTreeMap<JobId, JobRecord>>);

impl JobCache {
    pub fn all(&self) -> Vec<JobRecord> {
        self.lock().values().cloned().collect()
    }

    pub fn is_empty(&self) -> bool {
        self.lock().is_empty()
    }

    /// Maps the records without cloning them. `map` must not use the cache.
    pub fn filter_map<T>(&self, map: impl FnMut(&JobRecord) -> Option<T>) -> Vec<T> {
        self.lock().values().filter_map(map).collect()
    }

    pub fn get(&self, id: JobId) -> Option<JobRecord> {
        self.lock().get(&id).cloned()
    }

    /// Replaces all records, and returns the previous records of jobs that no longer exist.
    pub fn replace_all(&self, records: &[JobRecord]) -> Vec<JobRecord> {
        let fresh: BTreeMap<_, _> = records.iter().map(|record| (record.id, record.clone())).collect();
        let before = std::mem::replace(&mut *self.lock(), fresh.clone());
        before.into_iter().filter(|(id, _)| !fresh.contains_key(id)).map(|(_, record)| record).collect()
    }

    /// Replaces one job's record, or removes it if `record` is `None`. Returns the previous record.
    pub fn update(&self, id: JobId, record: Option<JobRecord>) -> Option<JobRecord> {
        match record {
            Some(record) => self.lock().insert(id, record),
            None => self.lock().remove(&id),
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<JobId, JobRecord>> {
        // Every change is a single call, so a panic can't leave the map inconsistent.
        self.0.lock()
    }
}
