//! File operations with their processes and names, from fanotify(7). An event follows its operation, which never waits for it.
//!
//! Unlike [`super::fanotify`], this works for any file system that has file handles, and reports no write(2).

use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::Path;

use nix::NixPath;

use crate::errno::{check, owned};

/// The size of `struct fanotify_event_metadata`, and the positions of its mask and its PID.
const HEADER_BYTES: usize = 24;
const MASK_AT: usize = 8;
const PID_AT: usize = 20;

bitflags::bitflags! {
    /// What has happened. The kernel merges the events of one process and name, so their order is unknown.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Happened: u64 {
        const CREATE = libc::FAN_CREATE;
        const DELETE = libc::FAN_DELETE;
        const MOVED_FROM = libc::FAN_MOVED_FROM;
        const MOVED_TO = libc::FAN_MOVED_TO;
        const ATTRIBUTES = libc::FAN_ATTRIB;
        const CLOSE_WRITE = libc::FAN_CLOSE_WRITE;
        const CLOSE_READ = libc::FAN_CLOSE_NOWRITE;
        /// The entry is a directory.
        const DIRECTORY = libc::FAN_ONDIR;
        /// Events were lost.
        const OVERFLOW = libc::FAN_Q_OVERFLOW;
    }
}

/// A queue of events that has no limit. Any process that has its descriptor can add marks.
#[derive(Debug)]
pub struct Group(File);

impl Group {
    /// # Errors
    /// As fanotify_init(2).
    pub fn new() -> io::Result<Group> {
        let flags = libc::FAN_CLOEXEC | libc::FAN_NONBLOCK | libc::FAN_REPORT_DFID_NAME | libc::FAN_REPORT_FID;
        // SAFETY: the call takes only integers.
        owned(unsafe { libc::fanotify_init(flags | libc::FAN_UNLIMITED_QUEUE | libc::FAN_UNLIMITED_MARKS, 0) })
            .map(Group::from)
    }

    /// Reports the changes in the file system of a path, through all its mounts.
    ///
    /// # Errors
    /// As fanotify_mark(2): `EOPNOTSUPP` without file handles, and `EXDEV` for a Btrfs subvolume.
    pub fn watch_changes(&self, path: &Path) -> io::Result<()> {
        let events = Happened::all() - Happened::CLOSE_READ - Happened::OVERFLOW;
        self.mark(libc::FAN_MARK_ADD | libc::FAN_MARK_FILESYSTEM, events, path)
    }

    /// Reports the files and directories that are read through the mount of a path.
    ///
    /// # Errors
    /// As [`Group::watch_changes`].
    pub fn watch_reads(&self, path: &Path) -> io::Result<()> {
        self.mark(libc::FAN_MARK_ADD | libc::FAN_MARK_MOUNT, Happened::CLOSE_READ | Happened::DIRECTORY, path)
    }

    /// Undoes all calls of [`Group::watch_changes`].
    ///
    /// # Errors
    /// As fanotify_mark(2).
    pub fn forget_changes(&self) -> io::Result<()> {
        self.mark(libc::FAN_MARK_FLUSH | libc::FAN_MARK_FILESYSTEM, Happened::empty(), Path::new("/"))
    }

    /// Reads whole events; none if the queue is empty.
    ///
    /// # Errors
    /// As read(2).
    pub fn read<'a>(&self, buffer: &'a mut [u8]) -> io::Result<&'a [u8]> {
        match (&self.0).read(buffer) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(&[]),
            length => Ok(&buffer[..length?]),
        }
    }

    fn mark(&self, how: u32, events: Happened, path: &Path) -> io::Result<()> {
        // SAFETY: the kernel reads the string.
        let mark = |path: &std::ffi::CStr| unsafe {
            libc::fanotify_mark(self.0.as_raw_fd(), how, events.bits(), libc::AT_FDCWD, path.as_ptr())
        };
        check(path.with_nix_path(mark)?).map(drop)
    }
}

impl From<OwnedFd> for Group {
    fn from(fd: OwnedFd) -> Group {
        Group(fd.into())
    }
}

impl AsFd for Group {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// An event in the kernel's encoding.
#[derive(Debug, Clone, Copy)]
pub struct Event<'a>(&'a [u8]);

/// An inode, by the `f_fsid` of its file system and its file handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Handle<'a> {
    pub file_system: u64,
    kind: i32,
    handle: &'a [u8],
}

impl<'a> Event<'a> {
    /// Takes the first event off `bytes`, if they have all of it.
    pub fn take(bytes: &mut &'a [u8]) -> Option<Event<'a>> {
        let length = (u32::from_ne_bytes(*bytes.first_chunk()?) as usize).max(HEADER_BYTES);
        bytes.split_off(..length).map(Event)
    }

    /// Encodes an event that has no entry.
    pub fn append_bare(happened: Happened, to: &mut Vec<u8>) {
        let mut header = [0; HEADER_BYTES];
        header[MASK_AT..MASK_AT + 8].copy_from_slice(&happened.bits().to_ne_bytes());
        to.extend(header);
    }

    /// Encodes the event with another PID.
    pub fn append_as(&self, process: u32, to: &mut Vec<u8>) {
        to.extend_from_slice(&self.0[..PID_AT]);
        to.extend(process.to_ne_bytes());
        to.extend_from_slice(&self.0[HEADER_BYTES..]);
    }

    pub fn happened(&self) -> Happened {
        Happened::from_bits_truncate(self.field(MASK_AT).map_or(0, u64::from_ne_bytes))
    }

    /// The PID in the reader's namespace.
    pub fn process(&self) -> u32 {
        self.field(PID_AT).map_or(0, u32::from_ne_bytes)
    }

    /// The entry's directory and its name, which is `.` for the directory itself. A change of a file's number of links has the
    /// file and no name. This parses the first `struct fanotify_event_info_fid`.
    pub fn subject(&self) -> Option<(Handle<'a>, Option<&'a [u8]>)> {
        let length = u32::from_ne_bytes(self.field(HEADER_BYTES + 12)?) as usize;
        let (handle, rest) = self.0.get(HEADER_BYTES + 20..)?.split_at_checked(length)?;
        let file_system = u64::from_ne_bytes(self.field(HEADER_BYTES + 4)?);
        let handle = Handle { file_system, kind: i32::from_ne_bytes(self.field(HEADER_BYTES + 16)?), handle };
        let has_name = self.0[HEADER_BYTES] == libc::FAN_EVENT_INFO_TYPE_DFID_NAME;
        Some((handle, rest.split(|byte| *byte == 0).next().filter(|_| has_name)))
    }

    fn field<const N: usize>(&self, at: usize) -> Option<[u8; N]> {
        self.0.get(at..)?.first_chunk().copied()
    }
}

impl Handle<'_> {
    /// Opens it with `O_PATH` in the mount of an open file.
    ///
    /// # Errors
    /// `ESTALE` if it was deleted.
    pub fn pin(&self, mount: BorrowedFd<'_>) -> io::Result<OwnedFd> {
        crate::fd::events::open_by_handle(mount, self.kind, self.handle, libc::O_PATH)
    }
}
