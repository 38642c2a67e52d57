//! Creates and locks the state directory, and writes files in it.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, bail};
use host::paths::StatePaths;

/// Creates a directory and its parents, accessible only to their owner.
pub fn create(path: &Path) -> anyhow::Result<()> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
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

/// Replaces a file atomically, and returns once it is on the disk. For the files that a node needs after a power failure.
///
/// # Errors
/// If the file can't be written.
pub fn write_durably(path: &Path, content: &[u8]) -> io::Result<()> {
    /// Concurrent writers of one file would share the temporary file.
    static LOCK: Mutex<()> = Mutex::new(());
    let _alone = LOCK.lock().unwrap_or_else(PoisonError::into_inner);
    let temporary = path.with_extension("tmp");
    let mut file = File::create(&temporary)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(temporary, path)?;
    sync_entry(path)
}

/// Makes the creation, renaming or removal of `path` durable, and the creation of its directory.
///
/// # Errors
/// If fsync(2) fails.
pub fn sync_entry(path: &Path) -> io::Result<()> {
    std::path::absolute(path)?.ancestors().skip(1).take(2).try_for_each(|directory| File::open(directory)?.sync_all())
}

/// Writes JSON atomically: readers see all of it or nothing. It doesn't wait for the disk, which would delay
/// migrations, so it suits only files that describe running jobs or the running kernel.
///
/// # Errors
/// If the file can't be written.
pub fn write_json<T: serde::Serialize>(path: &Path, value: &T) -> std::io::Result<()> {
    let temporary = path.with_extension("tmp");
    std::fs::write(&temporary, host::json::to_string_pretty(value)?)?;
    std::fs::rename(temporary, path)
}
