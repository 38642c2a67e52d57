//! Holds renamed files on the target between the removal of the old name and the creation of the new one.
//!
//! A stashed file has a temporary name in the tree's root. A separate directory would use an inode number that a
//! managed volume may need.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{AtFlags, FallocateFlags, OFlags};
use rustix::io::Errno;

use crate::files::content::{BlockSize, Blocks};
use crate::files::flags;
use crate::files::metadata::{Handle, Metadata};
use crate::files::status::{FileKind, Status};
use crate::files::tree::{DirHandle, random_name};

/// The stashed files, by slot number.
#[derive(Default)]
pub(super) struct Stash(HashMap<u64, Stashed>);

pub(super) enum Stashed {
    /// Hard-linked under this name in the tree's root.
    Linked(Vec<u8>),
    /// Held open, because it is on a different file system than the root.
    Open(File),
}

impl Stash {
    pub fn put(&mut self, slot: u64, stashed: Stashed) {
        self.0.insert(slot, stashed);
    }

    pub fn take(&mut self, slot: u64) -> io::Result<Stashed> {
        self.0.remove(&slot).ok_or(io::ErrorKind::InvalidInput.into())
    }

    /// Removes the files that an interrupted round has left.
    pub fn clear(&mut self, folder: &DirHandle) -> io::Result<()> {
        self.0.drain().try_for_each(|(_, stashed)| match stashed {
            Stashed::Linked(name) => folder.remove(&name),
            Stashed::Open(_) => Ok(()),
        })
    }
}

impl Stashed {
    /// Keeps the file at `path`, whose names are about to be removed.
    pub fn take_from(folder: &DirHandle, path: &[u8]) -> io::Result<Stashed> {
        let name = random_name(".migd-stash-")?;
        match hard_link(folder, path, &name) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => folder.file(path, false).map(Stashed::Open),
            linked => linked.map(|()| Stashed::Linked(name)),
        }
    }

    /// Adds the file's new name. It is copied if the old and new paths are on different file systems on the target.
    pub fn restore(&self, folder: &DirHandle, path: &[u8]) -> io::Result<()> {
        match self {
            Stashed::Open(original) => copy_with_flags(original, folder, path),
            Stashed::Linked(name) => match hard_link(folder, name, path) {
                Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                    copy_with_flags(&folder.file(name, false)?, folder, path)
                }
                linked => linked,
            },
        }
    }
}

pub(super) fn hard_link(folder: &DirHandle, from: &[u8], to: &[u8]) -> io::Result<()> {
    let ((source, old), (target, new)) = (folder.open_parent(from)?, folder.open_parent(to)?);
    folder.overriding_flags(&[from, to], || Ok(rustix::fs::linkat(&source, old, &target, new, AtFlags::empty())?))
}

pub(super) fn copy_with_flags(original: &File, folder: &DirHandle, path: &[u8]) -> io::Result<()> {
    flags::set_after(&copy(original, folder, path)?, flags::read(original)?, || Ok(()))
}

/// Copies a file, preserving holes and preallocated space. Removes the copy on failure.
pub(super) fn copy(original: &File, folder: &DirHandle, path: &[u8]) -> io::Result<File> {
    let create = || folder.open_beneath(path, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, 0o600);
    let copy = File::from(folder.overriding_flags(&[path], create)?);
    let fill = || {
        let (status, mut blocks) = (Status::of(original)?, Blocks::new(BlockSize::MAX));
        copy.set_len(status.size)?;
        blocks.begin(original, status.size)?;
        while let Some(block) = blocks.next(original)? {
            block.parts().try_for_each(|part| copy.write_all_at(block.slice(&part), part.start))?;
        }
        for range in sys::fs::extents::preallocated(original.as_fd())? {
            match rustix::fs::fallocate(&copy, FallocateFlags::KEEP_SIZE, range.start, range.end - range.start) {
                Err(Errno::OPNOTSUPP) => break,
                allocated => allocated?,
            }
        }
        Metadata::read(&Handle::Open(original), &status)?.apply(&Handle::Open(&copy), FileKind::Regular)
    };
    fill().inspect_err(|_| drop(folder.remove(path))).map(|()| copy)
}
