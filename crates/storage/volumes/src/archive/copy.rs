//! The source and the destination of a copy, by the rules of `docker cp`.
//!
//! Paths are resolved as if `root` were the root directory. The archive of a source has one entry at its top: the
//! source's name, or `.` for the content of a directory.

use std::fs::File;
use std::io::{self, BufRead};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, ResolveFlags};
use rustix::io::Errno;
use tar_reader::{Kind, display};

use super::error::{ArchiveError, InFile, Result};
use super::input::Input;
use super::pack::Packer;
use super::unpack::{Confirm, Purpose, Unpacker, clean, is_device};
use crate::files::status::{FileKind, Status};
use crate::files::tree::DirHandle;

/// The kernel's limit of symbolic links in one lookup.
const LINKS_MAX: usize = 40;

/// Lists the file or directory at `path`. With `follows`, a symbolic link there stands for its target.
///
/// # Errors
/// If it is missing or unreadable.
pub fn pack_path(root: &Path, path: &Path, follows: bool) -> Result<Packer> {
    let path = path.as_os_str().as_bytes();
    let place = Place::find(root, path, follows).in_file(path)?;
    match place.kind {
        None => return Err(Errno::NOENT).in_file(path),
        Some(FileKind::Socket) => return Err(invalid(path, "is a socket, which can't be copied")),
        Some(_) => {}
    }
    let name = path.rsplit(|byte| *byte == b'/').find(|name| !name.is_empty()).filter(|name| *name != b"..");
    let mut packer = Packer::default();
    packer.add(place.folder, &place.name, name.unwrap_or(b"."))?;
    Ok(packer)
}

/// Where a copy goes.
#[derive(Debug)]
pub struct Destination {
    path: Vec<u8>,
    place: Place,
}

impl Destination {
    /// Looks up a destination, and follows a symbolic link there.
    ///
    /// # Errors
    /// If its parent is missing, or it is neither a directory nor a regular file.
    pub fn find(root: &Path, path: &Path) -> Result<Destination> {
        let path = path.as_os_str().as_bytes().to_vec();
        let place = Place::find(root, &path, true).in_file(&path)?;
        match place.kind {
            None | Some(FileKind::Directory | FileKind::Regular) => Ok(Destination { path, place }),
            Some(_) => Err(invalid(&path, "is neither a directory nor a regular file")),
        }
    }

    /// Unpacks the archive of [`pack_path`]. Unless it `preserves` them, the files belong to the caller, and lose their
    /// extended attributes and set-user-ID bits, and devices are left out. A file that is a mount point is overwritten
    /// in place.
    ///
    /// # Errors
    /// If the source doesn't fit the destination, or a file can't be written. Complete files stay.
    pub fn receive(self, input: &mut dyn BufRead, preserves: bool) -> Result<()> {
        self.copy(input, preserves, (Purpose::Copy, &|| Ok(()))).map(drop)
    }

    /// As [`Destination::receive`], but the files take their places together, after `confirm` has succeeded. Only if there is
    /// no room for both the old and the new files, that happens several times. Returns their paths.
    ///
    /// # Errors
    /// As [`Destination::receive`]; that of `confirm` as [`ArchiveError::Stream`].
    pub fn receive_whole(self, input: &mut dyn BufRead, preserves: bool, confirm: Confirm<'_>) -> Result<Vec<PathBuf>> {
        self.copy(input, preserves, (Purpose::WholeCopy, confirm))
    }

