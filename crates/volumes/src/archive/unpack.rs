//! Creates the entries of a tar stream beneath a directory.
//!
//! No symbolic link is followed. An existing file is replaced rather than written to, once the new one is complete.
//! Directories get their metadata last, so that their mtimes stay and their default ACLs aren't inherited.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::io::{self, BufRead};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;

use rustix::fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, Timestamps, Uid, XattrFlags};
use rustix::io::Errno;
use tar_reader::{Entries, Entry, Kind, display};

use super::error::{ArchiveError, InFile, Result};
use super::pack::below;
use crate::image::InodeGoal;
use crate::metadata::LABEL;
use crate::tree::{DirHandle, MARK, is_within, parent, proc_path, random_name};

/// A block of this many zeros becomes a hole.
const HOLE_BYTES: usize = 4096;
/// The set-user-ID and set-group-ID bits.
const SET_ID_BITS: u32 = 0o6000;

pub(super) struct Unpacker<'a> {
    folder: &'a DirHandle,
    /// Only the entries at this path of the archive are created, at the path `to`.
    from: Vec<u8>,
    to: Vec<u8>,
    /// Whether files get their owners and extended attributes, and may be devices.
    preserves: bool,
    /// Whether `folder` itself keeps its metadata.
    pub keeps_root: bool,
    /// Temporary names of empty files, by the path that each is to get.
    reserved: HashMap<Vec<u8>, Vec<u8>>,
    directories: BTreeMap<Vec<u8>, Entry>,
}

impl<'a> Unpacker<'a> {
    pub fn new(folder: &'a DirHandle, from: &[u8], to: &[u8], preserves: bool) -> Unpacker<'a> {
        let (from, to, reserved, directories) = (from.to_vec(), to.to_vec(), HashMap::new(), BTreeMap::new());
        Unpacker { folder, from, to, preserves, keeps_root: false, reserved, directories }
    }

    /// Gives the regular file at `path` this inode number, if it is free.
    pub fn reserve(&mut self, goal: &InodeGoal, path: &[u8], inode: u64) -> io::Result<()> {
        let name = random_name(".migd-")?;
        goal.set(inode)?;
        self.folder.open_beneath(&name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, 0o600)?;
        self.reserved.insert(path.to_vec(), name).map_or(Ok(()), |twin| self.folder.remove(&twin))
    }

    /// Creates `first` and all further entries.
    pub fn run(mut self, first: Option<Entry>, entries: &mut Entries<&mut dyn BufRead>) -> Result<()> {
        let mut next = first;
        while let Some(entry) = next {
            if let Some(path) = self.place(&entry.path)? {
                self.create(path, entry, entries)?;
            }
            next = entries.next_entry().map_err(ArchiveError::of_input)?;
        }
        self.reserved.values().try_for_each(|name| self.folder.remove(name).in_file(name))?;
        self.directories.iter().rev().try_for_each(|(path, entry)| {
            let directory = self.folder.open_beneath(path, OFlags::PATH | OFlags::DIRECTORY, 0);
            directory.and_then(|directory| self.set_metadata(directory, entry)).in_file(&entry.path)
        })
    }

    /// Where an entry goes; `None` if it isn't selected.
    fn place(&self, path: &[u8]) -> Result<Option<Vec<u8>>> {
        let path = clean(path)?;
        let rest = is_within(&path, &self.from).then(|| &path[self.from.len()..]);
        Ok(rest.map(|rest| below(&self.to, rest.strip_prefix(b"/").unwrap_or(rest))))
    }

    fn create(&mut self, path: Vec<u8>, entry: Entry, entries: &mut Entries<&mut dyn BufRead>) -> Result<()> {
        self.check(&entry)?;
        let (directory, name) = self.open_parent(&path, &entry)?;
        let existing = match rustix::fs::statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW) {
            Err(Errno::NOENT) => None,
            found => Some(FileType::from_raw_mode(found.in_file(&entry.path)?.st_mode)),
        };
        match (existing.map(FileType::is_dir), entry.kind == Kind::Directory) {
            (Some(true), false) => return Err(refuse(&entry.path, "can't replace a directory with a file")),
            (Some(false), true) => return Err(refuse(&entry.path, "can't replace a file or link with a directory")),
            (_, false) => {}
            (_, true) => {
                if existing.is_none() {
                    rustix::fs::mkdirat(&directory, name, Mode::RWXU).in_file(&entry.path)?;
                }
                if !(path.is_empty() && self.keeps_root) {
                    self.directories.insert(path, entry);
                }
                return Ok(());
            }
        }
        let temporary = existing.map(|_| random_name(".migd-")).transpose().in_file(&entry.path)?;
        let new = temporary.as_deref().unwrap_or(name);
        let created = self.create_file(&directory, new, &path, &entry, entries).and_then(|()| match temporary {
            Some(_) => rustix::fs::renameat(&directory, new, &directory, name).in_file(&entry.path),
            None => Ok(()),
        });
        // rename(2) keeps both names if they are links to one file.
        if created.is_err() || temporary.is_some() {
            let _ = rustix::fs::unlinkat(&directory, new, AtFlags::empty());
        }
        created
    }

