//! Regular files that the target makes before it knows their names.
//!
//! Each is in the root of its tmpfs, named after its inode at the source. A tmpfs numbers its inodes in the order of their creation, so
//! with that order a file keeps its number. SQLite, for one, refuses to write to a database whose number has changed.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use sys::fds::{self, nodes};
use sys::libc;

use crate::sandbox::mount::TMPFS_RESERVED_INODES;

const PREFIX: &str = ".migd-inode-";
/// Higher inode numbers aren't kept: each one below costs about 2 us, before the pause.
const INODE_MAX: u64 = 1 << 18;
/// How many numbers may be passed for a file that is newer than the offer, which may be in the pause.
pub(super) const GAP_MAX: u64 = 256;

fn path(top: &Path, inode: u64) -> PathBuf {
    top.join(format!("{PREFIX}{inode}"))
}

/// Makes an empty file, unless there is one. Returns the number that a new one has got.
fn create(path: &Path) -> io::Result<Option<u64>> {
    match nodes::make_node(path.as_os_str(), libc::S_IFREG, (0, 0)) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(None),
        made => made.and_then(|()| fs::metadata(path)).map(|made| Some(made.ino())),
    }
}

/// Uses up the inode numbers of a tmpfs up to this one.
pub(crate) fn skip_to(top: &Path, inode: u64) -> io::Result<()> {
    let unnamed = || fds::open_at(None, top.as_os_str(), libc::O_TMPFILE | libc::O_WRONLY, 0).map(File::from);
    while unnamed()?.metadata()?.ino() < inode {}
    Ok(())
}

/// Makes the files of an offer in a new tmpfs. The numbers ascend.
pub(super) fn reserve(top: &Path, inodes: &[u64]) -> io::Result<()> {
    let mut last = TMPFS_RESERVED_INODES;
    for &inode in inodes.iter().take_while(|inode| **inode <= INODE_MAX) {
        if inode > last + 1 {
            skip_to(top, inode - 1)?;
        }
        last = create(&path(top, inode))?.unwrap_or(last);
    }
    Ok(())
}

/// Makes the file for an inode of the source, unless it is there. The numbers on the way get files too, since theirs may yet come.
pub(super) fn number(top: &Path, inode: u64) -> io::Result<()> {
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

/// The file for an inode of the source, empty.
pub(crate) fn open(top: &Path, inode: u64, keeps_number: bool) -> io::Result<File> {
    if keeps_number {
        number(top, inode)?;
    }
    File::options().read(true).write(true).create(true).truncate(true).open(path(top, inode))
}

/// All of them, by their inodes at the source.
pub(super) fn list(top: &Path) -> io::Result<HashMap<u64, PathBuf>> {
    let mut found = HashMap::new();
    for entry in fs::read_dir(top)? {
        let entry = entry?;
        let inode = entry.file_name().to_str().and_then(|name| name.strip_prefix(PREFIX)?.parse::<u64>().ok());
        found.extend(inode.map(|inode| (inode, entry.path())));
    }
    Ok(found)
}
