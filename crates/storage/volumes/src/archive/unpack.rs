//! Creates the entries of a tar stream beneath a directory.
//!
//! No symbolic link is followed. An existing file is replaced rather than written to, once the new one is complete; the
//! exception is a mount point. Directories get their metadata last, so that their mtimes stay and their default ACLs
//! aren't inherited.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use rustix::fs::{AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;
use tar_reader::{Entry, Kind, display};

use super::attributes::Attributes;
use super::budget::{Budget, free_bytes};
use super::error::{ArchiveError, InFile, Result};
use super::input::Input;
use super::pack::below;
use super::staging::{Staged, Staging};
use crate::files::status::{FileKind, Status};
use crate::files::tree::{DirHandle, STAGED, check_length, is_within, parent, proc_path, random_name};
use crate::image::InodeGoal;

/// A block of this many zeros becomes a hole.
const HOLE_BYTES: usize = 4096;

/// A file may need this much space beyond its content.
const OVERHEAD_BYTES: u64 = 1 << 20;

/// Called before files take their places. Its error leaves them out.
pub type Confirm<'a> = &'a dyn Fn() -> io::Result<()>;

/// What an archive is unpacked for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// It is the whole content of an empty tree, and has the metadata of its root.
    Volume,
    /// Each file takes its place as soon as it is complete.
    Copy,
    /// The files take their places at the end, or earlier if there is no room for both the old and the new ones.
    WholeCopy,
    /// No file takes its place before the whole archive is verified.
    Extraction,
}

pub(super) struct Unpacker<'a> {
    folder: &'a DirHandle,
    input: Input<'a>,
    purpose: Purpose,
    /// Whether files get their owners and extended attributes, and devices are created.
    preserves: bool,
    /// Only the entries at this path of the archive are created, at the path `to`.
    pub from: Vec<u8>,
    pub to: Vec<u8>,
    pub confirm: Confirm<'a>,
    /// Whether a staged file is to replace another.
    has_replacements: bool,
    /// Temporary names of empty files, by the path that each is to get.
    reserved: HashMap<Vec<u8>, Vec<u8>>,
    omitted_devices: HashSet<Vec<u8>>,
    directories: BTreeMap<Vec<u8>, Attributes>,
    staging: Staging<'a>,
    budget: Budget,
}

