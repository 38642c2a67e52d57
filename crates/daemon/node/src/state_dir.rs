//! Creates and locks the state directory, and writes files in it.

use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use anyhow::{Context, bail};
use host::paths::StatePaths;
use host::{durable, reserve};

/// Creates a directory and its parents durably, accessible only to their owner.
pub fn create(path: &Path) -> anyhow::Result<()> {
    let missing: Vec<_> =
        path.ancestors().take_while(|above| !above.as_os_str().is_empty() && !above.exists()).collect();
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    let made = made.and_then(|()| missing.into_iter().try_for_each(durable::sync_entry));
    made.with_context(|| format!("can't create the state directory {}", path.display()))
}

/// Locks the state directory, which only one daemon may use.
pub fn lock(paths: &StatePaths) -> anyhow::Result<File> {
    let path = paths.lock();
    let file = File::create(&path).with_context(|| format!("can't open {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            bail!("another daemon uses the state directory {}", paths.root().display())
        }
        Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("can't lock {}", path.display())),
    }
}

/// Sets disk space aside for the state files and for the embedded store, as far as there is any.
pub fn reserve_space(paths: &StatePaths) {
    let results = [reserve::preallocate(&paths.store_file()), reserve::fill(paths.root())];
    for error in results.into_iter().filter_map(Result::err).filter(|error| error.kind() != io::ErrorKind::NotFound) {
        tracing::trace!(%error, "can't reserve disk space");
    }
}

/// Writes JSON atomically: readers see all of it or nothing. It doesn't wait for the disk, which would delay
/// migrations, so it suits only files that describe running jobs or the running kernel.
///
/// # Errors
/// If the file can't be written.
pub fn write_json<T: serde::Serialize>(path: &Path, value: &T) -> std::io::Result<()> {
    durable::replace_unsynced(path, host::json::to_string_pretty(value)?.as_bytes())
}
