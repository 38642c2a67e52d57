//! The source's model of the names in the target's tree, and the changes that make them equal to the source's. No I/O.
//!
//! Files are identified by inode, so a renamed or linked file is not sent again.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use crate::scan::Item;
use crate::status::{FileId, FileKind, Status};
use crate::tree::{join, parent};

/// An inode of the source. Its number may be reused for another file of the same kind; that looks like a change of
/// content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Inode {
    pub id: FileId,
    pub kind: FileKind,
}

impl Inode {
    pub fn of(status: &Status) -> Inode {
        Inode { id: status.id(), kind: status.kind }
    }
}

/// An entry at the target.
#[derive(Debug, Clone, Copy)]
struct Name {
    kind: FileKind,
    /// The source's inode that it is a copy of.
    inode: Option<Inode>,
}

/// The entries of the target's tree.
#[derive(Debug)]
pub(super) struct Model {
    names: BTreeMap<Vec<u8>, Name>,
    /// The same entries by the source's inode.
    paths: BTreeSet<(FileId, Vec<u8>)>,
    /// Whether the target's inode numbers must equal the source's. Otherwise directories are matched by path alone.
    keeps_inodes: bool,
}

/// The changes that turn the target's directory entries into the source's.
#[derive(Debug, Default)]
pub(super) struct Difference {
    /// Renamed files that keep none of their current paths, each with one of those paths.
    pub stashed: Vec<(Inode, Vec<u8>)>,
    /// Entries to remove, each before its directory.
    pub removed: Vec<Vec<u8>>,
    /// The inodes of the removed entries.
    pub unlinked: Vec<Inode>,
    /// For each of the source's entries, whether the target has it.
    pub is_kept: Vec<bool>,
    /// Directories that are kept, but now correspond to a different source inode.
    pub replaced: Vec<Vec<u8>>,
}

impl Model {
    /// Pairs the entries that the target has with the source's, by inode number in a managed volume, and otherwise by
    /// path, or by size and mtime. A wrong pairing costs only bandwidth, since the content is compared.
    pub fn new(source: &[Item], target: &[Item], keeps_inodes: bool) -> Model {
        let pairs = match keeps_inodes {
            true => {
                let device = source.first().map_or(0, |root| root.status.device);
                target
                    .iter()
                    .map(|item| Inode::of(&item.status))
                    .map(|inode| (inode, Inode { id: FileId { device, ..inode.id }, ..inode }))
                    .collect()
            }
            false => pair(source, target),
        };
        let name = |status: &Status| Name { kind: status.kind, inode: pairs.get(&Inode::of(status)).copied() };
        let mut names: BTreeMap<_, _> = target.iter().map(|item| (item.path.clone(), name(&item.status))).collect();
        // The target creates the root when it accepts the tree.
        if let Some(root) = source.first().filter(|root| root.path.is_empty()) {
            names.insert(Vec::new(), Name { kind: FileKind::Directory, inode: Some(Inode::of(&root.status)) });
        }
        let paths = names.iter().filter_map(|(path, name)| Some((name.inode?.id, path.clone()))).collect();
        Model { names, paths, keeps_inodes }
    }

    /// The paths at which the target has a copy of an inode of the source.
    pub fn paths_of(&self, file: FileId) -> impl Iterator<Item = &[u8]> {
        self.paths.range((file, Vec::new())..).take_while(move |(id, _)| *id == file).map(|(_, path)| &path[..])
    }

    /// Whether the target has a copy of this inode, of this kind.
    pub fn has(&self, file: FileId, kind: FileKind) -> bool {
        self.paths_of(file).any(|path| self.names[path].kind == kind)
    }

    /// An entry other than the root, if the target has it, and the entries beneath it.
    pub fn within(&self, path: &[u8]) -> impl Iterator<Item = &[u8]> {
        let prefix = join(path, b"");
        let beneath = self.names.range(prefix.clone()..).take_while(move |(path, _)| path.starts_with(&prefix));
        self.names.get_key_value(path).into_iter().chain(beneath).map(|(path, _)| &path[..])
    }

    /// Records a new entry.
    pub fn add(&mut self, item: &Item) {
        self.names.insert(item.path.clone(), Name { kind: item.status.kind, inode: Some(Inode::of(&item.status)) });
        self.paths.insert((item.status.id(), item.path.clone()));
    }