    fn check(&self, entry: &Entry) -> Result<()> {
        if !self.preserves {
            let is_device = matches!(entry.kind, Kind::Node(kind, _) if kind != FileType::Fifo);
            return if is_device { Err(refuse(&entry.path, "it is a device, which only -a copies")) } else { Ok(()) };
        }
        // Without its ACL, the file's group would get the permissions of the mask.
        let is_extended = |text: &[u8]| text.windows(6).any(|word| word == b"mask::");
        let has_xattr = entry.xattrs.iter().any(|(name, _)| name.starts_with(b"system.posix_acl_"));
        match ["SCHILY.acl.access", "SCHILY.acl.default"].iter().filter_map(|key| entry.record(key)).any(is_extended) {
            true if !has_xattr => Err(refuse(&entry.path, "its ACL is stored only as text; add --xattrs to tar")),
            _ => Ok(()),
        }
    }

    /// Opens the directory of an entry, and creates those that the archive lacks.
    fn open_parent<'p>(&self, path: &'p [u8], entry: &Entry) -> Result<(OwnedFd, &'p [u8])> {
        let opened = self.folder.open_parent(path).or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                return Err(error);
            }
            for end in (0..path.len()).filter(|end| path[*end] == b'/') {
                let (directory, name) = self.folder.open_parent(&path[..end])?;
                match rustix::fs::mkdirat(directory, name, Mode::from_raw_mode(0o755)) {
                    Ok(()) | Err(Errno::EXIST) => {}
                    Err(error) => return Err(error.into()),
                }
            }
            self.folder.open_parent(path)
        });
        match opened.as_ref().err().and_then(Errno::from_io_error) {
            Some(Errno::LOOP | Errno::NOTDIR) => {
                Err(refuse(&entry.path, &format!("{} leads through a symbolic link or a file", display(parent(path)))))
            }
            _ => opened.in_file(&entry.path),
        }
    }

    /// Creates anything but a directory as `name` in `directory`.
    fn create_file(
        &mut self,
        directory: &OwnedFd,
        name: &[u8],
        path: &[u8],
        entry: &Entry,
        entries: &mut Entries<&mut dyn BufRead>,
    ) -> Result<()> {
        let open = |flags| {
            let mode = if flags == OFlags::PATH { Mode::empty() } else { Mode::RUSR | Mode::WUSR };
            rustix::fs::openat(directory, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, mode)
        };
        let created = match &entry.kind {
            Kind::File => {
                let opened = match self.reserved.remove(path) {
                    Some(reserved) => rustix::fs::renameat(self.folder, &reserved[..], directory, name)
                        .and_then(|()| open(OFlags::WRONLY)),
                    None => open(OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL),
                };
                let file = File::from(opened.in_file(&entry.path)?);
                fill(&file, entry, entries)?;
                Ok(file.into())
            }
            Kind::HardLink(target) => {
                let outside = || refuse(&entry.path, "it is a hard link to a file outside the copy");
                let target = self.place(target)?.ok_or_else(outside)?;
                let (from, first) = self.open_parent(&target, entry)?;
                return rustix::fs::linkat(from, first, directory, name, AtFlags::empty()).in_file(&entry.path);
            }
            Kind::Symlink(to) => rustix::fs::symlinkat(&to[..], directory, name).and_then(|()| open(OFlags::PATH)),
            Kind::Node(kind, device) => {
                rustix::fs::mknodat(directory, name, *kind, Mode::RUSR, *device).and_then(|()| open(OFlags::PATH))
            }
            _ => Err(Errno::OPNOTSUPP),
        };
        self.set_metadata(created.in_file(&entry.path)?, entry).in_file(&entry.path)
    }

    /// The order matters: chown(2) clears set-user-ID bits and capabilities.
    fn set_metadata(&self, file: impl AsFd, entry: &Entry) -> io::Result<()> {
        let (path, mut mode) = (proc_path(&file), entry.mode);
        if self.preserves {
            rustix::fs::chown(&path, Some(Uid::from_raw(entry.uid)), Some(Gid::from_raw(entry.gid)))?;
            for (name, value) in entry.xattrs.iter().filter(|(name, _)| name != MARK.as_bytes() && name != LABEL) {
                rustix::fs::setxattr(&path, &name[..], value, XattrFlags::empty()).map_err(|error| {
                    io::Error::new(error.kind(), format!("can't set the attribute {}: {error}", display(name)))
                })?;
            }
        } else if entry.kind != Kind::Directory {
            // They would now grant the privileges of another owner.
            mode &= !SET_ID_BITS;
        }
        if !matches!(entry.kind, Kind::Symlink(_)) {
            rustix::fs::chmod(&path, Mode::from_raw_mode(mode))?;
        }
        let times = Timestamps { last_access: entry.mtime, last_modification: entry.mtime };
        Ok(rustix::fs::utimensat(CWD, &path, &times, AtFlags::empty())?)
    }
}

