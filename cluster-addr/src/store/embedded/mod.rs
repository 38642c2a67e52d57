//! The embedded backend: one redb file on the node that created the cluster.
//!
//! Every transaction is on disk before it is confirmed. The latest [`HISTORY_MAX`] revisions are kept, so that a watch
//! can resume after a broken connection.
//!
//! After a failed write, redb refuses all requests, because it no longer knows what is on disk. The backend then
//! reopens the file for the next request, which repairs it. The store therefore recovers once a full disk has space
//! again.
//!
//! The store can migrate to another backend ([`Embedded::suspend_writes`], [`Embedded::seal`]). Afterwards every
//! request fails with [`StoreError::Moved`], which gives the new location.

mod purge;

use std::{
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock},
};

use redb::{Database, Durability, ReadableDatabase, ReadableTable, TableDefinition};
use serde_bytes::ByteBuf;
use tokio::sync::mpsc;

use crate::store::{
    Change, ClusterStore, Entry, Listing, Outcome, Reply, Revision, StoreError, Transaction, Versioned, Watch,
};

/// How many revisions are kept for watches that reconnect.
pub const HISTORY_MAX: u64 = 10_000;

/// Key -> 8 bytes of revision (little-endian) and the value.
const DATA: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("data");
/// (revision, position in its transaction) -> (key, false for a deletion, value).
const HISTORY: TableDefinition<'_, (u64, u32), (&str, bool, &[u8])> = TableDefinition::new("history");
/// "revision" -> the latest revision; "compacted" -> the latest revision removed from the history;
/// [`purge::mark_of`] a key -> a revision that has replaced a value.
const META: TableDefinition<'_, &str, u64> = TableDefinition::new("meta");

/// "moved" -> the store's new location.
const NOTES: TableDefinition<'_, &str, &str> = TableDefinition::new("notes");

/// A [`ClusterStore`] in a local file. Calls block for the duration of a disk write.
pub struct Embedded {
    path: PathBuf,
    /// `None` after a failed write, until the file is opened again.
    database: RwLock<Option<Arc<Database>>>,
    /// Held while a change is written and reported, so that every watch sees the changes in order and none twice.
    writer: Mutex<Writer>,
    /// The store's new location, if it has migrated.
    moved: RwLock<Option<String>>,
    /// How many revisions are kept.
    history: u64,
}

#[derive(Default)]
struct Writer {
    watches: Vec<Subscription>,
    /// The reason why writes are suspended, if they are.
    suspended: Option<String>,
}

struct Subscription {
    prefix: String,
    sender: mpsc::UnboundedSender<Change>,
}

impl std::fmt::Debug for Embedded {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Embedded").field("path", &self.path).finish_non_exhaustive()
    }
}

/// How a write failed.
enum Failure {
    /// Before anything could have reached the disk.
    Before(StoreError),
    /// While committing this revision. Reopening the file shows whether the change is on disk.
    Committing(Revision, StoreError),
}

impl Embedded {
    /// Opens the file, creating it if necessary.
    ///
    /// # Errors
    /// [`StoreError::Storage`] if it can't be opened, is locked by another process or is corrupt.
    pub fn open(path: &Path) -> Result<Self, StoreError> {
        Self::open_with_history(path, HISTORY_MAX)
    }

    /// Like [`Embedded::open`], but keeps `history` revisions for watches that reconnect.
    ///
    /// # Errors
    /// As [`Embedded::open`].
    pub fn open_with_history(path: &Path, history: u64) -> Result<Self, StoreError> {
        let database = Database::create(path).map_err(storage)?;
        let write = database.begin_write().map_err(storage)?;
        {
            write.open_table(DATA).map_err(storage)?;
            write.open_table(HISTORY).map_err(storage)?;
            write.open_table(META).map_err(storage)?;
            write.open_table(NOTES).map_err(storage)?;
        }
        write.commit().map_err(storage)?;
        let read = database.begin_read().map_err(storage)?;
        let notes = read.open_table(NOTES).map_err(storage)?;
        let moved = notes.get("moved").map_err(storage)?.map(|location| location.value().to_owned());
        drop((notes, read));
        Ok(Self {
            path: path.to_owned(),
            database: RwLock::new(Some(Arc::new(database))),
            writer: Mutex::default(),
            moved: RwLock::new(moved),
            history,
        })
    }

