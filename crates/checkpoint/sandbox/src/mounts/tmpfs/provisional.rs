//! Regular files that the target creates before it knows their names.
//!
//! Each is in the root of its tmpfs, named after its inode number on the source. A tmpfs allocates inode numbers
//! sequentially, so creating the files in order preserves their numbers. SQLite, for example, refuses to write to a
//! database whose inode number has changed.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sys::fs::inodes;
use sys::{fd, libc};

use crate::mounts::TMPFS_RESERVED_INODES;

const PREFIX: &str = ".migd-inode-";
/// Higher inode numbers aren't preserved, because skipping each unused number costs about 2 µs during pre-copy.
const INODE_MAX: u64 = 1 << 18;
/// How many inode numbers may be skipped for a file created after the offer. This can happen during the pause.
pub const GAP_MAX: u64 = 256;

fn path(top: &Path, inode: u64) -> PathBuf {
    top.join(format!("{PREFIX}{inode}"))
}

/// Creates an empty file and returns its inode number; `None` if the file exists.
fn create(path: &Path) -> io::Result<Option<u64>> {
    match inodes::make_node(path.as_os_str(), libc::S_IFREG, (0, 0)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(None),
        made => made.and_then(|()| fs::metadata(path)).map(|made| Some(made.ino())),
    }
}

/// Uses up the inode numbers of a tmpfs up to this one.
pub(crate) fn skip_to(top: &Path, inode: u64) -> io::Result<()> {
    let unnamed = || fd::open_at(None, top.as_os_str(), libc::O_TMPFILE | libc::O_WRONLY, 0).map(File::from);
    while unnamed()?.metadata()?.ino() < inode {}
    Ok(())
}

/// Creates the files listed in an offer in a new tmpfs. `inodes` must be ascending.
pub fn reserve(top: &Path, inodes: &[u64]) -> io::Result<()> {
    let mut last = TMPFS_RESERVED_INODES;
    // The directories that added containers mount have taken the next numbers.
    super::walk(top, Path::new(""), &mut |_, _, found| {
        last = last.max(found.ino());
        Ok(())
    })?;
    for &inode in inodes.iter().take_while(|inode| **inode <= INODE_MAX) {
        if inode > last + 1 {
            skip_to(top, inode - 1)?;
        }
        last = create(&path(top, inode))?.unwrap_or(last);
    }
    Ok(())
}

/// Creates the file for a source inode, unless it exists. Skipped numbers get spare files, since those inodes may still
/// arrive.
pub fn number(top: &Path, inode: u64) -> io::Result<()> {
    let wanted = path(top, inode);
    while let Some(made) = create(&wanted)?
        && made < inode
        && inode - made <= GAP_MAX
    {
        let spare = path(top, made);
        if spare.exists() { fs::remove_file(&wanted) } else { fs::rename(&wanted, spare) }?;
    }
    Ok(())
}

/// Opens and truncates the file for a source inode.
pub fn open(top: &Path, inode: u64, keeps_number: bool) -> io::Result<File> {
    if keeps_number {
        number(top, inode)?;
    }
    File::options().read(true).write(true).create(true).truncate(true).open(path(top, inode))
}

/// Lists all provisional files, by their inode numbers on the source.
pub fn list(top: &Path) -> io::Result<HashMap<u64, PathBuf>> {
    let mut found = HashMap::new();
    for entry in fs::read_dir(top)? {
        let entry = entry?;
        let inode = entry.file_name().to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse::<u64>().ok());
        found.extend(inode.map(|inode| (inode, entry.path())));
    }
    Ok(found)
}