    /// Compares the model with a scan of the source, and drops the entries that are to be removed. `is_current` reports
    /// whether the target's copy of a symbolic link or special file is up to date; these can't be changed in place.
    /// A partial scan has a `scope`, the paths that it has looked at.
    pub fn compare(
        &mut self,
        source: &[Item],
        scope: Option<&BTreeSet<Vec<u8>>>,
        is_current: impl Fn(&Status) -> bool,
    ) -> Difference {
        let mut kept: HashSet<&[u8]> = HashSet::with_capacity(source.len());
        let mut replaced = Vec::new();
        for Item { path, status } in source {
            let Some(name) = self.names.get_mut(path).filter(|name| name.kind == status.kind) else { continue };
            let is_same = name.inode == Some(Inode::of(status));
            let is_good = match status.kind {
                FileKind::Directory => is_same || !self.keeps_inodes,
                FileKind::Regular => is_same,
                _ => is_same && is_current(status),
            };
            if is_good && (parent(path).is_empty() || kept.contains(parent(path))) {
                kept.insert(path);
                if !is_same {
                    if let Some(former) = name.inode.replace(Inode::of(status)) {
                        self.paths.remove(&(former.id, path.clone()));
                    }
                    self.paths.insert((status.id(), path.clone()));
                    replaced.push(path.clone());
                }
            }
        }
        let is_kept: Vec<bool> = source.iter().map(|item| kept.contains(&item.path[..])).collect();
        let files = |keeps: bool| {
            let items = source.iter().zip(&is_kept).filter(move |(_, is_kept)| **is_kept == keeps);
            items.filter(|(item, _)| item.status.kind == FileKind::Regular).map(|(item, _)| Inode::of(&item.status))
        };
        let mut renamed: HashSet<Inode> = files(false).collect();
        if !renamed.is_empty() {
            for inode in files(true) {
                renamed.remove(&inode);
            }
        }
        let is_gone = |path: &&Vec<u8>| !kept.contains(&path[..]);
        let gone: BTreeSet<Vec<u8>> = match scope {
            None => self.names.keys().filter(is_gone).cloned().collect(),
            Some(scope) => {
                scope.iter().filter(is_gone).flat_map(|path| self.within(path)).map(<[u8]>::to_vec).collect()
            }
        };
        let (mut stashed, mut unlinked) = (Vec::new(), Vec::new());
        for path in &gone {
            let Some(inode) = self.names.remove(path).and_then(|name| name.inode) else { continue };
            self.paths.remove(&(inode.id, path.clone()));
            stashed.extend(renamed.remove(&inode).then(|| (inode, path.clone())));
            unlinked.push(inode);
        }
        Difference { stashed, removed: gone.into_iter().rev().collect(), unlinked, is_kept, replaced }
    }
}

/// Maps regular files on the target, one to one, to the source files that they will be updated to match.
fn pair(source: &[Item], target: &[Item]) -> HashMap<Inode, Inode> {
    fn files(items: &[Item]) -> impl Iterator<Item = &Item> {
        items.iter().filter(|item| item.status.kind == FileKind::Regular)
    }
    let mut names: HashMap<Inode, u32> = HashMap::new();
    files(target).for_each(|item| *names.entry(Inode::of(&item.status)).or_default() += 1);
    // Skip files with hard links outside the tree: writing to them would change data outside the volume.
    let usable = || files(target).filter(|item| names[&Inode::of(&item.status)] >= item.status.links);
    let by_path: HashMap<_, _> = usable().map(|item| (&item.path, Inode::of(&item.status))).collect();
    let by_version: HashMap<_, _> =
        usable().map(|Item { status, .. }| ((status.size, status.modified), Inode::of(status))).collect();
    let (mut pairs, mut taken) = (HashMap::new(), HashSet::new());
    let at_same_path = files(source).map(|item| (item, by_path.get(&item.path)));
    let alike = files(source).map(|item| (item, by_version.get(&(item.status.size, item.status.modified))));
    for (item, theirs) in at_same_path.chain(alike) {
        if let Some(theirs) = theirs.filter(|theirs| !pairs.contains_key(*theirs))
            && taken.insert(Inode::of(&item.status))
        {
            pairs.insert(*theirs, Inode::of(&item.status));
        }
    }
    pairs
}
