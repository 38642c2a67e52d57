//! The job's own file systems in memory: `/dev/shm`, where shm_open(3) and sem_open(3) keep their files, and each [`crate::Mount::tmpfs`].
//!
//! The content of files that are mapped or large is transferred with the memory of the processes ([`crate::memory::ObjectKind::Shm`]),
//! that of the others [`early`], both into [`provisional`] files. The [`Entry`]s have everything else: names, permissions, and content
//! that has changed since.

pub(crate) mod dump;
pub(crate) mod early;
pub(crate) mod mounted;
pub(crate) mod provisional;
pub(crate) mod restore;

use std::collections::HashSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::{Pid, fds, libc};

use crate::files::sparse::{self, Pieces};
use crate::namespaces::nested::mountinfo::{self, Line};
use crate::sandbox::mount::TMPFS_SOURCE;

/// Where `/dev/shm` is.
pub(crate) const PLACE: &str = "/dev/shm";

/// Device and inode at the source.
pub(crate) type Identity = ((u32, u32), u64);

/// The content of a [`crate::Mount::tmpfs`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TmpfsImage {
    /// `(major, minor)` of its device at the source, as in the offer.
    pub device: (u32, u32),
    /// Its root, and everything in it.
    pub entries: Vec<Entry>,
}

/// Something in a file system in memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// Its path, from the root of the file system; empty for that itself.
    pub path: ByteBuf,
    /// Mode, without the type.
    pub mode: u32,
    /// Owner and group.
    pub owner: (u32, u32),
    /// Time of the last change, nanoseconds since 1970.
    pub modified_ns: i64,
    /// What it is.
    pub what: What,
    /// Only in a [`TmpfsImage`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<Details>,
}

/// More about an [`Entry`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Details {
    /// Inode at the source. Entries with the same one are hard links.
    pub inode: u64,
    /// Time of the last access, nanoseconds since 1970.
    pub accessed_ns: i64,
    /// Extended attributes, among them ACLs.
    pub attributes: Vec<(ByteBuf, ByteBuf)>,
}

/// What an [`Entry`] is.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum What {
    /// A directory, before what is in it.
    Directory,
    /// A symbolic link to this.
    Link(ByteBuf),
    /// A named pipe.
    Fifo,
    /// A device node, in other file systems than `/dev/shm`: whether it is one of characters, and its number.
    Device(bool, (u32, u32)),
    /// The name of a Unix socket that nobody listens to, there as well.
    Socket,
    /// A file. Several entries with the same device and inode are names of one.
    File {
        /// `(major, minor)` of its device at the source.
        device: (u32, u32),
        /// Inode at the source.
        inode: u64,
        /// Size in bytes.
        size: u64,
        /// `None` when it travels with the memory or was sent before, or when an earlier entry has it.
        content: Option<Pieces>,
    },
}

/// The directory of the job whose init this is, as we can reach it.
pub(crate) fn directory(init: Pid) -> PathBuf {
    PathBuf::from(format!("/proc/{init}/root{PLACE}"))
}

/// The device of the job's own `/dev/shm`; `None` when it has none of its own.
pub(crate) fn device(init: Pid) -> Option<u64> {
    let own = fs::metadata(directory(init)).ok()?.dev();
    let nodes = fs::metadata(PLACE).ok().map(|metadata| metadata.dev());
    (nodes != Some(own)).then_some(own)
}

/// The devices (`st_dev`) of the file systems whose content migrates with the job: its `/dev/shm`, and each [`crate::Mount::tmpfs`].
pub fn devices(init: Pid) -> Vec<u64> {
    let given = mounts_of(init).into_iter().filter(is_given);
    device(init).into_iter().chain(given.map(|mount| libc::makedev(mount.device.0, mount.device.1))).collect()
}

/// None for an init that has exited.
fn mounts_of(init: Pid) -> Vec<Line> {
    mountinfo::parse(&fs::read(format!("/proc/{init}/mountinfo")).unwrap_or_default())
}

fn is_given(mount: &Line) -> bool {
    mount.kind == "tmpfs" && mount.source == TMPFS_SOURCE.as_bytes() && mount.root == b"/"
}

/// Whether a running job has removed or replaced what a path led to.
fn has_gone(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Calls `visit` for everything below a directory, with the path from there; directories come before what is in them.
pub(crate) fn walk(
    top: &Path,
    below: &Path,
    visit: &mut dyn FnMut(&Path, &Path, &Metadata) -> io::Result<()>,
) -> io::Result<()> {
    let names = fs::read_dir(top.join(below)).and_then(|names| names.map(|entry| Ok(entry?.file_name())).collect());
    let mut names: Vec<_> = match names {
        Err(error) if has_gone(&error) && !below.as_os_str().is_empty() => return Ok(()),
        other => other?,
    };
    sys::sort::by(&mut names, Ord::cmp);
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

pub(crate) fn identity(metadata: &Metadata) -> Identity {
    (fds::device_numbers(metadata.dev()), metadata.ino())
}

/// What is somewhere. `known` are files whose content travels otherwise, to which this one is added. The target has content that `was_sent`.
pub(crate) fn read(
    path: &Path,
    full: &Path,
    metadata: &Metadata,
    known: &mut HashSet<Identity>,
    was_sent: &dyn Fn(Identity, u64, &Pieces) -> bool,
) -> io::Result<Entry> {
    let kind = metadata.file_type();
    let what = if kind.is_dir() {
        What::Directory
    } else if kind.is_symlink() {
        What::Link(ByteBuf::from(fs::read_link(full)?.into_os_string().into_vec()))
    } else if kind.is_fifo() {
        What::Fifo
    } else if kind.is_file() {
        let (device, inode) = identity(metadata);
        let size = metadata.len();
        let content = match known.insert((device, inode)) {
            true => Some(sparse::read(&File::open(full)?, size)?),
            false => None,
        };
        let content = content.filter(|content| !was_sent((device, inode), size, content));
        What::File { device, inode, size, content }
    } else if kind.is_socket() {
        What::Socket
    } else {
        What::Device(kind.is_char_device(), fds::device_numbers(metadata.rdev()))
    };
    Ok(entry(path, metadata, what))
}

pub(crate) fn entry(path: &Path, metadata: &Metadata, what: What) -> Entry {
    Entry {
        path: ByteBuf::from(path.as_os_str().as_bytes()),
        mode: metadata.mode() & 0o7777,
        owner: (metadata.uid(), metadata.gid()),
        modified_ns: metadata.mtime().saturating_mul(1_000_000_000).saturating_add(metadata.mtime_nsec()),
        what,
        details: None,
    }
}
