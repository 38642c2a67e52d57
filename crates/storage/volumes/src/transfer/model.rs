//! The source's model of the names in the target's tree, and the changes that make them equal to the source's. No I/O.
//!
//! Files are identified by inode, so a renamed or linked file is not sent again.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::mem::{replace, take};

use crate::files::listing::Listing;
use crate::files::scan::Item;
use crate::files::status::{Class, FileId, Status, Time};
use crate::files::tree::{last_name, parent};

/// An inode of the source. Its number may be reused for another file of the same class; that looks like a change of
/// content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) struct Inode {
    pub id: FileId,
    pub class: Class,
}

impl Inode {
    pub fn of(status: &Status) -> Inode {
        Inode { id: status.id(), class: status.class() }
    }
}

/// Identifies an entry of a [`Model`] for as long as it exists, whatever its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct NameId(u32);

const ROOT: NameId = NameId(0);
const LAST: NameId = NameId(u32::MAX);
/// Stands for the inode of an entry that is no copy of any.
const UNPAIRED: FileId = FileId { device: u64::MAX, inode: u64::MAX };

/// An entry at the target.
#[derive(Debug)]
struct Name {
    parent: NameId,
    name: Box<[u8]>,
    class: Class,
    /// The source's inode that it is a copy of.
    file: FileId,
    /// Whether the [`Comparison`] that is under way has found it on the source.
    is_kept: bool,
}

/// The entries of the target's tree. No entry stores its path, so a directory is renamed in one step.
///
/// To save memory, the two indexes have only 32 bits of their keys, and each match is checked against its entry.
#[derive(Debug)]
pub(super) struct Model {
    names: Vec<Name>,
    /// The positions in `names` whose entries were removed.
    unused: Vec<NameId>,
    /// Each entry after its directory and the hash of its name.
    by_name: BTreeSet<(NameId, u32, NameId)>,
    by_inode: BTreeSet<(u32, NameId)>,
    hasher: RandomState,
    /// The birth times of the source's directories, once a scan has seen them.
    born: HashMap<NameId, Time>,
    /// Whether the target's inode numbers must equal the source's. Otherwise directories are matched by path alone.
    keeps_inodes: bool,
}

/// The state of a comparison with a scan of the source.
#[derive(Debug, Default)]
pub(super) struct Comparison {
    kept: Vec<NameId>,
    /// The regular files that the target has, and that have a new name.
    renamed: HashSet<Inode>,
    replaced: Vec<Vec<u8>>,
}

/// The changes that turn the target's directory entries into the source's, besides adding the entries that aren't kept.
#[derive(Debug, Default)]
pub(super) struct Difference {
    /// Renamed files that keep none of their current paths, each with one of those paths.
    pub stashed: Vec<(Inode, Vec<u8>)>,
    /// Entries to remove, each before its directory.
    pub removed: Vec<Vec<u8>>,
    /// The inodes of the removed entries.
    pub unlinked: Vec<Inode>,
    /// Directories that are kept, but now correspond to a different source inode.
    pub replaced: Vec<Vec<u8>>,
}

impl Model {
    /// Pairs the entries that the target has with the source's, by inode number in a managed volume, and otherwise by
    /// path, or by size and mtime. A wrong pairing costs only bandwidth, since the content is compared.
    pub fn new(source: &Listing, target: &Listing, keeps_inodes: bool) -> Model {
        let top = source.iter().next().filter(|root| root.path.is_empty()).map(|root| root.status);
        let pairs = if keeps_inodes { HashMap::new() } else { pair(source, target) };
        let mut names = Vec::with_capacity(source.len().max(target.len()) + 1);
        names.push(Name {
            parent: ROOT,
            name: Box::default(),
            class: Class::Directory,
            file: UNPAIRED,
            is_kept: false,
        });
        let (unused, by_name, by_inode, hasher, born) = Default::default();
        let mut model = Model { names, unused, by_name, by_inode, hasher, born, keeps_inodes };
        for Item { path, status } in target.iter().filter(|item| !item.path.is_empty()) {
            let file = match top.filter(|_| keeps_inodes) {
                Some(top) => Some(FileId { device: top.device, inode: status.inode }),
                None => pairs.get(&status.id()).copied(),
            };
            if let Some((id, file)) = model.insert(&path, status.class()).zip(file) {
                model.assign(id, file, None);
            }
        }
        // The target creates the root when it accepts the tree.
        if let Some(top) = top {
            model.assign(ROOT, top.id(), top.born);
        }
        model
    }

    /// The entry at a path.
    pub fn find(&self, path: &[u8]) -> Option<NameId> {
        path.split(|byte| *byte == b'/').filter(|name| !name.is_empty()).try_fold(ROOT, |id, name| self.child(id, name))
    }

