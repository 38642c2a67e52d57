//! Applies the entries of a layer to the tree of the layers below it (OCI image specification, layer.md).
//!
//! Every change names one component in a directory that [`paths`] has opened, and never follows that component. An
//! existing file is replaced rather than written to. Nothing else modifies the tree meanwhile.
//!
//! A directory keeps its modification time when its content changes, so the result depends only on the layers.

use std::collections::HashSet;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, BufRead};
use std::os::fd::{AsFd, BorrowedFd};

use rustix::fs::{self, AtFlags, Dir, FileType, Mode, OFlags, Timespec};
use rustix::io::Errno;
use tar_reader::{Entries, Entry, Kind};

use super::attributes::{self, Attributes};
use super::paths::{self, Directory};
use crate::error::{Context, Result, invalid_data};
use crate::limits::Limits;

const WHITEOUT: &[u8] = b".wh.";
const OPAQUE: &[u8] = b".wh..wh..opq";

/// Applies the tar stream `archive` to the tree at `root`.
pub(super) fn apply(archive: impl BufRead, root: BorrowedFd<'_>, limits: Limits) -> Result<()> {
    let mut entries = Entries::of_layer(archive);
    let budget = Budget { used: 0, limit: limits.layer_entries };
    let mut unpacker = Unpacker { root, parent: None, added: PathSet::default(), budget };
    while let Some(entry) = entries.next_entry().context("invalid tar archive")? {
        if let Err(error) = unpacker.apply(&entry, &mut entries) {
            return Err(blame(error)).context(paths::display(&entry.path));
        }
    }
    unpacker.leave_parent().context("can't set the time of a directory")
}

struct Unpacker<'a> {
    root: BorrowedFd<'a>,
    /// The directory of the previous entry, which is usually that of the next one too.
    parent: Option<Parent>,
    /// This layer's entries and their ancestors. A whiteout hides only files of lower layers.
    added: PathSet,
    budget: Budget,
}

struct Parent {
    /// The path as the entries spell it.
    requested: Vec<u8>,
    directory: Directory,
    mtime: Timespec,
    /// Whether new files inherit an ACL, which their entries don't have.
    has_default_acl: bool,
}

