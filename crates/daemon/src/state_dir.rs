//! Creates and locks the state directory, and writes files in it.

use std::fs::{self, File, TryLockError};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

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

/// Writes JSON atomically: readers see all of it or nothing.
///
/// # Errors
/// If the file can't be written.
pub fn write_json<T: serde::Serialize>(path: &Path, value: &T) -> std::io::Result<()> {
    let temporary = path.with_extension("tmp");
    std::fs::write(&temporary, serde_json::to_vec_pretty(value)?)?;
    std::fs::rename(temporary, path)
}