    pub fn child(&self, directory: NameId, name: &[u8]) -> Option<NameId> {
        let hash = self.hash(name);
        let alike = self.by_name.range((directory, hash, ROOT)..=(directory, hash, LAST));
        alike.map(|(.., id)| *id).find(|id| *self.entry(*id).name == *name)
    }

    pub fn path(&self, id: NameId) -> Vec<u8> {
        let mut parts = Vec::from_iter(self.ancestors(id).map(|id| &*self.entry(id).name));
        parts.reverse();
        parts.join(&b'/')
    }

    /// The entries at which the target has a copy of an inode of the source.
    pub fn names_of(&self, file: FileId) -> impl Iterator<Item = NameId> {
        let alike = self.by_inode.range((short(file), ROOT)..=(short(file), LAST));
        alike.map(|(_, id)| *id).filter(move |id| self.entry(*id).file == file)
    }

    /// The paths of these entries.
    pub fn paths_of(&self, file: FileId) -> impl Iterator<Item = Vec<u8>> {
        self.names_of(file).map(|id| self.path(id))
    }

    /// One of these entries that has the inode's class.
    pub fn name_of(&self, inode: Inode) -> Option<NameId> {
        self.names_of(inode.id).find(|id| self.entry(*id).class == inode.class)
    }

    /// The source's inode and its birth time, if the entry is a directory.
    pub fn directory(&self, id: NameId) -> Option<(FileId, Option<Time>)> {
        let Name { file, class, .. } = *self.entry(id);
        (class == Class::Directory && file != UNPAIRED).then(|| (file, self.born.get(&id).copied()))
    }

    /// Whether an entry is `directory`, which is not the root, or lies beneath it.
    pub fn is_within(&self, id: NameId, directory: NameId) -> bool {
        self.ancestors(id).any(|above| above == directory)
    }

