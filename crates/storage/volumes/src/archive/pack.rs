//! Reads trees into a tar stream.
//!
//! The entries are listed first, so a tree that grows meanwhile, even by its own copy, still ends.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Write};
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{Mode, OFlags, SeekFrom};
use rustix::io::Errno;
use tar::EntryType;

use super::error::{ArchiveError, InFile, Result};
use super::writer::{Member, PIECE_BYTES, Writer};
use crate::error::is_gone;
use crate::files::metadata::Handle;
use crate::files::status::{FileId, FileKind, Status};
use crate::files::tree::{DirHandle, is_staged, join, proc_path};

/// The headers of a typical entry.
const HEADER_BYTES: u64 = 1536;
/// The file systems whose files are views of the kernel: proc, sysfs, devpts, mqueue, cgroup and cgroup2.
const KERNEL_VIEWS: [i64; 6] = [0x9fa0, 0x6265_6572, 0x1cd1, 0x1980_0202, 0x0027_e0eb, 0x6367_7270];

/// The entries of an archive that is yet to be written.
#[derive(Debug, Default)]
pub struct Packer {
    trees: Vec<Tree>,
    estimated_bytes: u64,
    /// A PAX comment for the first entry.
    pub(super) comment: Option<Vec<u8>>,
}

#[derive(Debug)]
struct Tree {
    folder: DirHandle,
    /// The tree's root in `folder`, and its name in the archive.
    top: Vec<u8>,
    name: Vec<u8>,
    /// The paths beneath that root, each directory before its content.
    paths: Vec<Vec<u8>>,
}

/// The first name in the archive of each file with several.
type Links = HashMap<FileId, Vec<u8>>;

impl Packer {
    /// Lists the entry `top` of `folder` and all beneath it, which the archive has under `name`.
    pub(super) fn add(&mut self, folder: DirHandle, top: &[u8], name: &[u8]) -> Result<()> {
        let mut tree = Tree { folder, top: top.to_vec(), name: name.to_vec(), paths: Vec::new() };
        let mut waiting = vec![Vec::new()];
        while let Some(path) = waiting.pop() {
            let listed = tree.pin(&path).and_then(|(pinned, status)| {
                let is_entered =
                    status.kind == FileKind::Directory && !KERNEL_VIEWS.contains(&rustix::fs::fstatfs(&pinned)?.f_type);
                Ok((status, if is_entered { tree.folder.names(&below(top, &path))? } else { Vec::new() }))
            });
            if let Some((status, names)) = unless_gone(listed, &path).in_file(&below(name, &path))? {
                self.estimated_bytes += HEADER_BYTES + status.size.min(status.allocated);
                waiting.extend(names.iter().rev().filter(|name| !is_staged(name)).map(|name| join(&path, name)));
                tree.paths.push(path);
            }
        }
        self.trees.push(tree);
        Ok(())
    }

    /// The approximate size of the archive.
    pub fn estimated_bytes(&self) -> u64 {
        self.estimated_bytes
    }

    /// Writes the archive. It gets its end marker only if `confirm` succeeds after the last file was read.
    ///
    /// # Errors
    /// If a file can't be read, or the stream can't be written; that of `confirm` as [`ArchiveError::Stream`].
    pub fn write(mut self, output: &mut dyn Write, confirm: &mut dyn FnMut() -> io::Result<()>) -> Result<()> {
        let (mut writer, mut buffer) = (Writer::new(output), vec![0; PIECE_BYTES]);
        for tree in &self.trees {
            let mut links = Links::new();
            for path in &tree.paths {
                let name = below(&tree.name, path);
                if let Some(pinned) = unless_gone(tree.pin(path), path).in_file(&name)? {
                    write_entry(&mut writer, pinned, name, &mut links, self.comment.take(), &mut buffer)?;
                }
            }
        }
        confirm().and_then(|()| writer.finish()).map_err(ArchiveError::Stream)
    }
}

impl Tree {
    fn pin(&self, path: &[u8]) -> io::Result<(OwnedFd, Status)> {
        let pinned = self.folder.open_beneath(&below(&self.top, path), OFlags::PATH, 0)?;
        Status::of(&pinned).map(|status| (pinned, status))
    }
}

