//! The content of a job's tmpfs mounts in an image.

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use crate::sparse::Pieces;

/// The content of a `Mount::tmpfs`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TmpfsImage {
    /// `(major, minor)` of its device at the source, as in the offer.
    pub device: (u32, u32),
    /// Its root, and everything in it.
    pub entries: Vec<TmpfsEntry>,
}

/// A file, directory or other node in a tmpfs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TmpfsEntry {
    /// Its path relative to the root of the file system; empty for the root.
    pub path: ByteBuf,
    /// Mode, without the type.
    pub mode: u32,
    /// Owner and group.
    pub owner: (u32, u32),
    /// The modification time, in nanoseconds since the epoch.
    pub modified_ns: i64,
    /// Its type and contents.
    pub what: EntryKind,
    /// Only in a [`TmpfsImage`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub details: Option<Details>,
}

/// The metadata of a [`TmpfsEntry`] that isn't kept for `/dev/shm`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Details {
    /// Inode at the source. Entries with the same one are hard links.
    pub inode: u64,
    /// The access time, in nanoseconds since the epoch.
    pub accessed_ns: i64,
    /// Extended attributes, among them ACLs.
    pub attributes: Vec<(ByteBuf, ByteBuf)>,
}

/// The type and contents of a [`TmpfsEntry`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntryKind {
    /// A directory. Its entry precedes those of its contents.
    Directory,
    /// A symbolic link, with its target.
    Link(ByteBuf),
    /// A named pipe.
    Fifo,
    /// A device node (never in `/dev/shm`): whether it is a character device, and its device number.
    Device(bool, (u32, u32)),
    /// The file of a Unix socket (never in `/dev/shm`).
    Socket,
    /// A regular file. Entries with the same device and inode are hard links.
    File {
        /// `(major, minor)` of its device at the source.
        device: (u32, u32),
        /// Inode at the source.
        inode: u64,
        /// Size in bytes.
        size: u64,
        /// `None` if the contents are transferred with the memory, were pre-copied, or are in an earlier entry.
        content: Option<Pieces>,
    },
}
