//! Atomic changes to state files. All functions block. On a full disk, they draw on the [`reserve`].

use std::fs::{self, File, Permissions};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::{Mutex, PoisonError};

use crate::reserve;

const PRIVATE: u32 = 0o600;

/// Writers of one path share its temporary file, so they take the lock that the path's hash selects.
static WRITERS: [Mutex<()>; 256] = [const { Mutex::new(()) }; 256];

/// Replaces a file atomically with one that only its owner can read, and returns once that is on the disk. A file that
/// has this content already needs no free space. Several threads may replace one file, but only one process.
///
/// # Errors
/// If the file can't be written. It then has its former content or the new one.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    let [hash, ..] = BuildHasherDefault::<DefaultHasher>::new().hash_one(path).to_le_bytes();
    let _alone = WRITERS[usize::from(hash)].lock().unwrap_or_else(PoisonError::into_inner);
    if has_content(path, content) {
        let file = File::open(path)?;
        file.set_permissions(Permissions::from_mode(PRIVATE))?;
        file.sync_all()?;
    } else {
        write_and_rename(path, content, PRIVATE, File::sync_all)?;
    }
    sync_entry(path)
}

/// Replaces a file atomically without waiting for the disk or for a lock. A power failure may leave it empty, so this
/// suits only files that describe running processes or the running kernel. The file must have one writer at a time.
///
/// # Errors
/// If the file can't be written. It then has its former content.
pub fn replace_unsynced(path: &Path, content: &[u8]) -> io::Result<()> {
    if has_content(path, content) { Ok(()) } else { write_and_rename(path, content, 0o644, |_| Ok(())) }
}

/// Makes the creation, renaming or removal of `path` durable.
///
/// # Errors
/// As fsync(2).
pub fn sync_entry(path: &Path) -> io::Result<()> {
    std::path::absolute(path)?.parent().map_or(Ok(()), |directory| File::open(directory)?.sync_all())
}

fn has_content(path: &Path, content: &[u8]) -> bool {
    let is_own = |found: fs::Metadata| found.is_file() && found.uid() == rustix::process::geteuid().as_raw();
    path.symlink_metadata().is_ok_and(is_own) && fs::read(path).is_ok_and(|former| former == content)
}

fn write_and_rename(path: &Path, content: &[u8], mode: u32, finish: fn(&File) -> io::Result<()>) -> io::Result<()> {
    let temporary = path.with_added_extension("new");
    let written = reserve::retry(path, content.len() as u64, &|| {
        // A leftover may have another mode, or be a link.
        let _ = fs::remove_file(&temporary);
        let mut file = File::options().write(true).create_new(true).mode(mode).open(&temporary)?;
        file.write_all(content)?;
        finish(&file)?;
        fs::rename(&temporary, path)
    });
    written.inspect_err(|_| drop(fs::remove_file(&temporary)))
}
