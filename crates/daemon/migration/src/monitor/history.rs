//! The records of the migrations from and to this node.
//!
//! A record is kept when its migration starts, and replaced when it ends. The records are in memory, and a journal
//! restores them after a restart.

use std::collections::VecDeque;
use std::path::Path;

use api::{HistoryQuery, Initiator, MigrationRecord, RecordedOutcome};
use daemon_node::truncate::shorten;
use parking_lot::{Mutex, MutexGuard};

use super::journal::{self, Journal};

/// The journal's name in the state directory.
const FILE: &str = "migrations.jsonl";
/// Maximum number of records.
const RECORDS_MAX: usize = 2000;
/// Shortest ID prefix that selects a job. A shorter one, such as `db`, is more likely a name.
const PREFIX_MIN: usize = 8;

/// This node's history.
#[derive(Debug)]
pub struct History {
    records: Mutex<VecDeque<MigrationRecord>>,
    journal: Journal,
}

impl History {
    /// Reads the history in a state directory.
    pub fn open(state: &Path) -> History {
        let (path, mut records) = (state.join(FILE), VecDeque::new());
        for record in journal::read(&path) {
            insert(&mut records, &record);
        }
        History { records: Mutex::new(records), journal: Journal::start(path) }
    }

    /// Keeps a record, unless one of the same migration says more. The future completes once the record is in the
    /// journal; dropping it doesn't cancel that.
    pub(crate) fn keep(&self, mut record: MigrationRecord) -> impl Future<Output = ()> + use<> {
        shorten_texts(&mut record);
        let is_new = insert(&mut self.lock(), &record);
        let written = is_new.then(|| self.journal.append(&record));
        async move {
            if let Some(written) = written {
                written.await;
            }
        }
    }

    /// The records that a query selects, the oldest first.
    pub(crate) fn select(&self, query: &HistoryQuery) -> Vec<MigrationRecord> {
        let is_of_job = |record: &MigrationRecord, job: &String| {
            record.job == *job || (job.len() >= PREFIX_MIN && record.job_id.starts_with(job))
        };
        let records = self.lock();
        let mut selected: Vec<_> = records
            .iter()
            .filter(|record| record.started_ms >= query.since_ms.unwrap_or(0))
            .filter(|record| query.job.as_ref().is_none_or(|job| is_of_job(record, job)))
            .collect();
        selected.sort_by_key(|&record| (record.started_ms, &record.id));
        let older = query.last.map_or(0, |last| selected.len().saturating_sub(last));
        selected.into_iter().skip(older).cloned().collect()
    }

    /// The records of the migrations that have not ended.
    pub(crate) fn in_progress(&self) -> Vec<MigrationRecord> {
        self.lock().iter().filter(|record| record.outcome == RecordedOutcome::InProgress).cloned().collect()
    }

    /// Whether a migration's record may still change, because it isn't from a source that saw the end.
    pub(crate) fn is_open(&self, id: &str) -> bool {
        self.lock().iter().rev().find(|record| record.id == id).is_some_and(|record| record.duration_us.is_none())
    }

    fn lock(&self) -> MutexGuard<'_, VecDeque<MigrationRecord>> {
        self.records.lock()
    }
}

/// Orders the records of one migration by how much they say. Only a source that saw the end knows the duration; other
/// outcomes were inferred from the job's state.
pub(crate) fn certainty(record: &MigrationRecord) -> u8 {
    match record.outcome {
        _ if record.duration_us.is_some() => 4,
        RecordedOutcome::Moved => 3,
        RecordedOutcome::Unknown => 1,
        RecordedOutcome::InProgress => 0,
        _ => 2,
    }
}

/// Adds or replaces a record. Returns whether that changed anything.
fn insert(records: &mut VecDeque<MigrationRecord>, record: &MigrationRecord) -> bool {
    match records.iter_mut().rev().find(|known| known.id == record.id) {
        Some(known) if certainty(known) >= certainty(record) => return false,
        Some(known) => known.clone_from(record),
        None => {
            if records.len() == RECORDS_MAX {
                records.pop_front();
            }
            records.push_back(record.clone());
        }
    }
    true
}

fn shorten_texts(record: &mut MigrationRecord) {
    let MigrationRecord { id, job, job_id, source, target, code, cause, initiator, user, .. } = record;
    [id, job, job_id, source, target].into_iter().chain([code, cause, user].into_iter().flatten()).for_each(shorten);
    match initiator {
        Initiator::Balancer { policy, reason } => [policy, reason].into_iter().for_each(shorten),
        Initiator::Eviction { reason } => shorten(reason),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use daemon_node::truncate::TEXT_BYTES;

    use super::*;

    fn record(number: u64, outcome: RecordedOutcome) -> MigrationRecord {
        MigrationRecord {
            id: number.to_string(),
            started_ms: number,
            outcome,
            job: "web".into(),
            job_id: "db0123456789".into(),
            ..MigrationRecord::default()
        }
    }

    #[tokio::test]
    async fn the_most_certain_record_survives_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let history = History::open(directory.path());
        let mut failed = record(1, RecordedOutcome::Failed);
        (failed.duration_us, failed.cause) = (Some(5), Some("é".repeat(TEXT_BYTES)));
        for record in [record(1, RecordedOutcome::InProgress), failed, record(1, RecordedOutcome::Aborted)] {
            history.keep(record).await;
        }
        let kept = History::open(directory.path()).select(&HistoryQuery::default());
        assert_eq!((kept.len(), kept[0].outcome), (1, RecordedOutcome::Failed));
        assert!(kept[0].cause.as_ref().is_some_and(|cause| cause.len() <= TEXT_BYTES && cause.ends_with('…')));
    }

    #[tokio::test]
    async fn the_latest_records_are_kept_even_without_a_disk() {
        let directory = tempfile::tempdir().unwrap();
        let history = History::open(&directory.path().join("missing"));
        (0..=2000).for_each(|number| drop(history.keep(record(number, RecordedOutcome::Moved))));
        let first = |job: Option<&str>, since_ms, last| {
            let query = HistoryQuery { job: job.map(Into::into), since_ms, last };
            history.select(&query).first().map(|record| record.started_ms)
        };
        assert_eq!(first(None, None, None), Some(1));
        assert_eq!(first(Some("web"), Some(7), None), Some(7));
        assert_eq!(first(Some("db012345"), None, Some(2)), Some(1999));
        assert_eq!(first(Some("db"), None, None), None);
    }
}
