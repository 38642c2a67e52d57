//! Scans only the part of a tree that tracked changes can have affected.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustix::fs::OFlags;

use super::model::{Model, NameId};
use crate::copies::root::Root;
use crate::error::{At, Result, is_gone};
use crate::files::by_inode;
use crate::files::listing::walk_order;
use crate::files::scan::{self, Item, Selection};
use crate::files::status::{FileId, FileKind, Status, Time};
use crate::files::tree::{join, last_name, parent};
use crate::tracking::Entries;

/// Paths in a tree.
pub(super) type Paths = BTreeSet<Vec<u8>>;

/// The result of a partial scan.
pub(super) struct Scope {
    /// The paths that were looked at. All others are unchanged.
    pub paths: Paths,
    /// The entries that exist among them, in the order of a walk. They include the directories above each, and all
    /// paths at which the target has their inodes.
    pub items: Vec<Item>,
}

/// A tree and its model.
pub(super) struct Scanner<'a> {
    pub root: &'a Root,
    pub selection: &'a Selection,
    pub model: &'a Model,
    /// The paths of the root and the mount points.
    pub mount_roots: &'a [Vec<u8>],
    /// See [`Followed::confirmed`](super::renames::Followed::confirmed). With it, the model's directories are reached by
    /// their inodes. One that is renamed during the scan then keeps its place until the next round.
    pub confirmed: Option<&'a HashSet<NameId>>,
}

impl Scanner<'_> {
    /// Scans the changed `entries` with everything beneath them, and the changed `inodes`.
    pub fn scan(&self, entries: &Entries, inodes: impl Iterator<Item = FileId>) -> Result<Scope> {
        let Scanner { root, model, mount_roots, .. } = *self;
        let named = entries.iter().flat_map(|(directory, name)| model.paths_of(*directory).map(|it| join(&it, name)));
        let (mut queue, subtrees): (Vec<_>, Vec<_>) =
            named.partition(|path| model.find(path).is_some_and(|id| self.is_confirmed(id)));
        // The model lacks an empty lost+found, so its events have no path.
        let subtrees: Paths =
            subtrees.into_iter().chain(mount_roots.iter().map(|it| join(it, b"lost+found"))).collect();
        let (mut paths, mut found) = (BTreeSet::new(), BTreeMap::new());
        queue.extend(inodes.flat_map(|file| model.paths_of(file)));
        for path in subtrees.iter().filter(|path| !ancestors(path).any(|above| subtrees.contains(above))) {
            paths.extend(model.within(path));
            queue.push(parent(path).to_vec());
            for Item { path, status } in self.subtree(path)? {
                queue.extend(model.paths_of(status.id()));
                paths.insert(path.clone());
                found.insert(path, status);
            }
        }
        while let Some(path) = queue.pop() {
            if !paths.insert(path.clone()) {
                continue;
            }
            queue.push(parent(&path).to_vec());
            if let Some(status) = self.status(&path).at(|| root.shown(&path))? {
                queue.extend(model.paths_of(status.id()));
                found.insert(path, status);
            }
        }
        Ok(Scope { paths, items: in_walk_order(found) })
    }

    fn is_confirmed(&self, id: NameId) -> bool {
        self.confirmed.is_some_and(|confirmed| confirmed.contains(&id))
    }

    fn subtree(&self, path: &[u8]) -> Result<Vec<Item>> {
        let Some(directory) = self.directory(parent(path)).at(|| self.root.shown(path))? else { return Ok(Vec::new()) };
        let entry = (directory.as_fd(), last_name(path));
        // Such a directory has come here after it was confirmed elsewhere, so the next round follows it.
        let is_early = |status: Status| {
            let is_it = |id| self.is_confirmed(id) && self.model.directory(id) == Some((status.id(), status.born));
            self.model.names_of(status.id()).any(is_it)
        };
        if self.confirmed.is_some_and(|it| !it.is_empty())
            && scan::present(entry.0, entry.1).ok().flatten().is_some_and(is_early)
        {
            return Ok(Vec::new());
        }
        scan::subtree(&self.root.folder, self.selection, entry, path)
    }

    fn status(&self, path: &[u8]) -> io::Result<Option<Status>> {
        if path.is_empty() || self.known_directory(path).is_some() {
            return self.directory(path)?.map(Status::of).transpose();
        }
        self.directory(parent(path))?.map_or(Ok(None), |directory| scan::present(directory.as_fd(), last_name(path)))
    }

    /// Opens a directory with `O_PATH`; `None` if it has vanished.
    fn directory(&self, path: &[u8]) -> io::Result<Option<OwnedFd>> {
        if let Some((id, born)) = self.known_directory(path) {
            return Ok(by_inode::pin(&self.root.folder, id, born)?.map(|(pinned, _)| pinned.into()));
        }
        match self.root.folder.open_beneath(path, OFlags::PATH | OFlags::DIRECTORY, 0) {
            Err(error) if is_gone(&error) => Ok(None),
            opened => opened.map(Some),
        }
    }

    fn known_directory(&self, path: &[u8]) -> Option<(FileId, Option<Time>)> {
        self.confirmed.and_then(|_| self.model.directory(self.model.find(path)?))
    }
}

fn ancestors(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::successors(Some(parent(path)), |path| (!path.is_empty()).then(|| parent(path)))
}

/// Sorts the entries, and drops those whose directory has vanished during the scan.
fn in_walk_order(found: BTreeMap<Vec<u8>, Status>) -> Vec<Item> {
    let (mut items, mut directories) = (Vec::new(), HashSet::new());
    for (path, status) in found {
        if path.is_empty() || directories.contains(parent(&path)) {
            directories.extend((status.kind == FileKind::Directory).then(|| path.clone()));
            items.push(Item { path, status });
        }
    }
    items.sort_by(|a, b| walk_order(&a.path, &b.path));
    items
}
