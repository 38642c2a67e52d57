//! Changes to state files that survive a power failure. All functions block.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Replaces a file atomically with one that only its owner can read, and returns once that is on the disk. A file that
/// has this content already needs no free space. Callers must not replace one file concurrently.
///
/// # Errors
/// If the file can't be written. It then has its former content or the new one.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    if fs::read(path).is_ok_and(|former| former == content) {
        File::open(path)?.sync_all()?;
    } else {
        let temporary = path.with_extension("tmp");
        let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
        file.write_all(content)?;
        file.sync_all()?;
        fs::rename(temporary, path)?;
    }
    sync_entry(path)
}

/// Makes the creation, renaming or removal of `path` durable.
///
/// # Errors
/// As fsync(2).
pub fn sync_entry(path: &Path) -> io::Result<()> {
    std::path::absolute(path)?.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}
