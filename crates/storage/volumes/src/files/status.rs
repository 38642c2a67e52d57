//! File status, from statx(2).

use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use rustix::fs::{AtFlags, FileType, StatxAttributes, StatxFlags, StatxTimestamp, Timespec};
use serde::{Deserialize, Serialize};

/// A file's timestamp: seconds and nanoseconds since 1970.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Time(pub(crate) i64, pub(crate) u32);

impl Time {
    /// The current wall-clock time.
    pub fn now() -> Time {
        Time::default().after(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
    }

    /// From milliseconds since 1970.
    pub fn from_unix_ms(ms: u64) -> Time {
        Time::default().after(Duration::from_millis(ms))
    }

    /// Milliseconds since 1970; 0 for earlier times.
    pub fn unix_ms(self) -> u64 {
        u64::try_from(self.as_ns() / 1_000_000).unwrap_or(0)
    }

    pub(crate) fn after(self, duration: Duration) -> Time {
        Time::from_ns(self.as_ns().saturating_add_unsigned(duration.as_nanos()))
    }

    pub(crate) fn as_ns(self) -> i128 {
        i128::from(self.0) * 1_000_000_000 + i128::from(self.1)
    }

    pub(crate) fn from_ns(ns: i128) -> Time {
        let seconds = i64::try_from(ns.div_euclid(1_000_000_000)).unwrap_or(i64::MAX);
        Time(seconds, u32::try_from(ns.rem_euclid(1_000_000_000)).unwrap_or(0))
    }

    pub(crate) fn timespec(self) -> Timespec {
        Timespec { tv_sec: self.0, tv_nsec: self.1.into() }
    }

    fn of(time: StatxTimestamp) -> Time {
        Time(time.tv_sec, time.tv_nsec)
    }
}

/// The type of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum FileKind {
    /// A regular file.
    Regular,
    /// A directory.
    Directory,
    /// A symbolic link.
    Symlink,
    /// A named pipe.
    Fifo,
    /// A Unix socket.
    Socket,
    /// A character device with this number.
    CharacterDevice(u64),
    /// A block device with this number.
    BlockDevice(u64),
}

/// The types of files that are copied in different ways, in one byte.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Class {
    Regular,
    Directory,
    Other,
}

/// A device and an inode number. The number may be reused for another file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct FileId {
    pub device: u64,
    pub inode: u64,
}

/// The status of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// Its type.
    pub kind: FileKind,
    /// `st_dev`.
    pub device: u64,
    /// `st_ino`.
    pub inode: u64,
    /// The number of hard links.
    pub links: u32,
    /// Its length in bytes.
    pub size: u64,
    /// Bytes that it occupies on the disk.
    pub allocated: u64,
    /// Its permissions, as chmod(2) sets them.
    pub mode: u32,
    /// Its owner.
    pub uid: u32,
    /// Its group.
    pub gid: u32,
    /// `atime`.
    pub accessed: Time,
    /// `mtime`.
    pub modified: Time,
    /// `ctime`, which no program can set.
    pub changed: Time,
    /// The birth time, if the file system records it.
    pub born: Option<Time>,
    /// Whether a file system is mounted on it.
    pub is_mount_root: bool,
    /// Whether it is immutable or append-only. Known only on its own node.
    #[serde(skip)]
    pub(crate) is_protected: bool,
    /// Whether fscrypt or fs-verity protects it. Known only on its own node.
    #[serde(skip)]
    pub(crate) has_flags: bool,
}

impl Status {
    /// Whether one entry may be a copy of the other: type, owner and mode are equal, and so are the size and mtime of a
    /// regular file or link.
    pub fn is_alike(&self, other: &Status) -> bool {
        let version =
            |it: &Status| matches!(it.kind, FileKind::Regular | FileKind::Symlink).then_some((it.size, it.modified));
        let parts = |it: &Status| (it.kind, it.uid, it.gid, it.mode, version(it));
        parts(self) == parts(other)
    }

    /// Reads the status of `name` in `directory`, without following links. An empty name means the fd itself.
    pub(crate) fn at(directory: impl AsFd, name: &[u8]) -> io::Result<Status> {
        let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::EMPTY_PATH | AtFlags::NO_AUTOMOUNT;
        let found = rustix::fs::statx(directory, name, flags, StatxFlags::BASIC_STATS | StatxFlags::BTIME)?;
        let special = rustix::fs::makedev(found.stx_rdev_major, found.stx_rdev_minor);
        Ok(Status {
            kind: match FileType::from_raw_mode(found.stx_mode.into()) {
                FileType::RegularFile => FileKind::Regular,
                FileType::Directory => FileKind::Directory,
                FileType::Symlink => FileKind::Symlink,
                FileType::Fifo => FileKind::Fifo,
                FileType::Socket => FileKind::Socket,
                FileType::CharacterDevice => FileKind::CharacterDevice(special),
                FileType::BlockDevice => FileKind::BlockDevice(special),
                FileType::Unknown => return Err(io::Error::other("unknown file type")),
            },
            device: rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor),
            inode: found.stx_ino,
            links: found.stx_nlink,
            size: found.stx_size,
            allocated: found.stx_blocks.saturating_mul(512),
            mode: u32::from(found.stx_mode) & 0o7777,
            uid: found.stx_uid,
            gid: found.stx_gid,
            accessed: Time::of(found.stx_atime),
            modified: Time::of(found.stx_mtime),
            changed: Time::of(found.stx_ctime),
            born: (found.stx_mask & StatxFlags::BTIME.bits() != 0).then(|| Time::of(found.stx_btime)),
            is_mount_root: found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT),
            is_protected: found.stx_attributes.intersects(StatxAttributes::IMMUTABLE | StatxAttributes::APPEND),
            has_flags: found.stx_attributes.intersects(StatxAttributes::ENCRYPTED | StatxAttributes::VERITY),
        })
    }

    /// Reads the status of an open file.
    ///
    /// # Errors
    /// As statx(2).
    pub fn of(file: impl AsFd) -> io::Result<Status> {
        Status::at(file, b"")
    }

    pub(crate) fn id(&self) -> FileId {
        FileId { device: self.device, inode: self.inode }
    }

    pub(crate) fn class(&self) -> Class {
        match self.kind {
            FileKind::Regular => Class::Regular,
            FileKind::Directory => Class::Directory,
            _ => Class::Other,
        }
    }

    /// Whether this is a non-empty regular file.
    pub fn holds_data(&self) -> bool {
        self.kind == FileKind::Regular && self.size > 0
    }

    /// Whether `earlier` is a status of the same file, which has not changed since.
    pub fn is_unchanged(&self, earlier: &Status) -> bool {
        (self.device, self.inode, self.changed, self.size)
            == (earlier.device, earlier.inode, earlier.changed, earlier.size)
    }

    /// Whether the `ctime` was old enough at `now` to be relied on: all earlier writes have completed, and any later
    /// write will change it.
    ///
    /// The kernel sets the timestamp before it copies the data, from a coarse clock. Some file systems have a
    /// granularity of one or two seconds.
    pub fn is_settled(&self, now: Time) -> bool {
        let margin_s = if self.changed.1 == 0 { 3 } else { 1 };
        self.changed.after(Duration::from_secs(margin_s)) < now
    }
}
