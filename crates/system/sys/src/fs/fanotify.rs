//! Changes of directory entries and inodes in a whole file system, from fanotify(7). No operation waits for the reader.

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsRawFd, BorrowedFd};

use crate::errno::{check, owned};

const ENTRY_EVENTS: u64 = libc::FAN_CREATE | libc::FAN_DELETE | libc::FAN_MOVED_FROM | libc::FAN_MOVED_TO;
const INODE_EVENTS: u64 = libc::FAN_MODIFY | libc::FAN_ATTRIB;
const SELF_EVENTS: u64 = libc::FAN_MOVE_SELF | libc::FAN_DELETE_SELF;
/// linux/exportfs.h: a file handle that consists of a 32-bit inode number and a generation.
const FILEID_INO32_GEN: u32 = 1;
const BUFFER_BYTES: usize = 64 << 10;
/// No event is longer.
const EVENT_MAX: usize = 4096;
/// A queue that this many reads don't empty counts as overflowed.
const READS_MAX: usize = 256;

/// A completed operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Notification<'a> {
    /// An entry was created, removed or replaced.
    Entry {
        /// The inode number of its directory.
        directory: u64,
        /// Its name.
        name: &'a [u8],
    },
    /// The inode with this number was written to, or its attributes changed. Writes through mappings aren't reported.
    Inode(u64),
    /// The inode with this number was renamed or deleted. Only [`Fanotify::watch_others`] reports it.
    Moved(u64),
    /// The inode with this number was open or mapped for writing. Only [`Fanotify::watch_others`] reports it.
    Closed(u64),
}

/// Watches a file system whose file handles are 32-bit inode numbers, such as ext4, through all its mounts.
#[derive(Debug)]
pub struct Fanotify {
    group: File,
    buffer: Vec<u8>,
    /// The process whose operations aren't reported.
    ignored: Option<u32>,
}

impl Fanotify {
    /// Watches the file system of `file`.
    ///
    /// # Errors
    /// As fanotify_init(2) and fanotify_mark(2).
    pub fn watch(file: BorrowedFd<'_>) -> io::Result<Fanotify> {
        Fanotify::start(file, 0, None)
    }

    /// As [`Fanotify::watch`], for the operations of all processes but this one.
    ///
    /// # Errors
    /// As [`Fanotify::watch`].
    pub fn watch_others(file: BorrowedFd<'_>) -> io::Result<Fanotify> {
        Fanotify::start(file, SELF_EVENTS | libc::FAN_CLOSE_WRITE, Some(std::process::id()))
    }

    fn start(file: BorrowedFd<'_>, more: u64, ignored: Option<u32>) -> io::Result<Fanotify> {
        let flags = libc::FAN_CLOEXEC | libc::FAN_NONBLOCK | libc::FAN_REPORT_FID | libc::FAN_REPORT_DFID_NAME;
        // SAFETY: the call takes only integers.
        let group = owned(unsafe { libc::fanotify_init(flags, 0) })?;
        let (how, mask) =
            (libc::FAN_MARK_ADD | libc::FAN_MARK_FILESYSTEM, ENTRY_EVENTS | INODE_EVENTS | more | libc::FAN_ONDIR);
        // SAFETY: a null path is allowed, and means the descriptor itself.
        check(unsafe { libc::fanotify_mark(group.as_raw_fd(), how, mask, file.as_raw_fd(), std::ptr::null()) })?;
        Ok(Fanotify { group: group.into(), buffer: vec![0; BUFFER_BYTES], ignored })
    }

    /// Reports the operations that completed before this call. Returns `false` if any was lost.
    pub fn drain(&mut self, mut report: impl FnMut(Notification<'_>)) -> bool {
        let mut is_complete = true;
        for _ in 0..READS_MAX {
            match self.group.read(&mut self.buffer) {
                Ok(length) => {
                    is_complete &= parse(&self.buffer[..length], self.ignored, &mut report).is_some();
                    if length + EVENT_MAX < BUFFER_BYTES {
                        return is_complete;
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return is_complete && error.kind() == io::ErrorKind::WouldBlock,
            }
        }
        false
    }
}

/// Parses a sequence of `struct fanotify_event_metadata`, each followed by its `struct fanotify_event_info_fid`.
/// Returns `None` for an overflow or an unknown format.
fn parse(mut events: &[u8], ignored: Option<u32>, report: &mut impl FnMut(Notification<'_>)) -> Option<()> {
    while !events.is_empty() {
        let event;
        (event, events) = events.split_at_checked(u32::from_ne_bytes(field(events, 0)?) as usize)?;
        let mask = u64::from_ne_bytes(field(event, 8)?);
        let mut records = event.get(u16::from_ne_bytes(field(event, 6)?).into()..)?;
        let (mut object, mut entry) = (None, None);
        while !records.is_empty() {
            let record;
            (record, records) = records.split_at_checked(u16::from_ne_bytes(field(records, 2)?).into())?;
            let (handle_bytes, kind) = (u32::from_ne_bytes(field(record, 12)?), u32::from_ne_bytes(field(record, 16)?));
            let inode = field(record, 20).filter(|_| (handle_bytes, kind) == (8, FILEID_INO32_GEN))?;
            let inode = u64::from(u32::from_ne_bytes(inode));
            match (record[0], record.get(28..)?.split(|byte| *byte == 0).next()?) {
                (libc::FAN_EVENT_INFO_TYPE_DFID_NAME, name) if name != b"." => entry = Some((inode, name)),
                (libc::FAN_EVENT_INFO_TYPE_DFID_NAME | libc::FAN_EVENT_INFO_TYPE_DFID, _) => {
                    object = object.or(Some(inode));
                }
                (libc::FAN_EVENT_INFO_TYPE_FID, _) => object = Some(inode),
                _ => return None,
            }
        }
        if mask & libc::FAN_Q_OVERFLOW != 0 {
            return None;
        }
        if ignored == Some(u32::from_ne_bytes(field(event, 20)?)) {
            continue;
        }
        if mask & SELF_EVENTS != 0 {
            report(Notification::Moved(object?));
        }
        if mask & libc::FAN_CLOSE_WRITE != 0 {
            report(Notification::Closed(object?));
        }
        if mask & ENTRY_EVENTS != 0 {
            report(entry.map(|(directory, name)| Notification::Entry { directory, name })?);
        }
        if mask & INODE_EVENTS != 0 {
            report(Notification::Inode(object?));
        }
    }
    Some(())
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}