impl<'a> Unpacker<'a> {
    pub fn new(folder: &'a DirHandle, input: Input<'a>, purpose: Purpose, preserves: bool) -> Unpacker<'a> {
        Unpacker {
            folder,
            budget: Budget::new(input.is_compressed),
            input,
            purpose,
            preserves,
            from: Vec::new(),
            to: Vec::new(),
            confirm: &|| Ok(()),
            has_replacements: false,
            reserved: HashMap::new(),
            omitted_devices: HashSet::new(),
            directories: BTreeMap::new(),
            staging: Staging::new(folder),
        }
    }

    /// Gives the regular file at `path` this inode number, if it is free.
    pub fn reserve(&mut self, goal: &InodeGoal, path: &[u8], inode: u64) -> io::Result<()> {
        let name = random_name(".migd-")?;
        goal.set(inode)?;
        self.folder.open_beneath(&name, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, 0o600)?;
        self.reserved.insert(path.to_vec(), name).map_or(Ok(()), |twin| self.folder.remove(&twin))
    }

    /// Creates `first` and all further entries. Unless they are a volume, returns their paths in their mount namespace.
    pub fn run(mut self, first: Entry) -> Result<Vec<PathBuf>> {
        let top = std::fs::read_link(proc_path(self.folder)).ok().filter(|_| self.purpose != Purpose::Volume);
        let (mut next, mut placed) = (Some(first), Vec::new());
        while let Some(entry) = next {
            if let Some(path) = self.place(&entry.path)? {
                placed.extend(top.iter().filter(|_| !path.is_empty()).map(|top| top.join(OsStr::from_bytes(&path))));
                self.create(path, &entry)?;
            }
            if !self.defers() {
                self.commit()?;
            }
            next = self.input.next_entry()?;
        }
        self.commit()?;
        self.reserved.values().try_for_each(|name| self.folder.remove(name).in_file(name))?;
        self.directories.iter().rev().try_for_each(|(path, attributes)| {
            let directory = self.folder.open_beneath(path, OFlags::PATH | OFlags::DIRECTORY, 0);
            directory.and_then(|directory| attributes.apply(directory)).in_file(path)
        })?;
        Ok(placed)
    }

    fn defers(&self) -> bool {
        matches!(self.purpose, Purpose::WholeCopy | Purpose::Extraction)
    }

    fn commit(&mut self) -> Result<()> {
        (self.confirm)().map_err(ArchiveError::Stream)?;
        self.has_replacements = false;
        self.staging.commit()
    }

    /// Where an entry goes; `None` if it isn't selected.
    fn place(&self, path: &[u8]) -> Result<Option<Vec<u8>>> {
        let path = clean(path)?;
        let rest = is_within(&path, &self.from).then(|| &path[self.from.len()..]);
        Ok(rest.map(|rest| below(&self.to, rest.strip_prefix(b"/").unwrap_or(rest))))
    }

    fn create(&mut self, path: Vec<u8>, entry: &Entry) -> Result<()> {
        let refuse = |why| Err(ArchiveError::of_entry(&entry.path, why));
        check_length(&path).in_file(&entry.path)?;
        if entry.is_incomplete && self.purpose == Purpose::Volume {
            return refuse(
                "this incremental archive lacks some of its files, which were unchanged or excluded; \
                 extract all levels with tar -G, and archive the result",
            );
        }
        if self.omits(entry)? {
            self.budget.take_memory(path.len()).in_file(&entry.path)?;
            self.omitted_devices.insert(path);
            return Ok(());
        }
        self.omitted_devices.remove(&path);
        let (directory, name) = self.open_parent(&path, entry)?;
        let existing = match Status::at(&directory, name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            found => Some(found.in_file(&entry.path)?),
        };
        let is_directory = existing.is_some_and(|found| found.kind == FileKind::Directory);
        let is_file = existing.is_some() && !is_directory || self.staging.has_file(&path);
        match entry.kind == Kind::Directory {
            true if is_file => return refuse("can't replace a file or link with a directory"),
            false if is_directory => return refuse("can't replace a directory with a file"),
            false if existing.is_some_and(|found| found.is_mount_root) => return self.stage_in_place(&path, entry),
            _ => self.budget.take_space(directory.as_fd(), entry.stored_bytes).in_file(&entry.path)?,
        }
        if entry.kind == Kind::Directory {
            if existing.is_none() {
                self.make_directory(&directory, name, &path, Mode::RWXU).in_file(&entry.path)?;
            }
            if !path.is_empty() || self.purpose == Purpose::Volume {
                let attributes = Attributes::of(entry, self.preserves)?;
                self.budget.take_memory(path.len() + attributes.heap_bytes()).in_file(&entry.path)?;
                self.directories.insert(path, attributes);
            }
            return Ok(());
        }
        if self.purpose == Purpose::WholeCopy
            && self.has_replacements
            && free_bytes(directory.as_fd()).is_ok_and(|free| free < entry.stored_bytes.saturating_add(OVERHEAD_BYTES))
        {
            self.commit()?;
        }
        if self.defers() {
            self.budget.take_memory(path.len()).in_file(&entry.path)?;
        }
        self.has_replacements |= is_file;
        let temporary = (is_file || self.defers()).then(|| random_name(STAGED)).transpose().in_file(&entry.path)?;
        let new = temporary.as_deref().unwrap_or(name);
        self.create_file(&directory, new, &path, entry).inspect_err(|_| {
            let _ = rustix::fs::unlinkat(&directory, new, AtFlags::empty());
        })?;
        if let Some(temporary) = temporary {
            self.staging.add_file(&path, Staged::Beside(temporary));
        }
        Ok(())
    }

    /// Whether an entry is a device that isn't to be created, or another name of one.
    fn omits(&self, entry: &Entry) -> Result<bool> {
        Ok(match &entry.kind {
            Kind::HardLink(target) => self.place(target)?.is_some_and(|target| self.omitted_devices.contains(&target)),
            _ => is_device(entry) && !self.preserves,
        })
    }

    /// Opens the directory of an entry, and creates those that the archive lacks.
    fn open_parent<'p>(&mut self, path: &'p [u8], entry: &Entry) -> Result<(OwnedFd, &'p [u8])> {
        let opened = match self.folder.open_parent(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.make_ancestors(path).and_then(|()| self.folder.open_parent(path))
            }
            opened => opened,
        };
        match opened.as_ref().err().and_then(Errno::from_io_error) {
            Some(Errno::LOOP | Errno::NOTDIR) => {
                let why = format!("{} leads through a symbolic link or a file", display(parent(path)));
                Err(ArchiveError::of_entry(&entry.path, &why))
            }
            _ => opened.in_file(&entry.path),
        }
    }

    fn make_ancestors(&mut self, path: &[u8]) -> io::Result<()> {
        for ancestor in (0..path.len()).filter(|end| path[*end] == b'/').map(|end| &path[..end]) {
            if self.staging.has_file(ancestor) {
                return Err(Errno::NOTDIR.into());
            }
            let (directory, name) = self.folder.open_parent(ancestor)?;
            match self.make_directory(&directory, name, ancestor, Mode::from_raw_mode(0o755)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                made => made?,
            }
        }
        Ok(())
    }

    fn make_directory(&mut self, above: &OwnedFd, name: &[u8], path: &[u8], mode: Mode) -> io::Result<()> {
        rustix::fs::mkdirat(above, name, mode)?;
        self.staging.add_directory(path);
        if self.defers() { self.budget.take_memory(path.len()) } else { Ok(()) }
    }

    /// Receives the new content of the file that is mounted at `path`.
    fn stage_in_place(&mut self, path: &[u8], entry: &Entry) -> Result<()> {
        let refuse = |why| Err(ArchiveError::of_entry(path, why));
        // Opening a device can have effects, so the type is checked first.
        let pinned = self.folder.open_beneath(path, OFlags::PATH, 0).in_file(path)?;
        if entry.kind != Kind::File || Status::of(&pinned).in_file(path)?.kind != FileKind::Regular {
            return refuse("it is a mount point, so only a regular file's content can be replaced");
        }
        let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let mounted = match rustix::fs::open(proc_path(&pinned), flags, Mode::empty()) {
            Err(Errno::ROFS) => return refuse("it is mounted read-only; change its origin, and run `migd refresh`"),
            opened => File::from(opened.in_file(path)?),
        };
        // The directory of a writable file may be read-only.
        let content = tempfile::tempfile().in_file(std::env::temp_dir().as_os_str().as_encoded_bytes())?;
        self.budget.take_space(content.as_fd(), entry.stored_bytes).in_file(path)?;
        self.fill(&content, entry)?;
        self.staging.add_file(path, Staged::InPlace { mounted, content });
        Ok(())
    }

    /// Creates anything but a directory as `name` in `directory`.
    fn create_file(&mut self, directory: &OwnedFd, name: &[u8], path: &[u8], entry: &Entry) -> Result<()> {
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
                self.fill(&file, entry)?;
                Ok(file.into())
            }
            Kind::HardLink(target) => {
                let outside = || ArchiveError::of_entry(&entry.path, "it is a hard link to a file outside the copy");
                let target = self.staging.locate(&self.place(target)?.ok_or_else(outside)?);
                let (from, first) = self.open_parent(&target, entry)?;
                return rustix::fs::linkat(from, first, directory, name, AtFlags::empty()).in_file(&entry.path);
            }
            Kind::Symlink(to) => rustix::fs::symlinkat(&to[..], directory, name).and_then(|()| open(OFlags::PATH)),
            Kind::Node(kind, device) => {
                rustix::fs::mknodat(directory, name, *kind, Mode::RUSR, *device).and_then(|()| open(OFlags::PATH))
            }
            _ => Err(Errno::OPNOTSUPP),
        };
        Attributes::of(entry, self.preserves)?.apply(created.in_file(&entry.path)?).in_file(&entry.path)
    }

    /// Writes the content of an entry to a new file.
    fn fill(&mut self, file: &File, entry: &Entry) -> Result<()> {
        let mut is_file_error = false;
        let mut write = |at: u64, data: &[u8]| write_sparsely(file, at, data).inspect_err(|_| is_file_error = true);
        match self.input.entries.read_content(&mut write) {
            Err(error) if !is_file_error => Err(ArchiveError::of_input(error)),
            written => written.and_then(|()| file.set_len(entry.size)).in_file(&entry.path),
        }
    }
}

pub(super) fn is_device(entry: &Entry) -> bool {
    matches!(entry.kind, Kind::Node(kind, _) if kind != FileType::Fifo)
}

/// A path of an archive without empty and `.` components. As in tar(1), an absolute one becomes relative.
pub(super) fn clean(path: &[u8]) -> Result<Vec<u8>> {
    let parts = Vec::from_iter(path.split(|byte| *byte == b'/').filter(|part| !matches!(part, [] | [b'.'])));
    if parts.contains(&&b".."[..]) {
        return Err(ArchiveError::of_entry(path, "a path in the archive must not contain \"..\""));
    }
    Ok(parts.join(&b'/'))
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
