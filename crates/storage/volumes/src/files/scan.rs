//! Lists a tree.

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::fs::{Dir, Mode, OFlags};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::by_inode;
use super::status::{FileKind, Status};
use super::tree::{DirHandle, check_length, is_staged, join, proc_path};
use crate::error::{At, Result, is_gone};

/// Deeper directories are closed while their subdirectories are listed, which bounds the number of descriptors.
const OPEN_LEVELS_MAX: usize = 64;
/// How much of an overlong path a message shows.
const SHOWN_BYTES: usize = 200;

/// An entry of a tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Item {
    /// Its path beneath the tree's root; empty for the root.
    #[serde(with = "serde_bytes")]
    pub path: Vec<u8>,
    /// Its status.
    pub status: Status,
}

impl Item {
    /// See [`is_staged`].
    pub(crate) fn is_staged(&self) -> bool {
        self.status.kind != FileKind::Directory && is_staged(&self.path)
    }
}

/// Which entries beneath a directory make up a tree.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selection {
    /// The directory with everything beneath it, except these subdirectories.
    AllExcept(BTreeSet<ByteBuf>),
    /// The regular files with these names, without the directory.
    Files(BTreeSet<ByteBuf>),
}

impl Selection {
    /// The directory with everything beneath it.
    pub fn all() -> Selection {
        Selection::AllExcept(BTreeSet::new())
    }
}

/// Takes the entries of a walk. Its error ends that.
pub(crate) type Sink<'a> = &'a mut dyn FnMut(Item) -> Result<()>;

/// Lists a tree, each directory before its content. Entries that vanish during the scan are skipped.
pub(crate) fn scan(folder: &DirHandle, selection: &Selection, take: Sink<'_>) -> Result<()> {
    match selection {
        Selection::Files(names) => {
            for name in names {
                let status = folder.open_parent(name).and_then(|(directory, name)| present(directory.as_fd(), name));
                let status = status.at(|| folder.shown(name))?.filter(|status| status.kind == FileKind::Regular);
                status.map_or(Ok(()), |status| take(Item { path: name.to_vec(), status }))?;
            }
        }
        Selection::AllExcept(skipped) => {
            let status = Status::of(folder).at(|| folder.shown(&[]))?;
            take(Item { path: Vec::new(), status })?;
            let mut walk = Walk { folder, skipped, take };
            let top = walk.enter(folder.as_fd(), b".", Vec::new(), &status)?;
            walk.descend(top)?;
        }
    }
    Ok(())
}

