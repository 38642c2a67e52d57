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

use crate::content::{BlockSize, Blocks};
use crate::metadata::{Handle, Metadata};
use crate::status::{FileKind, Status};
use crate::tree::{DirHandle, random_name};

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
    pub fn add(&mut self, folder: &DirHandle, path: &[u8], slot: u64) -> io::Result<()> {
        let name = random_name(".migd-stash-")?;
        let stashed = match hard_link(folder, path, &name) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => Stashed::Open(folder.file(path, false)?),
            linked => linked.map(|()| Stashed::Linked(name))?,
        };
        self.0.insert(slot, stashed);
        Ok(())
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
    /// Gives the file its new name. It is copied if the old and new paths are on different file systems on the target.
    pub fn restore(self, folder: &DirHandle, path: &[u8]) -> io::Result<()> {
        let name = match self {
            Stashed::Open(original) => return copy(&original, folder, path),
            Stashed::Linked(name) => name,
        };
        let restored = match hard_link(folder, &name, path) {
            Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {
                folder.file(&name, false).and_then(|original| copy(&original, folder, path))
            }
            linked => linked,
        };
        restored.and(folder.remove(&name))
    }
}

pub(super) fn hard_link(folder: &DirHandle, from: &[u8], to: &[u8]) -> io::Result<()> {
    let ((from, old), (to, new)) = (folder.open_parent(from)?, folder.open_parent(to)?);
    Ok(rustix::fs::linkat(from, old, to, new, AtFlags::empty())?)
}

/// Copies a file, preserving holes and preallocated space. Removes the copy on failure.
fn copy(original: &File, folder: &DirHandle, path: &[u8]) -> io::Result<()> {
    let copy = File::from(folder.open_beneath(path, OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL, 0o600)?);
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
    fill().inspect_err(|_| drop(folder.remove(path)))
}
