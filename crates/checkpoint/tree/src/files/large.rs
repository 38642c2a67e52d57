//! Finds large unmapped files that only the job can access: deleted files, memfds, and files in its own tmpfs mounts.
//!
//! Small files of these kinds are part of the image. Large ones are pre-copied in rounds, like shared memory.

use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use checkpoint_descriptors::DELETED;
use checkpoint_model::image::layout::ObjectKind;
use checkpoint_model::job::TrackedProcess;
use checkpoint_model::sparse::is_large;
use checkpoint_sandbox::files::hard_links::Inode;
use checkpoint_sandbox::mounts::tmpfs;
use checkpoint_sandbox::mounts::tmpfs::mounted::OwnTmpfs;
use sys::memory::vm;
use sys::{fd, libc};

/// A file to pre-copy.
pub(crate) struct LargeFile {
    pub kind: ObjectKind,
    pub file: File,
    /// How much of the target's memory it takes.
    pub memory_bytes: u64,
}

/// Lists the large files of a running job, omitting any that disappear meanwhile. The files in `by_content` count as
/// deleted.
pub(crate) fn find(tmpfs: &[OwnTmpfs], processes: &[TrackedProcess], by_content: &HashSet<Inode>) -> Vec<LargeFile> {
    let is_in_tmpfs = |file: &Metadata| tmpfs.iter().any(|own| own.device == file.dev());
    let is_nameless = |file: &Metadata| file.nlink() == 0 || by_content.contains(&(file.dev(), file.ino()));
    let qualifies = |file: &Metadata| is_large(file) && (is_nameless(file) || is_in_tmpfs(file));
    let mut found = BTreeMap::new();
    let mut add = |path: &Path, flags: i32| -> io::Result<()> {
        // Open with O_PATH first: the path may now name a device or a FIFO, and opening those has side effects.
        let named = File::from(fd::open_at(None, path.as_os_str(), libc::O_PATH | flags, 0)?);
        let metadata = named.metadata()?;
        if qualifies(&metadata) {
            let kind = if is_in_tmpfs(&metadata) { ObjectKind::Shm } else { nameless(&named)? };
            let memory_bytes = if matches!(kind, ObjectKind::Deleted(_)) { 0 } else { metadata.blocks() * 512 };
            let file = fd::reopen(named.as_fd(), libc::O_RDONLY)?.into();
            found.insert(tmpfs::identity(&metadata), LargeFile { kind, file, memory_bytes });
        }
        Ok(())
    };
    let tables = processes.iter().filter_map(|process| fs::read_dir(format!("/proc/{}/fd", process.pid)).ok());
    for path in tables.flatten().flatten().map(|entry| entry.path()) {
        if fs::read_link(&path).is_ok_and(|link| link.as_os_str().as_bytes().ends_with(DELETED)) {
            let _ = add(&path, 0);
        }
    }
    for own in tmpfs {
        let _ = tmpfs::walk(&own.top, Path::new(""), &mut |_, path, metadata| {
            if is_large(metadata) {
                let _ = add(path, libc::O_NOFOLLOW);
            }
            Ok(())
        });
    }
    if !found.is_empty() {
        for mapping in processes.iter().flat_map(|process| vm::maps(process.pid).unwrap_or_default()) {
            found.remove(&(mapping.device, mapping.inode));
        }
    }
    found.into_values().collect()
}

fn nameless(file: &File) -> io::Result<ObjectKind> {
    let link = fd::link_of(file.as_fd())?;
    let path = link.as_bytes().strip_suffix(DELETED).unwrap_or(link.as_bytes());
    Ok(match path.strip_prefix(b"/memfd:") {
        Some(name) => ObjectKind::Memfd(name.to_vec()),
        None => ObjectKind::Deleted(path.to_vec()),
    })
}