    /// Sets the current revision and marks earlier ones as compacted. Use this after restoring a backup, so that no
    /// revision that a node has seen is reused, and so that watchers list again.
    ///
    /// # Errors
    /// [`StoreError::Storage`].
    pub fn continue_at(&self, revision: Revision) -> Result<(), StoreError> {
        let write = self.database()?.begin_write().map_err(storage)?;
        {
            let mut meta = write.open_table(META).map_err(storage)?;
            for name in ["revision", "compacted"] {
                meta.insert(name, revision).map_err(storage)?;
            }
        }
        write.commit().map_err(storage)
    }

    /// The store's new location, if it has migrated to another backend.
    #[must_use]
    pub fn moved(&self) -> Option<String> {
        self.moved.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Rejects writes with [`StoreError::Unreachable`] until [`Embedded::resume_writes`], and returns the store's whole
    /// content. The suspension is not persistent.
    ///
    /// # Errors
    /// [`StoreError::Storage`]; [`StoreError::Moved`].
    pub fn suspend_writes(&self, reason: &str) -> Result<Listing, StoreError> {
        self.check_not_moved()?;
        self.lock().suspended = Some(reason.to_owned());
        self.read_all("").inspect_err(|_| self.resume_writes())
    }

    /// Ends [`Embedded::suspend_writes`].
    pub fn resume_writes(&self) {
        self.lock().suspended = None;
    }

    /// Permanently redirects all requests to a new location, and closes all watches. This commits the store's
    /// migration.
    ///
    /// # Errors
    /// After [`StoreError::Unknown`], reopen the file: [`Embedded::moved`] shows whether the store was sealed.
    pub fn seal(&self, location: &str) -> Result<(), StoreError> {
        let mut writer = self.lock();
        let database = self.database()?;
        let write = database.begin_write().map_err(storage)?;
        write.open_table(NOTES).map_err(storage)?.insert("moved", location).map_err(storage)?;
        if let Err(error) = write.commit() {
            drop(database);
            self.close();
            return Err(StoreError::Unknown(error.to_string()));
        }
        *self.moved.write().unwrap_or_else(PoisonError::into_inner) = Some(location.to_owned());
        writer.watches.clear();
        Ok(())
    }

    fn check_not_moved(&self) -> Result<(), StoreError> {
        self.moved().map_or(Ok(()), |location| Err(StoreError::Moved(location)))
    }

    fn lock(&self) -> MutexGuard<'_, Writer> {
        // The guarded data is valid at every moment, so a poisoned lock is still usable.
        self.writer.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn database(&self) -> Result<Arc<Database>, StoreError> {
        if let Some(database) = &*self.database.read().unwrap_or_else(PoisonError::into_inner) {
            return Ok(Arc::clone(database));
        }
        let mut slot = self.database.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(database) = &*slot {
            return Ok(Arc::clone(database));
        }
        // Fails while a reader still uses the old handle; a later request then succeeds.
        let database = Arc::new(Database::create(&self.path).map_err(storage)?);
        *slot = Some(Arc::clone(&database));
        Ok(database)
    }

    /// Closes the file after a failed write. The next request opens it again.
    fn close(&self) {
        *self.database.write().unwrap_or_else(PoisonError::into_inner) = None;
    }

    fn read(&self, key: &str) -> Result<Option<Versioned>, StoreError> {
        let read = self.database()?.begin_read().map_err(storage)?;
        let data = read.open_table(DATA).map_err(storage)?;
        data.get(key).map_err(storage)?.map(|stored| unpack(stored.value())).transpose()
    }

    /// The revision of the newest change.
    fn newest(&self) -> Result<Revision, StoreError> {
        let read = self.database()?.begin_read().map_err(storage)?;
        let meta = read.open_table(META).map_err(storage)?;
        Ok(meta.get("revision").map_err(storage)?.map_or(0, |revision| revision.value()))
    }

    fn read_all(&self, prefix: &str) -> Result<Listing, StoreError> {
        let read = self.database()?.begin_read().map_err(storage)?;
        let data = read.open_table(DATA).map_err(storage)?;
        let mut entries = Vec::new();
        for item in data.range(prefix..).map_err(storage)? {
            let (key, stored) = item.map_err(storage)?;
            if !key.value().starts_with(prefix) {
                break;
            }
            entries.push(Entry { key: key.value().to_owned(), versioned: unpack(stored.value())? });
        }
        let meta = read.open_table(META).map_err(storage)?;
        let revision = meta.get("revision").map_err(storage)?.map_or(0, |revision| revision.value());
        Ok(Listing { entries, revision })
    }

    fn write(&self, transaction: &Transaction) -> Result<Outcome, StoreError> {
        transaction.check()?;
        let mut writer = self.lock();
        self.check_not_moved()?;
        if let Some(reason) = writer.suspended.as_ref().filter(|_| !transaction.writes.is_empty()) {
            return Err(StoreError::Unreachable(reason.clone()));
        }
        let database = self.database()?;
        let written = write_to(&database, transaction, self.history);
        drop(database);
        let outcome = match written {
            Ok(outcome) => outcome,
            Err(failure) => {
                self.close();
                // The change may be on disk, and these watches would miss it.
                writer.watches.clear();
                return match failure {
                    Failure::Before(error) => Err(error),
                    Failure::Committing(revision, error) => match self.newest() {
                        Ok(newest) if newest == revision => Ok(Outcome::Done(revision)),
                        Ok(_) => Err(error),
                        Err(_) => Err(StoreError::Unknown(error.to_string())),
                    },
                };
            }
        };
        if let Outcome::Done(revision) = outcome {
            writer.watches.retain(|subscription| {
                let mut changes = transaction.writes.iter().filter(|(key, _)| key.starts_with(&subscription.prefix));
                changes.all(|(key, value)| {
                    subscription.sender.send(Change { revision, key: key.clone(), value: value.clone() }).is_ok()
                }) && !subscription.sender.is_closed()
            });
        }
        Ok(outcome)
    }

    fn subscribe(&self, prefix: &str, after: Revision) -> Result<Watch, StoreError> {
        let mut writer = self.lock();
        self.check_not_moved()?;
        let (sender, receiver) = mpsc::unbounded_channel();
        let read = self.database()?.begin_read().map_err(storage)?;
        let meta = read.open_table(META).map_err(storage)?;
        let compacted = meta.get("compacted").map_err(storage)?.map_or(0, |r| r.value());
        if after < compacted {
            return Err(StoreError::Compacted(compacted));
        }
        let history = read.open_table(HISTORY).map_err(storage)?;
        for item in history.range((after.saturating_add(1), 0)..).map_err(storage)? {
            let (at, change) = item.map_err(storage)?;
            let (key, present, bytes) = change.value();
            if key.starts_with(prefix) {
                let value = present.then(|| ByteBuf::from(bytes.to_vec()));
                // Sending can't fail: this function still has the receiver.
                let _ = sender.send(Change { revision: at.value().0, key: key.to_owned(), value });
            }
        }
        writer.watches.push(Subscription { prefix: prefix.to_owned(), sender });
        Ok(Watch(receiver))
    }
}

impl ClusterStore for Embedded {
    fn get<'a>(&'a self, key: &'a str) -> Reply<'a, Option<Versioned>> {
        Box::pin(async move {
            self.check_not_moved()?;
            self.read(key)
        })
    }

