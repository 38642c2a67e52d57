//! Decides whether the tree that a target has may be overwritten.
//!
//! It may if it is a copy of the same volume that hasn't changed since it was marked, or if no data unique to the
//! target would be lost and no process uses it. Each file system mounted beneath the tree is checked against its own
//! mark.

use std::collections::HashMap;
use std::path::PathBuf;

use serde_bytes::ByteBuf;

use super::protocol::Examined;
use crate::copies::lookup::Space;
use crate::copies::mark::CopyState;
use crate::copies::root::Root;
use crate::copies::storage::Location;
use crate::files::access::{Account, Permissions};
use crate::files::listing::Listing;
use crate::files::scan::Item;
use crate::files::status::FileKind;
use crate::files::tree::is_within;
use crate::files::users::User;

/// Why a tree can't be copied to a target. Paths are the target's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Conflict {
    /// This file is not known to be a version of the volume's.
    ForeignData(PathBuf),
    /// This file was changed at the target after the volume had left it.
    Changed(PathBuf),
    /// This directory is a copy of another volume.
    OtherVolume(PathBuf),
    /// A process uses this file.
    InUse(PathBuf, Option<User>),
    /// A file system is mounted here, where the source has no directory.
    MountPoint(PathBuf),
    /// The file system is read-only.
    ReadOnly(PathBuf),
    /// The file system has no trusted extended attributes.
    NoMarks(PathBuf),
    /// The path is not a directory, or contains a symbolic link.
    Diverted(PathBuf),
    /// The file system of this path lacks space.
    NoSpace {
        /// A tree on that file system.
        path: PathBuf,
        /// Bytes that the copies need.
        needed: u64,
        /// Bytes that are free.
        free: u64,
    },
    /// The file system of this path lacks inodes.
    NoInodes {
        /// A tree on that file system.
        path: PathBuf,
        /// Inodes that the copies need.
        needed: u64,
        /// Inodes that are free.
        free: u64,
    },
    /// An ID that the job uses belongs to another account on the target.
    OtherAccount {
        /// The ID.
        account: Account,
        /// Its name on the source.
        ours: Option<String>,
        /// Its name on the target.
        theirs: String,
        /// A file to which it gives access; `None` if a process of the job has it.
        path: Option<PathBuf>,
    },
    /// Other users could use a file on the target.
    Exposed {
        /// The file.
        path: PathBuf,
        /// The directory above it that keeps them out on the source, or the file itself.
        barrier: PathBuf,
        /// Its permissions on the source.
        wanted: Permissions,
    },
    /// fscrypt encrypts this file or directory, and wouldn't encrypt its copy.
    Unencrypted(PathBuf),
}

/// The target's entries that may have data of its own.
#[derive(Default)]
pub(super) struct Suspects {
    /// No mark of the volume covers these.
    pub unmarked: Listing,
    /// Another program has changed these in a stale copy.
    pub changed: Vec<Item>,
}

/// Checks the target's marks and mounts. A changed stale copy is a conflict unless the transfer `repairs` it.
pub(super) fn suspects(
    root: &Root,
    (owners, repairs): (&[&str], bool),
    ours: &Listing,
    theirs: &Examined,
) -> Result<Suspects, Conflict> {
    if let Some((path, _)) = theirs.marks.iter().find(|(_, mark)| !owners.contains(&&*mark.owner)) {
        return Err(Conflict::OtherVolume(root.shown(path)));
    }
    let (mut suspects, mut unmarked) = (Suspects::default(), Vec::new());
    for (index, (point, space)) in theirs.spaces.iter().enumerate() {
        if space.is_read_only {
            return Err(Conflict::ReadOnly(root.shown(point)));
        }
        if !space.supports_marks && root.image.is_none() {
            return Err(Conflict::NoMarks(root.shown(point)));
        }
        if !ours.iter().any(|item| item.path == **point && item.status.kind == FileKind::Directory) {
            return Err(Conflict::MountPoint(root.shown(point)));
        }
        let items = theirs.items.iter().filter(|item| file_system(&theirs.spaces, &item.path) == index);
        match theirs.marks.iter().find(|(path, _)| path == point) {
            None => unmarked.push(index),
            Some((_, mark)) if repairs && mark.state == CopyState::Stale => {
                suspects.changed.extend(mark.changes(point, items))
            }
            Some((_, mark)) => {
                if let Some(changed) = mark.first_change(point, items) {
                    return Err(Conflict::Changed(root.shown(&changed.path)));
                }
            }
        }
    }
    if !unmarked.is_empty() {
        let is_unmarked = |item: &Item| unmarked.contains(&file_system(&theirs.spaces, &item.path));
        suspects.unmarked = theirs.items.iter().filter(is_unmarked).collect();
    }
    Ok(suspects)
}

