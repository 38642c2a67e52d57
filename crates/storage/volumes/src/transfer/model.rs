//! The source's model of the names in the target's tree, and the changes that make them equal to the source's. No I/O.
//!
//! Files are identified by inode, so a renamed or linked file is not sent again.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::mem::replace;

use crate::files::scan::Item;
use crate::files::status::{FileId, FileKind, Status, Time};
use crate::files::tree::{last_name, parent};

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

/// Identifies an entry of a [`Model`] for as long as it exists, whatever its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct NameId(usize);

const ROOT: NameId = NameId(0);

/// An entry at the target.
#[derive(Debug)]
struct Name {
    parent: NameId,
    name: Box<[u8]>,
    kind: FileKind,
    /// The source's inode that it is a copy of, and the birth time of that once a scan has seen it.
    inode: Option<Inode>,
    born: Option<Time>,
    children: BTreeMap<Box<[u8]>, NameId>,
}

/// The entries of the target's tree. No entry stores its path, so a directory is renamed in one step.
#[derive(Debug)]
pub(super) struct Model {
    names: Vec<Name>,
    /// The positions in `names` whose entries were removed.
    unused: Vec<NameId>,
    by_inode: BTreeSet<(FileId, NameId)>,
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
        let (name, kind, children) = (Box::default(), FileKind::Directory, BTreeMap::new());
        let names = vec![Name { parent: ROOT, name, kind, inode: None, born: None, children }];
        let mut model = Model { names, unused: Vec::new(), by_inode: BTreeSet::new(), keeps_inodes };
        for Item { path, status } in target.iter().filter(|item| !item.path.is_empty()) {
            if let Some((id, inode)) = model.insert(path, status.kind).zip(pairs.get(&Inode::of(status))) {
                model.assign(id, Some(*inode), None);
            }
        }
        // The target creates the root when it accepts the tree.
        if let Some(Item { status, .. }) = source.first().filter(|root| root.path.is_empty()) {
            model.assign(ROOT, Some(Inode::of(status)), status.born);
        }
        model
    }

    /// The entry at a path.
    pub fn find(&self, path: &[u8]) -> Option<NameId> {
        path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).try_fold(ROOT, |id, name| self.child(id, name))
    }

    pub fn child(&self, directory: NameId, name: &[u8]) -> Option<NameId> {
        self.names[directory.0].children.get(name).copied()
    }

    pub fn path(&self, id: NameId) -> Vec<u8> {
        let mut parts = Vec::from_iter(self.ancestors(id).map(|id| &*self.names[id.0].name));
        parts.reverse();
        parts.join(&b'/')
    }

    /// The entries at which the target has a copy of an inode of the source.
    pub fn names_of(&self, file: FileId) -> impl Iterator<Item = NameId> {
        self.by_inode.range((file, ROOT)..).take_while(move |(id, _)| *id == file).map(|(_, name)| *name)
    }

    /// The paths of these entries.
    pub fn paths_of(&self, file: FileId) -> impl Iterator<Item = Vec<u8>> {
        self.names_of(file).map(|id| self.path(id))
    }

    /// Whether the target has a copy of this inode, of this kind.
    pub fn has(&self, file: FileId, kind: FileKind) -> bool {
        self.names_of(file).any(|id| self.names[id.0].kind == kind)
    }

    /// The source's inode and its birth time, if the entry is a directory.
    pub fn directory(&self, id: NameId) -> Option<(FileId, Option<Time>)> {
        let Name { inode, born, .. } = &self.names[id.0];
        inode.filter(|inode| inode.kind == FileKind::Directory).map(|inode| (inode.id, *born))
    }

    /// Whether an entry is `directory`, which is not the root, or lies beneath it.
    pub fn is_within(&self, id: NameId, directory: NameId) -> bool {
        self.ancestors(id).any(|above| above == directory)
    }

    /// The entries beneath one, each directory before its content.
    pub fn beneath(&self, id: NameId) -> impl Iterator<Item = NameId> {
        let mut levels = vec![self.names[id.0].children.values()];
        std::iter::from_fn(move || {
            loop {
                if let Some(id) = levels.last_mut()?.next() {
                    levels.push(self.names[id.0].children.values());
                    return Some(*id);
                }
                levels.pop();
            }
        })
    }

    /// The paths of an entry other than the root, if the target has it, and of the entries beneath it.
    pub fn within(&self, path: &[u8]) -> impl Iterator<Item = Vec<u8>> {
        self.find(path).into_iter().flat_map(|id| [id].into_iter().chain(self.beneath(id))).map(|id| self.path(id))
    }

    /// Records a new entry.
    pub fn add(&mut self, Item { path, status }: &Item) {
        if let Some(id) = self.insert(path, status.kind) {
            self.assign(id, Some(Inode::of(status)), status.born);
        }
    }

    /// Gives an entry a name that is free in a directory outside it. Returns its former directory and name.
    pub fn rename(&mut self, id: NameId, directory: NameId, name: &[u8]) -> (NameId, Vec<u8>) {
        let entry = &mut self.names[id.0];
        let (above, former) = (replace(&mut entry.parent, directory), replace(&mut entry.name, name.into()));
        self.names[above.0].children.remove(&former);
        self.names[directory.0].children.insert(name.into(), id);
        (above, former.into())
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
            let Some(id) = self.find(path).filter(|id| self.names[id.0].kind == status.kind) else { continue };
            let is_same = self.names[id.0].inode == Some(Inode::of(status));
            let is_good = match status.kind {
                FileKind::Directory => is_same || !self.keeps_inodes,
                FileKind::Regular => is_same,
                _ => is_same && is_current(status),
            };
            if is_good && (parent(path).is_empty() || kept.contains(parent(path))) {
                kept.insert(path);
                self.assign(id, Some(Inode::of(status)), status.born);
                replaced.extend((!is_same).then(|| path.clone()));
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
        let is_gone = |path: &Vec<u8>| !path.is_empty() && !kept.contains(&path[..]);
        let gone: BTreeSet<Vec<u8>> = match scope {
            None => self.beneath(ROOT).map(|id| self.path(id)).filter(is_gone).collect(),
            Some(scope) => scope.iter().filter(|path| is_gone(path)).flat_map(|path| self.within(path)).collect(),
        };
        let (removed, mut stashed, mut unlinked) = (Vec::from_iter(gone.into_iter().rev()), Vec::new(), Vec::new());
        for path in &removed {
            let Some(inode) = self.remove(path) else { continue };
            stashed.extend(renamed.remove(&inode).then(|| (inode, path.clone())));
            unlinked.push(inode);
        }
        Difference { stashed, removed, unlinked, is_kept, replaced }
    }

    /// An entry and the directories above it, without the root.
    fn ancestors(&self, id: NameId) -> impl Iterator<Item = NameId> {
        std::iter::successors(Some(id), |id| Some(self.names[id.0].parent)).take_while(|id| *id != ROOT)
    }

    fn insert(&mut self, path: &[u8], kind: FileKind) -> Option<NameId> {
        let (above, name): (_, Box<[u8]>) = (self.find(parent(path))?, last_name(path).into());
        let entry =
            Name { parent: above, name: name.clone(), kind, inode: None, born: None, children: BTreeMap::new() };
        let id = self.unused.pop().unwrap_or(NameId(self.names.len()));
        match self.names.get_mut(id.0) {
            Some(unused) => *unused = entry,
            None => self.names.push(entry),
        }
        self.names[above.0].children.insert(name, id);
        Some(id)
    }

    /// Removes an entry that has none beneath it, and returns its inode.
    fn remove(&mut self, path: &[u8]) -> Option<Inode> {
        let id = self.find(path)?;
        let (above, name) = (self.names[id.0].parent, std::mem::take(&mut self.names[id.0].name));
        self.names[above.0].children.remove(&name);
        self.unused.push(id);
        self.assign(id, None, None)
    }

    /// Returns the entry's former inode.
    fn assign(&mut self, id: NameId, inode: Option<Inode>, born: Option<Time>) -> Option<Inode> {
        self.names[id.0].born = born;
        let former = replace(&mut self.names[id.0].inode, inode);
        if former != inode {
            if let Some(former) = former {
                self.by_inode.remove(&(former.id, id));
            }
            self.by_inode.extend(inode.map(|inode| (inode.id, id)));
        }
        former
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
