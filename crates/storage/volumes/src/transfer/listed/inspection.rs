//! Describes the target's entries at listed paths.

use std::io;
use std::os::fd::OwnedFd;

use rustix::fs::OFlags;
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::file_mark::FileMark;
use crate::copies::lookup;
use crate::copies::mark::Mark;
use crate::copies::storage::Storage;
use crate::error::{At, Result, is_gone};
use crate::files::status::{FileKind, Status};
use crate::files::tree::{DirHandle, parent};

/// An entry of a node, or its absence.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(in crate::transfer) struct Inspected {
    pub(super) status: Option<Status>,
    pub(super) mark: Option<FileMark>,
    /// The text of a symbolic link.
    pub(super) link: ByteBuf,
    pub(super) barrier: Option<Barrier>,
}

/// Why no entry can be created or changed at a path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Barrier {
    /// A symbolic link or a file is among its directories. The status is that of the entry to which the path leads.
    Diverted,
    /// It lies in a copy of a volume, whose path has this many components.
    Volume(usize),
}

impl Inspected {
    /// Looks at an entry, without the directories above it.
    pub(super) fn read(top: &DirHandle, path: &[u8]) -> io::Result<Inspected> {
        match top.open_beneath(path, OFlags::PATH, 0) {
            Err(error) if is_gone(&error) => Ok(Inspected::default()),
            pinned => Inspected::of(&pinned?),
        }
    }

    fn of(pinned: &OwnedFd) -> io::Result<Inspected> {
        let status = Status::of(pinned)?;
        let link = match status.kind {
            FileKind::Symlink => rustix::fs::readlinkat(pinned, c"", Vec::new())?.into_bytes(),
            _ => Vec::new(),
        };
        Ok(Inspected { status: Some(status), mark: FileMark::read(pinned, &status), link: link.into(), barrier: None })
    }

    pub(super) fn kind(&self) -> Option<FileKind> {
        self.status.map(|status| status.kind)
    }
}

/// Inspects paths that are relative to the root, and mostly sorted.
pub(in crate::transfer) fn inspect(storage: &Storage, paths: &[ByteBuf]) -> Result<Vec<Inspected>> {
    let (top, mut latest) = (storage.top()?, None);
    let inspect = |path| -> io::Result<Inspected> {
        let barrier = match latest {
            Some((directory, barrier)) if directory == parent(path) => barrier,
            _ => latest.insert((parent(path), barrier_of(&top, parent(path))?)).1,
        };
        let found = match barrier {
            Some(Barrier::Diverted) => match lookup::follow(&top, path, OFlags::PATH | OFlags::NOFOLLOW) {
                Err(error) if is_gone(&error) => Inspected::default(),
                pinned => Inspected::of(&pinned?)?,
            },
            _ => Inspected::read(&top, path)?,
        };
        Ok(Inspected { barrier, ..found })
    };
    let found = paths.iter().map(|path| &path[..]).map(inspect);
    found.zip(paths).map(|(found, path)| found.at(|| top.shown(path))).collect()
}

/// The names in each of these directories; none if it is gone.
pub(in crate::transfer) fn names(storage: &Storage, paths: &[ByteBuf]) -> Result<Vec<Vec<ByteBuf>>> {
    let top = storage.top()?;
    let names = |path: &ByteBuf| match top.names(path) {
        Err(error) if is_gone(&error) => Ok(Vec::new()),
        names => Ok(names.at(|| top.shown(path))?.into_iter().map(ByteBuf::from).collect()),
    };
    paths.iter().map(names).collect()
}

fn barrier_of(top: &DirHandle, directory: &[u8]) -> io::Result<Option<Barrier>> {
    let ends = directory.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(at, _)| at);
    let mut barrier = None;
    for (depth, end) in ends.chain((!directory.is_empty()).then_some(directory.len())).enumerate() {
        match top.status(&directory[..end])?.map(|found| rustix::fs::FileType::from_raw_mode(found.st_mode)) {
            None => break,
            Some(kind) if !kind.is_dir() => return Ok(Some(Barrier::Diverted)),
            Some(_) if Mark::read(top, &directory[..end])?.is_some() => barrier = Some(Barrier::Volume(depth + 1)),
            Some(_) => {}
        }
    }
    Ok(barrier)
}
