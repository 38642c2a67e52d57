//! The mounts of the calling thread's namespace.

use std::io;
use std::path::{Path, PathBuf};

/// The mount points at or below `root`, innermost first.
pub(super) fn mounts_below(root: &Path) -> io::Result<Vec<PathBuf>> {
    let table = sys::mountinfo::read("thread-self")?;
    let mut found: Vec<_> =
        table.iter().map(|mount| mount.path().to_owned()).filter(|path| path.starts_with(root)).collect();
    found.sort_by(|one, other| other.cmp(one));
    Ok(found)
}
