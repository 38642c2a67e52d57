//! Removes the former values of keys from the file.
//!
//! A deleted value stays in the history, and after that in a free page, because redb copies on write. So the current
//! records are written to a new file, which replaces the old one.

use std::{
    fs::{self, File},
    path::Path,
    sync::{Arc, PoisonError},
};

use redb::{Database, ReadTransaction, ReadableDatabase, ReadableTable};

use super::{DATA, Embedded, HISTORY, META, NOTES, storage, unpack};
use crate::store::StoreError;

/// How many revisions the new file keeps for watches. Writes wait while they are copied.
const HISTORY_KEPT: u64 = 256;

impl Embedded {
    /// Rewrites the file without the former values of the keys in these directories, such as `restart/`, if it has any.
    /// Returns whether it did. A watch that resumes afterwards skips those values, or gets [`StoreError::Compacted`].
    ///
    /// # Errors
    /// [`StoreError::Storage`]. No record is lost.
    pub fn purge(&self, directories: &[&str]) -> Result<bool, StoreError> {
        if !has_former_values(&self.database()?.begin_read().map_err(storage)?, directories).map_err(storage)? {
            return Ok(false);
        }
        let _writer = self.lock();
        let (read, new_path) = (self.database()?.begin_read().map_err(storage)?, self.path.with_extension("new"));
        let replace = || -> Result<Database, redb::Error> {
            let new = copy(&read, directories, &new_path, fs::metadata(&self.path)?.permissions())?;
            fs::rename(&new_path, &self.path)?;
            Ok(new)
        };
        let new = replace().inspect_err(|_| drop(fs::remove_file(&new_path))).map_err(storage)?;
        *self.database.write().unwrap_or_else(PoisonError::into_inner) = Some(Arc::new(new));
        // The next write must not be confirmed while a power failure could bring the old file back.
        let directory = self.path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
        File::open(directory).and_then(|directory| directory.sync_all()).map_err(storage)?;
        Ok(true)
    }
}

/// The key in [`META`] which says that the file has a former value of a key in the same directory as `key`.
pub(super) fn mark_of(key: &str) -> String {
    format!("former {}", key.split_inclusive('/').next().unwrap_or_default())
}

fn has_former_values(read: &ReadTransaction, directories: &[&str]) -> Result<bool, redb::Error> {
    let meta = read.open_table(META)?;
    directories.iter().try_fold(false, |any, directory| Ok(any || meta.get(mark_of(directory).as_str())?.is_some()))
}

/// Whether the key has changed since this revision.
fn is_former(read: &ReadTransaction, key: &str, revision: u64) -> Result<bool, redb::Error> {
    let current = read.open_table(DATA)?.get(key)?.and_then(|stored| unpack(stored.value()).ok());
    Ok(current.is_none_or(|current| current.revision != revision))
}

fn copy(
    read: &ReadTransaction,
    directories: &[&str],
    path: &Path,
    permissions: fs::Permissions,
) -> Result<Database, redb::Error> {
    // This empties a file that a crash has left.
    File::create(path)?.set_permissions(permissions)?;
    let database = Database::create(path)?;
    let write = database.begin_write()?;
    {
        let (mut data, mut notes) = (write.open_table(DATA)?, write.open_table(NOTES)?);
        for item in read.open_table(DATA)?.iter()? {
            let (key, value) = item?;
            data.insert(key.value(), value.value())?;
        }
        for item in read.open_table(NOTES)?.iter()? {
            let (key, value) = item?;
            notes.insert(key.value(), value.value())?;
        }
        let old_meta = read.open_table(META)?;
        let number = |name| old_meta.get(name).map(|found| found.map_or(0, |number| number.value()));
        let revision = number("revision")?;
        let compacted = number("compacted")?.max(revision.saturating_sub(HISTORY_KEPT));
        let mut meta = write.open_table(META)?;
        for (name, value) in [("revision", revision), ("compacted", compacted)] {
            meta.insert(name, value)?;
        }
        let mut history = write.open_table(HISTORY)?;
        for item in read.open_table(HISTORY)?.range((compacted + 1, 0)..)? {
            let (at, change) = item?;
            let (key, present, _) = change.value();
            if !(present && directories.iter().any(|it| key.starts_with(it)) && is_former(read, key, at.value().0)?) {
                history.insert(at.value(), change.value())?;
            }
        }
    }
    write.commit()?;
    Ok(database)
}
