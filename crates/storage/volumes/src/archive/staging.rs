//! New files until they take the place of the old ones.
//!
//! Dropping the staging area deletes the files that weren't committed, and the directories that were created for them.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::{AtFlags, FallocateFlags};
use rustix::io::Errno;

use super::error::{InFile, Result};
use crate::files::tree::{DirHandle, join, parent};

/// A new file.
pub(super) enum Staged {
    /// It has this temporary name in its directory.
    Beside(Vec<u8>),
    /// Its path is a mount point, which a rename from another mount namespace would detach. So the mounted file gets
    /// the content, and keeps its metadata.
    InPlace { mounted: File, content: File },
}

pub(super) struct Staging<'a> {
    folder: &'a DirHandle,
    files: BTreeMap<Vec<u8>, Staged>,
    /// Each before its subdirectories.
    directories: Vec<Vec<u8>>,
}

impl<'a> Staging<'a> {
    pub fn new(folder: &'a DirHandle) -> Staging<'a> {
        Staging { folder, files: BTreeMap::new(), directories: Vec::new() }
    }

    /// Adds the file for `path`, in place of an earlier one.
    pub fn add_file(&mut self, path: &[u8], file: Staged) {
        if let Some(earlier) = self.files.insert(path.to_vec(), file) {
            self.discard(path, &earlier);
        }
    }

    /// Notes a directory that was just created.
    pub fn add_directory(&mut self, path: &[u8]) {
        self.directories.push(path.to_vec());
    }

    pub fn has_file(&self, path: &[u8]) -> bool {
        self.files.contains_key(path)
    }

    /// The present path of the file that is to be at `path`.
    pub fn locate(&self, path: &[u8]) -> Vec<u8> {
        match self.files.get(path) {
            Some(Staged::Beside(name)) => join(parent(path), name),
            _ => path.to_vec(),
        }
    }

    /// Puts all files in their places.
    pub fn commit(&mut self) -> Result<()> {
        while let Some((path, file)) = self.files.pop_first() {
            let placed = match &file {
                Staged::Beside(temporary) => self.folder.open_parent(&path).and_then(|it| rename(it, temporary)),
                Staged::InPlace { mounted, content } => overwrite(mounted, content),
            };
            placed.in_file(&path)?;
        }
        self.directories.clear();
        Ok(())
    }

    fn discard(&self, path: &[u8], file: &Staged) {
        if let Staged::Beside(name) = file {
            self.unlink(&join(parent(path), name), AtFlags::empty());
        }
    }

    /// Another program may have removed the entry, or filled the directory.
    fn unlink(&self, path: &[u8], flags: AtFlags) {
        if let Ok((directory, name)) = self.folder.open_parent(path) {
            let _ = rustix::fs::unlinkat(directory, name, flags);
        }
    }
}

impl Drop for Staging<'_> {
    fn drop(&mut self) {
        self.files.iter().for_each(|(path, file)| self.discard(path, file));
        self.directories.iter().rev().for_each(|path| self.unlink(path, AtFlags::REMOVEDIR));
    }
}

fn rename((directory, name): (OwnedFd, &[u8]), temporary: &[u8]) -> io::Result<()> {
    let renamed = rustix::fs::renameat(&directory, temporary, &directory, name);
    // rename(2) also keeps both names if they are links to one file.
    let _ = rustix::fs::unlinkat(&directory, temporary, AtFlags::empty());
    Ok(renamed?)
}

fn overwrite(mut mounted: &File, mut content: &File) -> io::Result<()> {
    let length = content.metadata()?.len();
    // A full disk must not leave a mixture of the old and the new content.
    match rustix::fs::fallocate(mounted, FallocateFlags::KEEP_SIZE, 0, length.max(1)) {
        Ok(()) | Err(Errno::OPNOTSUPP) => {}
        Err(error) => return Err(error.into()),
    }
    io::copy(&mut content, &mut mounted)?;
    mounted.set_len(length)?;
    mounted.sync_all()
}