/// A path of an archive without empty and `.` components.
pub(super) fn clean(path: &[u8]) -> Result<Vec<u8>> {
    let parts = Vec::from_iter(path.split(|byte| *byte == b'/').filter(|part| !matches!(part, [] | [b'.'])));
    if path.starts_with(b"/") || parts.contains(&&b".."[..]) {
        return Err(refuse(path, "a path in the archive must be relative, and must not contain \"..\""));
    }
    Ok(parts.join(&b'/'))
}

fn refuse(path: &[u8], why: &str) -> ArchiveError {
    ArchiveError::Invalid(format!("{}: {why}", display(path)))
}

/// Writes the content of an entry to a new file.
fn fill(file: &File, entry: &Entry, entries: &mut Entries<&mut dyn BufRead>) -> Result<()> {
    let mut is_file_error = false;
    let read =
        entries.read_content(&mut |at, data| write_sparsely(file, at, data).inspect_err(|_| is_file_error = true));
    match read {
        Err(error) if !is_file_error => Err(ArchiveError::of_input(error)),
        written => written.and_then(|()| file.set_len(entry.size)).in_file(&entry.path),
    }
}

/// Writes data to a new file, except for the blocks that get only zeros.
fn write_sparsely(file: &File, offset: u64, data: &[u8]) -> io::Result<()> {
    let write = |from: usize, to: usize| file.write_all_at(&data[from..to], offset.saturating_add(from as u64));
    let (mut unwritten, mut at) = (0, 0);
    while at < data.len() {
        let end = data.len().min(at + HOLE_BYTES - ((offset + at as u64) % HOLE_BYTES as u64) as usize);
        if data[at..end] == [0; HOLE_BYTES][..end - at] {
            write(unwritten, at)?;
            unwritten = end;
        }
        at = end;
    }
    write(unwritten, at)
}