/// The index of the innermost file system that contains a path.
fn file_system(spaces: &[(ByteBuf, Space)], path: &[u8]) -> usize {
    spaces.iter().rposition(|(point, _)| is_within(path, point)).unwrap_or(0)
}

/// The space and inodes that the planned copies need on each of the target's file systems.
#[derive(Debug, Default)]
pub(super) struct Needs(HashMap<u64, Need>);

#[derive(Debug)]
struct Need {
    path: PathBuf,
    space: Space,
    bytes: i128,
    inodes: i128,
}

impl Needs {
    /// Adds a tree's requirements, minus what the target's existing copy occupies.
    pub fn add(&mut self, root: &Root, to: &Location, ours: &Listing, theirs: &Examined) {
        if let (Location::Image(image), Some((point, space))) = (to, theirs.spaces.first())
            && image.preallocated
        {
            self.on(root, point, space).bytes += if theirs.items.is_empty() { i128::from(image.size_bytes) } else { 0 };
            return;
        }
        for (items, sign) in [(ours, 1), (&theirs.items, -1)] {
            for Item { path, status } in items.iter() {
                let Some((point, space)) = theirs.spaces.get(file_system(&theirs.spaces, &path)) else { continue };
                let need = self.on(root, point, space);
                let names = if status.kind == FileKind::Directory { 1 } else { status.links.max(1) };
                need.bytes += sign * i128::from(status.allocated / u64::from(names));
                // An image uses one inode of the node, regardless of its contents.
                need.inodes += if root.image.is_none() { sign } else { 0 };
            }
        }
    }

    /// Adds a single entry, which may take a new inode.
    pub fn add_entry(&mut self, root: &Root, path: &[u8], space: &Space, bytes: u64, is_new: bool) {
        let need = self.on(root, path, space);
        (need.bytes, need.inodes) = (need.bytes + i128::from(bytes), need.inodes + i128::from(is_new));
    }

    fn on(&mut self, root: &Root, point: &[u8], space: &Space) -> &mut Need {
        self.0.entry(space.device).or_insert_with(|| Need {
            path: root.shown(point),
            space: *space,
            bytes: 0,
            inodes: 0,
        })
    }

    /// Bytes that the copies add to the target's disks.
    pub fn bytes(&self) -> u64 {
        self.0.values().map(|need| u64::try_from(need.bytes).unwrap_or(0)).sum()
    }

    /// The file systems that are too small.
    pub fn shortages(&self) -> impl Iterator<Item = Conflict> {
        self.0.values().filter_map(|Need { path, space, bytes, inodes }| {
            let (bytes, inodes) = (u64::try_from(*bytes).unwrap_or(0), u64::try_from(*inodes).unwrap_or(0));
            if bytes > space.bytes {
                return Some(Conflict::NoSpace { path: path.clone(), needed: bytes, free: space.bytes });
            }
            let free = space.inodes.filter(|free| inodes > *free)?;
            Some(Conflict::NoInodes { path: path.clone(), needed: inodes, free })
        })
    }
}
