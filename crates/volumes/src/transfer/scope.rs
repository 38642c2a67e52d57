//! Scans only the part of a tree that tracked changes can have affected.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::model::Model;
use crate::error::{At, Result};
use crate::root::Root;
use crate::scan::{self, Item, Selection};
use crate::status::{FileId, FileKind, Status};
use crate::tracking::Entries;
use crate::tree::{join, parent};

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

/// Scans the changed `entries` with everything beneath them, and the changed `inodes`. `mount_roots` are paths.
pub(super) fn scan(
    root: &Root,
    selection: &Selection,
    model: &Model,
    mount_roots: &[Vec<u8>],
    entries: &Entries,
    inodes: impl Iterator<Item = FileId>,
) -> Result<Scope> {
    let named = entries.iter().flat_map(|(directory, name)| model.paths_of(*directory).map(|above| join(above, name)));
    // The model lacks an empty lost+found, so its events have no path.
    let subtrees: Paths = named.chain(mount_roots.iter().map(|above| join(above, b"lost+found"))).collect();
    let (mut paths, mut found) = (BTreeSet::new(), BTreeMap::new());
    let mut queue: Vec<Vec<u8>> = inodes.flat_map(|file| model.paths_of(file)).map(<[u8]>::to_vec).collect();
    for path in subtrees.iter().filter(|path| !ancestors(path).any(|above| subtrees.contains(above))) {
        paths.extend(model.within(path).map(<[u8]>::to_vec));
        queue.push(parent(path).to_vec());
        for Item { path, status } in scan::subtree(&root.folder, selection, path)? {
            queue.extend(model.paths_of(status.id()).map(<[u8]>::to_vec));
            paths.insert(path.clone());
            found.insert(path, status);
        }
    }
    while let Some(path) = queue.pop() {
        if !paths.insert(path.clone()) {
            continue;
        }
        queue.push(parent(&path).to_vec());
        if let Some(status) = scan::status(&root.folder, &path).at(|| root.shown(&path))? {
            queue.extend(model.paths_of(status.id()).map(<[u8]>::to_vec));
            found.insert(path, status);
        }
    }
    Ok(Scope { paths, items: in_walk_order(found) })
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
    items.sort_by(|a, b| a.path.split(|byte| *byte == b'/').cmp(b.path.split(|byte| *byte == b'/')));
    items
}