    fn list<'a>(&'a self, prefix: &'a str) -> Reply<'a, Listing> {
        Box::pin(async move {
            self.check_not_moved()?;
            self.read_all(prefix)
        })
    }

    fn transact<'a>(&'a self, transaction: &'a Transaction) -> Reply<'a, Outcome> {
        Box::pin(async move { self.write(transaction) })
    }

    fn watch<'a>(&'a self, prefix: &'a str, after: Revision) -> Reply<'a, Watch> {
        Box::pin(async move { self.subscribe(prefix, after) })
    }
}

fn write_to(database: &Database, transaction: &Transaction, history_max: u64) -> Result<Outcome, Failure> {
    let mut write = database.begin_write().map_err(storage).map_err(Failure::Before)?;
    write.set_durability(Durability::Immediate).map_err(storage).map_err(Failure::Before)?;
    let outcome = apply(&write, transaction, history_max).map_err(Failure::Before)?;
    match outcome {
        Outcome::Done(revision) if !transaction.writes.is_empty() => {
            write.commit().map_err(storage).map_err(|error| Failure::Committing(revision, error))?;
        }
        // Dropping the write transaction rolls it back.
        _ => {}
    }
    Ok(outcome)
}

/// Checks the conditions and applies the writes, without committing.
fn apply(write: &redb::WriteTransaction, transaction: &Transaction, history_max: u64) -> Result<Outcome, StoreError> {
    let mut data = write.open_table(DATA).map_err(storage)?;
    for (key, expect) in &transaction.conditions {
        let found = data.get(key.as_str()).map_err(storage)?.map(|s| unpack(s.value())).transpose()?;
        if !expect.holds(found.as_ref()) {
            return Ok(Outcome::Conflict { key: key.clone(), found });
        }
    }
    let mut meta = write.open_table(META).map_err(storage)?;
    let newest = meta.get("revision").map_err(storage)?.map_or(0, |r| r.value());
    if transaction.writes.is_empty() {
        return Ok(Outcome::Done(newest));
    }
    let revision = newest + 1;
    meta.insert("revision", revision).map_err(storage)?;
    let mut history = write.open_table(HISTORY).map_err(storage)?;
    for (position, (key, value)) in (0u32..).zip(&transaction.writes) {
        let former = match value {
            Some(value) => {
                let mut stored = revision.to_le_bytes().to_vec();
                stored.extend_from_slice(value);
                data.insert(key.as_str(), stored.as_slice()).map_err(storage)?
            }
            None => data.remove(key.as_str()).map_err(storage)?,
        };
        let bytes = value.as_ref().map_or(&[][..], |v| v.as_slice());
        if former.is_some_and(|former| former.value().get(8..) != Some(bytes)) {
            meta.insert(purge::mark_of(key).as_str(), revision).map_err(storage)?;
        }
        history.insert((revision, position), (key.as_str(), value.is_some(), bytes)).map_err(storage)?;
    }
    if let Some(compacted) = revision.checked_sub(history_max).filter(|c| *c > 0) {
        history.retain_in((0, 0)..(compacted + 1, 0), |_, _| false).map_err(storage)?;
        meta.insert("compacted", compacted).map_err(storage)?;
    }
    Ok(Outcome::Done(revision))
}

fn unpack(stored: &[u8]) -> Result<Versioned, StoreError> {
    match stored.split_first_chunk::<8>() {
        Some((revision, value)) => Ok(Versioned { revision: u64::from_le_bytes(*revision), value: value.to_vec() }),
        None => Err(StoreError::Storage("a stored value is truncated".to_owned())),
    }
}

fn storage(error: impl std::fmt::Display) -> StoreError {
    StoreError::Storage(error.to_string())
}

#[cfg(test)]
mod tests;