    fn copy(
        self,
        input: &mut dyn BufRead,
        preserves: bool,
        (purpose, confirm): (Purpose, Confirm<'_>),
    ) -> Result<Vec<PathBuf>> {
        let (input, top) = Input::open(input)?;
        if is_device(&top) && !preserves {
            return Err(ArchiveError::of_entry(&top.path, "it is a device, which only -a copies"));
        }
        let name = clean(&top.path)?;
        let to = match (self.place.kind, top.kind == Kind::Directory) {
            (Some(FileKind::Directory), _) => &name,
            (Some(_), true) => return Err(invalid(&self.path, "is a file, and the source is a directory")),
            (None, false) if self.path.ends_with(b"/") => return Err(invalid(&self.path, "is not a directory")),
            _ => &self.place.name,
        };
        let mut unpacker = Unpacker::new(&self.place.folder, input, purpose, preserves);
        (unpacker.to, unpacker.from, unpacker.confirm) = (to.clone(), name, confirm);
        unpacker.run(top)
    }

    /// Unpacks any archive in the destination. It may be compressed with gzip, zstd or xz.
    ///
    /// # Errors
    /// If that is no directory, or as [`Destination::receive`]. A faulty archive changes no file.
    pub fn extract(self, input: &mut dyn BufRead, preserves: bool) -> Result<()> {
        self.extract_whole(input, preserves, &|| Ok(())).map(drop)
    }

    /// As [`Destination::extract`], if `confirm` succeeds once the archive is verified. Returns the files' paths.
    ///
    /// # Errors
    /// As [`Destination::extract`]; that of `confirm` as [`ArchiveError::Stream`].
    pub fn extract_whole(self, input: &mut dyn BufRead, preserves: bool, confirm: Confirm<'_>) -> Result<Vec<PathBuf>> {
        if self.place.kind != Some(FileKind::Directory) {
            return Err(invalid(&self.path, "is not a directory"));
        }
        let (input, first) = Input::open(input)?;
        let mut unpacker = Unpacker::new(&self.place.folder, input, Purpose::Extraction, preserves);
        unpacker.confirm = confirm;
        unpacker.run(first)
    }
}

/// A directory with an empty name, or else an entry of a directory, which may be missing.
#[derive(Debug)]
struct Place {
    folder: DirHandle,
    name: Vec<u8>,
    kind: Option<FileKind>,
}

impl Place {
    fn find(root: &Path, path: &[u8], follows: bool) -> io::Result<Place> {
        let (root, mut path) = (File::open(root)?, [b"/", path].concat());
        for _ in 0..LINKS_MAX {
            match open_directory(&root, &path, if follows { OFlags::empty() } else { OFlags::NOFOLLOW }) {
                Ok(folder) => return Ok(Place { folder, name: Vec::new(), kind: Some(FileKind::Directory) }),
                Err(Errno::NOENT) => {}
                Err(Errno::NOTDIR | Errno::LOOP) if !path.ends_with(b"/") => {}
                Err(error) => return Err(error.into()),
            }
            let end = path.iter().rposition(|byte| *byte != b'/').map_or(0, |last| last + 1);
            let start = path[..end].iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1);
            let (parent, name) = (&path[..start], path[start..end].to_vec());
            let folder = open_directory(&root, parent, OFlags::empty())?;
            let kind = match Status::at(&folder, &name) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => None,
                status => Some(status?.kind),
            };
            if kind != Some(FileKind::Symlink) || !follows {
                return Ok(Place { folder, name, kind });
            }
            let target = rustix::fs::readlinkat(&folder, &name[..], Vec::new())?.into_bytes();
            path = if target.starts_with(b"/") { target } else { [parent, &target].concat() };
        }
        Err(Errno::LOOP.into())
    }
}

fn open_directory(root: &File, path: &[u8], flags: OFlags) -> rustix::io::Result<DirHandle> {
    let flags = flags | OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    loop {
        match rustix::fs::openat2(root, path, flags, Mode::empty(), resolve) {
            // A rename or mount anywhere on the machine has raced with a `..` in the path.
            Err(Errno::AGAIN) => {}
            opened => return opened.map(|directory: OwnedFd| DirHandle::of(directory, PathBuf::new())),
        }
    }
}

fn invalid(path: &[u8], what: &str) -> ArchiveError {
    ArchiveError::Invalid(format!("{} {what}", display(path)))
}