/// A path beneath another, either of which may be empty.
pub(super) fn below(top: &[u8], path: &[u8]) -> Vec<u8> {
    if path.is_empty() { top.to_vec() } else { join(top, path) }
}

/// Skips an entry that has vanished, except a tree's root.
fn unless_gone<T>(result: io::Result<T>, path: &[u8]) -> io::Result<Option<T>> {
    match result {
        Err(error) if is_gone(&error) && !path.is_empty() => Ok(None),
        result => result.map(Some),
    }
}

fn write_entry(
    writer: &mut Writer<'_>,
    (pinned, status): (OwnedFd, Status),
    mut name: Vec<u8>,
    links: &mut Links,
    comment: Option<Vec<u8>>,
    buffer: &mut [u8],
) -> Result<()> {
    let (mut link, mut file) = (links.get(&status.id()).cloned().unwrap_or_default(), None);
    let (kind, device) = match status.kind {
        _ if !link.is_empty() => (EntryType::Link, 0),
        FileKind::Socket => return Ok(()),
        FileKind::Directory => {
            name.push(b'/');
            (EntryType::Directory, 0)
        }
        FileKind::Regular => {
            file = Some(reopen(&pinned).in_file(&name)?);
            (EntryType::Regular, 0)
        }
        FileKind::Symlink => {
            link = rustix::fs::readlinkat(&pinned, "", Vec::new()).in_file(&name)?.into_bytes();
            (EntryType::Symlink, 0)
        }
        FileKind::Fifo => (EntryType::Fifo, 0),
        FileKind::CharacterDevice(device) => (EntryType::Char, device),
        FileKind::BlockDevice(device) => (EntryType::Block, device),
    };
    if status.links > 1 && !kind.is_dir() {
        links.entry(status.id()).or_insert_with(|| name.clone());
    }
    let attributes = Handle::Path(proc_path(&pinned)).attributes().in_file(&name)?;
    let xattrs = attributes.iter().map(|(name, value)| (&name[..], &value[..])).collect();
    let extents = file.as_ref().map_or(Ok(Vec::new()), |file| extents(file, &status)).in_file(&name)?;
    let member = Member { name: &name, kind, status: &status, link: &link, device, xattrs, extents: &extents, comment };
    writer.begin(&member).map_err(ArchiveError::Stream)?;
    let Some(file) = file else { return Ok(()) };
    for Range { start, end } in extents {
        for offset in (start..end).step_by(PIECE_BYTES) {
            let piece = &mut buffer[..(end - offset).min(PIECE_BYTES as u64) as usize];
            let read = file.read_exact_at(piece, offset).map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => io::Error::other("the file shrank while it was read"),
                _ => error,
            });
            read.in_file(&name)?;
            writer.content(piece).map_err(ArchiveError::Stream)?;
        }
    }
    Ok(())
}

fn reopen(pinned: &OwnedFd) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let open = |flags| rustix::fs::open(proc_path(pinned), flags, Mode::empty());
    Ok(open(flags | OFlags::NOATIME).or_else(|_| open(flags))?.into())
}

/// The parts of a file that aren't holes.
fn extents(file: &File, status: &Status) -> io::Result<Vec<Range<u64>>> {
    let (mut extents, mut at) = (Vec::new(), 0);
    while at < status.size {
        let may_have_holes = status.allocated < status.size && extents.len() + 2 < tar_reader::EXTENTS_MAX;
        let find = |start| Ok(start..rustix::fs::seek(file, SeekFrom::Hole(start))?);
        let extent = match may_have_holes.then(|| rustix::fs::seek(file, SeekFrom::Data(at)).and_then(find)) {
            Some(Ok(found)) if found.start < status.size => found.start..found.end.min(status.size),
            Some(Ok(_) | Err(Errno::NXIO)) => break,
            None | Some(Err(Errno::INVAL)) => at..status.size,
            Some(Err(error)) => return Err(error.into()),
        };
        at = extent.end;
        extents.push(extent);
    }
    Ok(extents)
}
