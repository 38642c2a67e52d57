//! The job's own tmpfs mounts: `/dev/shm`, where shm_open(3) and sem_open(3) keep their files, and each
//! [`crate::mounts::Mount::tmpfs`].
//!
//! Mapped and large files are transferred with the processes' memory, and the
//! others are pre-copied one by one. Both arrive in nameless files (`provisional`). The [`TmpfsEntry`]s hold
//! everything else: names, permissions, and contents that changed after pre-copy.

pub mod entries;
pub mod mounted;
pub mod provisional;

use std::collections::HashSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use checkpoint_model::image::tmpfs::{EntryKind, TmpfsEntry};
use checkpoint_model::sparse::{self, Pieces};
use serde_bytes::ByteBuf;
use sys::{Pid, fd, libc};

use crate::mountinfo::{self, Line};
use crate::mounts::TMPFS_SOURCE;

pub const PLACE: &str = "/dev/shm";

/// Device and inode at the source.
pub type Identity = ((u32, u32), u64);

/// The path of a job's `/dev/shm` from outside the job.
pub fn directory(init: Pid) -> PathBuf {
    PathBuf::from(format!("/proc/{init}/root{PLACE}"))
}

/// The device of the job's own `/dev/shm`; `None` when it has none of its own.
pub fn device(init: Pid) -> Option<u64> {
    let own = fs::metadata(directory(init)).ok()?.dev();
    let nodes = fs::metadata(PLACE).ok().map(|metadata| metadata.dev());
    (nodes != Some(own)).then_some(own)
}

/// The devices (`st_dev`) of the file systems whose content migrates with the job: its `/dev/shm`, and each
/// [`crate::mounts::Mount::tmpfs`].
pub fn devices(init: Pid) -> Vec<u64> {
    let given = mounts_of(init).into_iter().filter(is_given);
    device(init).into_iter().chain(given.map(|mount| libc::makedev(mount.device.0, mount.device.1))).collect()
}

/// The job's mount table; empty if init has exited.
fn mounts_of(init: Pid) -> Vec<Line> {
    mountinfo::read(init).unwrap_or_default()
}

fn is_given(mount: &Line) -> bool {
    mount.kind == "tmpfs" && mount.source == TMPFS_SOURCE.as_bytes() && mount.root == b"/"
}

/// Whether an error means that the running job has removed or replaced a path.
pub fn has_gone(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Calls `visit` with the relative path, full path and metadata of everything below a directory, in pre-order.
pub fn walk(
    top: &Path,
    below: &Path,
    visit: &mut dyn FnMut(&Path, &Path, &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let names = fs::read_dir(top.join(below)).and_then(|names| names.map(|entry| Ok(entry?.file_name())).collect());
    let mut names: Vec<_> = match names {
        Err(error) if has_gone(&error) && !below.as_os_str().is_empty() => return Ok(()),
        other => other?,
    };
    names.sort();
    for name in names {
        let path = below.join(name);
        let full = top.join(&path);
        let metadata = match full.symlink_metadata() {
            Err(error) if has_gone(&error) => continue,
            other => other?,
        };
        visit(&path, &full, &metadata)?;
        if metadata.is_dir() {
            walk(top, &path, visit)?;
        }
    }
    Ok(())
}

pub fn identity(metadata: &Metadata) -> Identity {
    (fd::device_numbers(metadata.dev()), metadata.ino())
}

/// Dumps one entry. Contents are omitted for files in `known`, to which this file is added, and if `was_sent` says that
/// the target has them.
pub fn read(
    path: &Path,
    full: &Path,
    metadata: &Metadata,
    known: &mut HashSet<Identity>,
    was_sent: &dyn Fn(Identity, u64, &Pieces) -> bool,
) -> io::Result<TmpfsEntry> {
    let kind = metadata.file_type();
    let what = if kind.is_dir() {
        EntryKind::Directory
    } else if kind.is_symlink() {
        EntryKind::Link(ByteBuf::from(fs::read_link(full)?.into_os_string().into_vec()))
    } else if kind.is_fifo() {
        EntryKind::Fifo
    } else if kind.is_file() {
        let (device, inode) = identity(metadata);
        let size = metadata.len();
        let content = match known.insert((device, inode)) {
            true => Some(sparse::read(&File::open(full)?, size)?),
            false => None,
        };
        let content = content.filter(|content| !was_sent((device, inode), size, content));
        EntryKind::File { device, inode, size, content }
    } else if kind.is_socket() {
        EntryKind::Socket
    } else {
        EntryKind::Device(kind.is_char_device(), fd::device_numbers(metadata.rdev()))
    };
    Ok(entry(path, metadata, what))
}

pub fn entry(path: &Path, metadata: &Metadata, what: EntryKind) -> TmpfsEntry {
    TmpfsEntry {
        path: ByteBuf::from(path.as_os_str().as_bytes()),
        mode: metadata.mode() & 0o7777,
        owner: (metadata.uid(), metadata.gid()),
        modified_ns: metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec()),
        what,
        details: None,
    }
}