/// Lists one entry of a whole tree and everything beneath it, as [`scan`] would. It has this `name` in `directory`.
pub(crate) fn subtree(
    folder: &DirHandle,
    selection: &Selection,
    (directory, name): (BorrowedFd<'_>, &[u8]),
    path: &[u8],
) -> Result<Vec<Item>> {
    let mut items = Vec::new();
    let Selection::AllExcept(skipped) = selection else { return Ok(items) };
    let is_in_mount_root = Status::of(directory).at(|| folder.shown(path))?.is_mount_root;
    let mut take = |item| {
        items.push(item);
        Ok(())
    };
    let mut walk = Walk { folder, skipped, take: &mut take };
    let top = walk.visit(directory, name, path.to_vec(), is_in_mount_root)?;
    walk.descend(top)?;
    Ok(items)
}

/// The status of one entry; `None` if it has vanished.
pub(crate) fn status(folder: &DirHandle, path: &[u8]) -> io::Result<Option<Status>> {
    match folder.open_parent(path) {
        Ok((directory, name)) => present(directory.as_fd(), name),
        Err(error) if is_gone(&error) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Lists a directory's immediate entries, sorted by name.
pub(crate) fn children(folder: &DirHandle) -> io::Result<Vec<Item>> {
    let mut items = Vec::new();
    for path in folder.names(&[])? {
        items.extend(present(folder.as_fd(), &path)?.map(|status| Item { path, status }));
    }
    Ok(items)
}

pub(crate) fn present(directory: BorrowedFd<'_>, name: &[u8]) -> io::Result<Option<Status>> {
    match Status::at(directory, name) {
        Err(error) if is_gone(&error) => Ok(None),
        status => status.map(Some),
    }
}

struct Walk<'a> {
    folder: &'a DirHandle,
    skipped: &'a BTreeSet<ByteBuf>,
    take: Sink<'a>,
}

/// A directory that is being listed.
struct Level {
    path: Vec<u8>,
    directory: Option<Dir>,
    /// The entries that are still to be visited.
    names: std::vec::IntoIter<Vec<u8>>,
    status: Status,
}

impl Walk<'_> {
    /// Lists everything beneath a directory. Recursion would overflow the stack in a deep tree.
    fn descend(&mut self, top: Option<Level>) -> Result<()> {
        let mut levels = Vec::from_iter(top);
        while let Some(mut level) = levels.pop() {
            let Some(name) = level.names.next() else { continue };
            let directory = match level.directory.take().map_or_else(|| self.reopen(&level), Ok) {
                Err(error) if is_gone(&error) => continue,
                opened => opened.at(|| self.folder.shown(&level.path))?,
            };
            let fd = directory.fd().at(|| self.folder.shown(&level.path))?;
            let below = self.visit(fd, &name, join(&level.path, &name), level.status.is_mount_root)?;
            level.directory = (below.is_none() || levels.len() < OPEN_LEVELS_MAX).then_some(directory);
            levels.push(level);
            levels.extend(below);
        }
        Ok(())
    }

    /// Opens a directory again. It or an ancestor may have been renamed meanwhile.
    fn reopen(&self, Level { path, status, .. }: &Level) -> io::Result<Dir> {
        let same = |found| if Status::of(&found)?.id() == status.id() { Ok(found) } else { Err(Errno::NOENT.into()) };
        match self.folder.open_beneath(path, OFlags::DIRECTORY, 0).and_then(same) {
            Err(error) if is_gone(&error) && by_inode::is_available(self.folder) => {
                let (pinned, _) = by_inode::pin(self.folder, status.id(), status.born)?.ok_or(error)?;
                Ok(Dir::new(File::open(proc_path(&pinned))?)?)
            }
            opened => Ok(Dir::new(opened?)?),
        }
    }

    /// Opens the directory `name` of `above`, whose path in the tree is `path`. `None` unless it still is the one with
    /// this status.
    fn enter(&self, above: BorrowedFd<'_>, name: &[u8], path: Vec<u8>, status: &Status) -> Result<Option<Level>> {
        let (directory, names) = match read(above, name) {
            Err(error) if is_gone(&error) => return Ok(None),
            read => read.at(|| self.folder.shown(&path))?,
        };
        let found = directory.stat().at(|| self.folder.shown(&path))?;
        // Only ext4 is tracked. Elsewhere, opening a directory may trigger an automount or change its number.
        let is_same = found.st_ino == status.inode || !directory.fd().is_ok_and(by_inode::is_ext4);
        Ok(is_same.then(|| Level { path, directory: Some(directory), names: names.into_iter(), status: *status }))
    }

    /// Lists the entry `name` of `directory`, and opens it if it is a directory.
    fn visit(
        &mut self,
        directory: BorrowedFd<'_>,
        name: &[u8],
        path: Vec<u8>,
        is_in_mount_root: bool,
    ) -> Result<Option<Level>> {
        check_length(&path).at(|| self.folder.shown(&[&path[..path.len().min(SHOWN_BYTES)], b"..."].concat()))?;
        if self.skipped.contains(serde_bytes::Bytes::new(&path)) {
            return Ok(None);
        }
        let Some(status) = present(directory, name).at(|| self.folder.shown(&path))? else { return Ok(None) };
        if status.kind != FileKind::Directory {
            (self.take)(Item { path, status })?;
            return Ok(None);
        }
        // An empty lost+found belongs to the file system, not to the data.
        if is_in_mount_root && name == b"lost+found" && read(directory, name).is_ok_and(|(_, names)| names.is_empty()) {
            return Ok(None);
        }
        let level = self.enter(directory, name, path, &status)?;
        level.iter().try_for_each(|level| (self.take)(Item { path: level.path.clone(), status }))?;
        Ok(level)
    }
}

fn read(above: BorrowedFd<'_>, name: &[u8]) -> io::Result<(Dir, Vec<Vec<u8>>)> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut directory = Dir::new(rustix::fs::openat(above, name, flags, Mode::empty())?)?;
    let mut names = Vec::new();
    for entry in &mut directory {
        let entry = entry?;
        let name = entry.file_name().to_bytes();
        if name != b"." && name != b".." {
            names.push(name.to_vec());
        }
    }
    names.sort_unstable();
    Ok((directory, names))
}