    /// The entries beneath one, each directory before its content.
    pub fn beneath(&self, id: NameId) -> impl Iterator<Item = NameId> {
        let children = |id| self.by_name.range((id, 0, ROOT)..=(id, u32::MAX, LAST));
        let mut levels = vec![children(id)];
        std::iter::from_fn(move || {
            loop {
                if let Some(&(.., id)) = levels.last_mut()?.next() {
                    levels.extend((self.entry(id).class == Class::Directory).then(|| children(id)));
                    return Some(id);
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
        if let Some(id) = self.insert(path, status.class()) {
            self.assign(id, status.id(), status.born);
        }
    }

    /// Gives an entry a name that is free in a directory outside it. Returns its former directory and name.
    pub fn rename(&mut self, id: NameId, directory: NameId, name: &[u8]) -> (NameId, Vec<u8>) {
        let entry = self.entry_mut(id);
        let (above, former) = (replace(&mut entry.parent, directory), replace(&mut entry.name, name.into()));
        self.by_name.remove(&(above, self.hash(&former), id));
        self.by_name.insert((directory, self.hash(name), id));
        (above, former.into())
    }

    /// Compares the next entry of a scan with the target's, and returns whether that stays. A symbolic link or special
    /// file can't be changed in place, so it stays only if its copy `is_current`.
    pub fn keep(&mut self, comparison: &mut Comparison, Item { path, status }: &Item, is_current: bool) -> bool {
        let inode = Inode::of(status);
        let is_good = |id: &NameId| {
            let Name { parent, class, file, .. } = *self.entry(*id);
            let is_alike = match class {
                Class::Directory => file == inode.id || !self.keeps_inodes,
                Class::Regular => file == inode.id,
                Class::Other => file == inode.id && is_current,
            };
            class == inode.class && is_alike && (parent == ROOT || self.entry(parent).is_kept)
        };
        let Some(id) = self.find(path).filter(is_good) else {
            comparison.renamed.extend(self.name_of(inode).filter(|_| inode.class == Class::Regular).map(|_| inode));
            return false;
        };
        self.entry_mut(id).is_kept = true;
        comparison.kept.push(id);
        if self.assign(id, inode.id, status.born) != inode.id {
            comparison.replaced.push(path.clone());
        }
        true
    }

    /// Ends a comparison, and drops the entries that it hasn't kept. A partial scan has a `scope`, the paths that it has
    /// looked at.
    pub fn drop_others(&mut self, comparison: Comparison, scope: Option<&BTreeSet<Vec<u8>>>) -> Difference {
        let Comparison { kept, mut renamed, replaced } = comparison;
        let is_gone = |id: &NameId| *id != ROOT && !self.entry(*id).is_kept;
        renamed.retain(|inode| self.names_of(inode.id).all(|id| is_gone(&id) || self.entry(id).class != inode.class));
        let gone: BTreeSet<Vec<u8>> = match scope {
            None => self.beneath(ROOT).filter(is_gone).map(|id| self.path(id)).collect(),
            Some(scope) => {
                let tops = scope.iter().filter(|path| self.find(path).as_ref().is_some_and(is_gone));
                tops.flat_map(|path| self.within(path)).collect()
            }
        };
        kept.into_iter().for_each(|id| self.entry_mut(id).is_kept = false);
        let (removed, mut stashed, mut unlinked) = (Vec::from_iter(gone.into_iter().rev()), Vec::new(), Vec::new());
        for path in &removed {
            let Some(inode) = self.remove(path) else { continue };
            stashed.extend(renamed.remove(&inode).then(|| (inode, path.clone())));
            unlinked.push(inode);
        }
        Difference { stashed, removed, unlinked, replaced }
    }

    fn entry(&self, id: NameId) -> &Name {
        &self.names[id.0 as usize]
    }

    fn entry_mut(&mut self, id: NameId) -> &mut Name {
        &mut self.names[id.0 as usize]
    }

    fn hash(&self, name: &[u8]) -> u32 {
        self.hasher.hash_one(name) as u32
    }

    /// An entry and the directories above it, without the root.
    fn ancestors(&self, id: NameId) -> impl Iterator<Item = NameId> {
        std::iter::successors(Some(id), |id| Some(self.entry(*id).parent)).take_while(|id| *id != ROOT)
    }

    fn insert(&mut self, path: &[u8], class: Class) -> Option<NameId> {
        let (above, name) = (self.find(parent(path))?, last_name(path));
        let entry = Name { parent: above, name: name.into(), class, file: UNPAIRED, is_kept: false };
        let id = self.unused.pop().or_else(|| self.names.len().try_into().ok().map(NameId))?;
        match self.names.get_mut(id.0 as usize) {
            Some(unused) => *unused = entry,
            None => self.names.push(entry),
        }
        self.by_name.insert((above, self.hash(name), id));
        Some(id)
    }

    /// Removes an entry that has none beneath it, and returns its inode.
    fn remove(&mut self, path: &[u8]) -> Option<Inode> {
        let id = self.find(path)?;
        let entry = self.entry_mut(id);
        let (above, name, class) = (entry.parent, take(&mut entry.name), entry.class);
        self.by_name.remove(&(above, self.hash(&name), id));
        self.unused.push(id);
        Some(Inode { id: self.assign(id, UNPAIRED, None), class }).filter(|inode| inode.id != UNPAIRED)
    }

    /// Returns the entry's former inode.
    fn assign(&mut self, id: NameId, file: FileId, born: Option<Time>) -> FileId {
        if self.entry(id).class == Class::Directory {
            self.born.remove(&id);
            self.born.extend(born.map(|born| (id, born)));
        }
        let former = replace(&mut self.entry_mut(id).file, file);
        if former != file {
            self.by_inode.remove(&(short(former), id));
            self.by_inode.extend((file != UNPAIRED).then_some((short(file), id)));
        }
        former
    }
}

/// The key of an inode in the index. Some file systems vary only the high bits.
fn short(file: FileId) -> u32 {
    (file.inode ^ file.inode >> 32) as u32
}

/// Maps regular files on the target, one to one, to the source files that they will be updated to match.
fn pair(source: &Listing, target: &Listing) -> HashMap<FileId, FileId> {
    fn files(items: &Listing) -> impl Iterator<Item = Status> {
        items.iter().map(|item| item.status).filter(|status| status.class() == Class::Regular)
    }
    let mut names: HashMap<FileId, u32> = HashMap::new();
    files(target).filter(|it| it.links > 1).for_each(|it| *names.entry(it.id()).or_default() += 1);
    // Skip files with hard links outside the tree: writing to them would change data outside the volume.
    let is_usable = |it: &Status| it.class() == Class::Regular && *names.get(&it.id()).unwrap_or(&1) >= it.links;
    let (mut pairs, mut taken) = (HashMap::with_capacity(target.len()), HashSet::with_capacity(target.len()));
    let mut add = |pairs: &mut HashMap<_, _>, theirs: FileId, ours: &Status| {
        if ours.class() == Class::Regular && !pairs.contains_key(&theirs) && taken.insert(ours.id()) {
            pairs.insert(theirs, ours.id());
        }
    };
    for (theirs, ours) in target.beside(source).filter(|(theirs, _)| is_usable(&theirs.status)) {
        ours.inspect(|ours| add(&mut pairs, theirs.status.id(), ours));
    }
    let unpaired = files(target).filter(|it| is_usable(it) && !pairs.contains_key(&it.id()));
    let by_version = HashMap::<_, _>::from_iter(unpaired.map(|it| ((it.size, it.modified), it.id())));
    for ours in files(source).take_while(|_| !by_version.is_empty()) {
        by_version.get(&(ours.size, ours.modified)).inspect(|theirs| add(&mut pairs, **theirs, &ours));
    }
    pairs
}
