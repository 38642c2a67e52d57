//! The parts of a record, as they are stored and sent.

use std::io;
use std::path::Path;

use rustix::fs::FileType;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use xxhash_rust::xxh3::xxh3_64;

bitflags::bitflags! {
    /// What a job has done with a path. The values are stored.
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(transparent)]
    pub struct Access: u16 {
        /// It has opened the file or directory for reading.
        const READ = 1;
        /// It has created, changed or removed the entry.
        const WRITTEN = 1 << 1;
        /// There was no such entry before that.
        const CREATED = 1 << 2;
        /// It has removed an entry that it hadn't created.
        const REMOVED = 1 << 3;
        /// It has renamed or deleted a directory at the path, and so changed all paths beneath.
        const TREE = 1 << 4;
        /// It has created the file, and not yet closed it.
        const OPEN = 1 << 5;
        /// Another program has recently written to the file too.
        const CONTENDED = 1 << 6;
        /// The job may have used the mount at this path, whose changes the kernel doesn't report.
        const UNWATCHED = 1 << 7;
    }
}

/// A state that a file of the job has had. A copy in that state on another node holds nothing of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Version(u64);

impl Version {
    /// Only the last name of the path counts, because the job may rename a directory above it. `mode` is `st_mode`.
    pub fn of(path: &[u8], mode: u32, size: u64, (seconds, nanoseconds): (i64, u32)) -> Version {
        let name = path.rsplit(|byte| *byte == b'/').next().unwrap_or(path);
        let state = match FileType::from_raw_mode(mode) {
            FileType::RegularFile | FileType::Symlink => [size, seconds.cast_unsigned(), nanoseconds.into()],
            // The size and the times of a directory differ between nodes.
            _ => [mode.into(), 0, 0],
        };
        Version(xxh3_64(&[name, state.map(u64::to_le_bytes).as_flattened()].concat()))
    }
}

/// Why a record may lack files.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Gap {
    /// The job has been on a kernel that can't report its operations, with this error.
    Unsupported(String),
    /// The watcher was killed, operations came faster than they were recorded, or the record is full.
    Lost,
}

/// A position in a record. The default is its start.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cursor(pub u64);

/// The changes of a record after some position.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page {
    /// Absolute paths without symbolic links.
    pub entries: Vec<(ByteBuf, Access)>,
    pub versions: Vec<Version>,
    /// The devices and inode numbers of the files that have got or lost a hard link. A write through one name has no event for
    /// the others. These are valid only on the node that has recorded them.
    pub relinked: Vec<(u64, u64)>,
    pub gap: Option<Gap>,
    /// The position after this page.
    pub end: Cursor,
    /// Whether the record had further changes.
    pub has_more: bool,
}

impl Page {
    /// Whether it tells nothing about the job.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty() && self.versions.is_empty() && self.gap.is_none()
    }

    pub fn encode(&self) -> Vec<u8> {
        rmp_serde::to_vec_named(self).expect("it is plain data")
    }

    /// Takes the first page off `bytes`.
    ///
    /// # Errors
    /// If they are malformed.
    pub fn decode(bytes: &mut &[u8]) -> io::Result<Page> {
        rmp_serde::from_read(bytes).map_err(io::Error::other)
    }

    /// Decodes a whole record. One that a power failure has cut ends with a [`Gap`].
    pub fn decode_all(mut bytes: &[u8]) -> Vec<Page> {
        let mut pages = Vec::new();
        while !bytes.is_empty() {
            pages.push(Page::decode(&mut bytes).unwrap_or_else(|_| {
                bytes = &[];
                Page { gap: Some(Gap::Lost), ..Page::default() }
            }));
        }
        pages
    }

    /// Reads a saved record. A missing one is empty.
    ///
    /// # Errors
    /// As read(2).
    pub fn read_all(path: &Path) -> io::Result<Vec<Page>> {
        match std::fs::read(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
            content => Ok(Page::decode_all(&content?)),
        }
    }
}