impl Unpacker<'_> {
    fn apply(&mut self, entry: &Entry, entries: &mut Entries<impl BufRead>) -> io::Result<()> {
        self.budget.spend()?;
        let path = paths::clean(&entry.path)?;
        let (parent_path, name) = paths::split(&path);
        if name.is_empty() {
            if !matches!(entry.kind, Kind::Directory) {
                return Err(invalid_data("the root must be a directory"));
            }
            self.leave_parent()?;
            return Attributes::of(entry).apply_to_open(self.root, true);
        }
        if name.starts_with(WHITEOUT) {
            return self.whiteout(parent_path, name);
        }
        let parent = self.enter_parent(parent_path, entry.mtime)?;
        self.create(&parent, name, entry, entries)?;
        self.added.insert(&paths::join(&parent.directory.path, name));
        self.parent = Some(parent);
        Ok(())
    }

    fn create(
        &self,
        parent: &Parent,
        name: &[u8],
        entry: &Entry,
        entries: &mut Entries<impl BufRead>,
    ) -> io::Result<()> {
        let (directory, attributes, clear) =
            (parent.directory.fd.as_fd(), Attributes::of(entry), parent.has_default_acl);
        match &entry.kind {
            Kind::File => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
                let mut file = File::from(replace(directory, name, || fs::openat(directory, name, flags, Mode::RUSR))?);
                entries.copy_content(&mut file)?;
                attributes.apply_to_file(file.as_fd(), directory, name, clear)
            }
            Kind::Directory => {
                let exists = file_type(directory, name)? == Some(FileType::Directory);
                if !exists {
                    replace(directory, name, || fs::mkdirat(directory, name, Mode::RWXU))?;
                }
                attributes.apply(directory, name, false, clear || exists)
            }
            Kind::Symlink(target) => {
                replace(directory, name, || fs::symlinkat(&target[..], directory, name))?;
                attributes.apply(directory, name, true, false)
            }
            // overlayfs reserves this device for whiteouts, and with Docker it acts as one.
            Kind::Node(FileType::CharacterDevice, 0) => remove(directory, name),
            Kind::Node(kind, device) => {
                replace(directory, name, || fs::mknodat(directory, name, *kind, Mode::RUSR, *device))?;
                attributes.apply(directory, name, false, clear)
            }
            Kind::HardLink(target) => self.link(&parent.directory, name, &paths::clean(target)?),
        }
    }

    fn link(&self, directory: &Directory, name: &[u8], target: &[u8]) -> io::Result<()> {
        let invalid =
            || invalid_data(format!("the hard link's target {} isn't a file of the image", paths::display(target)));
        let (target_parent, target_name) = paths::split(target);
        let source = self.find(target_parent)?.ok_or_else(invalid)?;
        if matches!(file_type(source.fd.as_fd(), target_name)?, None | Some(FileType::Directory)) {
            return Err(invalid());
        }
        if source.path == directory.path && target_name == name {
            return Ok(());
        }
        replace(directory.fd.as_fd(), name, || {
            fs::linkat(&source.fd, target_name, &directory.fd, name, AtFlags::empty())
        })
    }

    fn whiteout(&mut self, parent_path: &[u8], name: &[u8]) -> io::Result<()> {
        let hidden = &name[WHITEOUT.len()..];
        if matches!(hidden, b"" | b"." | b"..") {
            return Err(invalid_data("invalid whiteout"));
        }
        self.leave_parent()?;
        let Some(directory) = self.find(parent_path)? else { return Ok(()) };
        if name == OPAQUE {
            return self.hide_children(&directory);
        }
        keeping_time(directory.fd.as_fd(), || self.hide(&directory, hidden))
    }

    /// Removes whatever lower layers have at and below `name`.
    fn hide(&self, parent: &Directory, name: &[u8]) -> io::Result<()> {
        let (directory, path) = (parent.fd.as_fd(), paths::join(&parent.path, name));
        if !self.added.contains(&path) {
            remove(directory, name)
        } else if file_type(directory, name)? == Some(FileType::Directory) {
            self.hide_children(&parent.child(name)?)
        } else {
            Ok(())
        }
    }

    fn hide_children(&self, directory: &Directory) -> io::Result<()> {
        let fd = directory.fd.as_fd();
        keeping_time(fd, || children(fd)?.iter().try_for_each(|name| self.hide(directory, name)))
    }

    /// Opens a directory if it exists.
    fn find(&self, path: &[u8]) -> io::Result<Option<Directory>> {
        match paths::resolve(self.root, path, &mut |_, _| Err(Errno::NOENT.into())) {
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Opens the directory of an entry. Missing directories are created with the time `mtime`.
    fn enter_parent(&mut self, path: &[u8], mtime: Timespec) -> io::Result<Parent> {
        if let Some(parent) = self.parent.take_if(|parent| parent.requested == path) {
            return Ok(parent);
        }
        self.leave_parent()?;
        let directory = paths::resolve(self.root, path, &mut |parent, name| {
            self.budget.spend()?;
            keeping_time(parent, || Ok(fs::mkdirat(parent, name, Mode::RWXU)?))?;
            let created = paths::open(parent, name)?;
            let inherited = Mode::from_raw_mode(fs::fstat(&created)?.st_mode) & Mode::SGID;
            fs::fchmod(&created, Mode::from_raw_mode(0o755) | inherited)?;
            attributes::set_time(created.as_fd(), mtime)
        })?;
        Ok(Parent {
            requested: path.into(),
            mtime: attributes::time(directory.fd.as_fd())?,
            has_default_acl: fs::fgetxattr(&directory.fd, "system.posix_acl_default", &mut [0u8; 0][..]).is_ok(),
            directory,
        })
    }

    fn leave_parent(&mut self) -> io::Result<()> {
        self.parent.take().map_or(Ok(()), |parent| attributes::set_time(parent.directory.fd.as_fd(), parent.mtime))
    }
}

/// Counts the entries of a layer.
struct Budget {
    used: u64,
    limit: u64,
}

impl Budget {
    fn spend(&mut self) -> io::Result<()> {
        self.used += 1;
        if self.used > self.limit {
            return Err(invalid_data(format!("the layer exceeds the limit of {} entries", self.limit)));
        }
        Ok(())
    }
}

/// Clean paths and their ancestors, as keyed hashes, so that long names take no memory.
#[derive(Default)]
struct PathSet {
    key: RandomState,
    hashes: HashSet<u64>,
}

impl PathSet {
    fn insert(&mut self, mut path: &[u8]) {
        while !path.is_empty() && self.hashes.insert(self.key.hash_one(path)) {
            path = paths::split(path).0;
        }
    }

    fn contains(&self, path: &[u8]) -> bool {
        self.hashes.contains(&self.key.hash_one(path))
    }
}

/// Runs `create`, which fails if `name` exists; in that case it removes `name` and tries again.
fn replace<T>(directory: BorrowedFd<'_>, name: &[u8], create: impl Fn() -> rustix::io::Result<T>) -> io::Result<T> {
    match create() {
        Err(Errno::EXIST) => remove(directory, name).and_then(|()| Ok(create()?)),
        result => Ok(result?),
    }
}

/// Removes a file or a tree, if it exists. [`Limits::PATH_DEPTH`] bounds the recursion.
fn remove(directory: BorrowedFd<'_>, name: &[u8]) -> io::Result<()> {
    match fs::unlinkat(directory, name, AtFlags::empty()) {
        Ok(()) | Err(Errno::NOENT) => Ok(()),
        Err(Errno::ISDIR) => {
            let tree = paths::open(directory, name)?;
            children(tree.as_fd())?.iter().try_for_each(|child| remove(tree.as_fd(), child))?;
            Ok(fs::unlinkat(directory, name, AtFlags::REMOVEDIR)?)
        }
        Err(errno) => Err(errno.into()),
    }
}

fn children(directory: BorrowedFd<'_>) -> io::Result<Vec<Vec<u8>>> {
    let mut names = Vec::new();
    for child in Dir::read_from(directory)? {
        match child?.file_name().to_bytes() {
            b"." | b".." => {}
            name => names.push(name.into()),
        }
    }
    Ok(names)
}

fn file_type(directory: BorrowedFd<'_>, name: &[u8]) -> io::Result<Option<FileType>> {
    match fs::statat(directory, name, AtFlags::SYMLINK_NOFOLLOW) {
        Err(Errno::NOENT) => Ok(None),
        status => Ok(Some(FileType::from_raw_mode(status?.st_mode))),
    }
}

fn keeping_time(directory: BorrowedFd<'_>, change: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let mtime = attributes::time(directory)?;
    change()?;
    attributes::set_time(directory, mtime)
}

/// Marks the errors that the layer has caused, rather than the node.
fn blame(error: io::Error) -> io::Error {
    match Errno::from_io_error(&error) {
        Some(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::NAMETOOLONG | Errno::INVAL) => {
            invalid_data(error.to_string())
        }
        _ => error,
    }
}
