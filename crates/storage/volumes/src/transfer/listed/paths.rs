//! A growing set of paths with a value each, which stores every name once.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::ops::{Index, IndexMut};

/// A path of [`Paths`]. It is greater than those of the directories above.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct PathId(u32);

impl PathId {
    pub const ROOT: PathId = PathId(0);
    pub const LAST: PathId = PathId(u32::MAX);
}

/// It has the empty path, and the directories above each other one.
#[derive(Debug)]
pub(super) struct Paths<T> {
    nodes: Vec<Node<T>>,
    /// The last names of all paths, in their order.
    names: Vec<u8>,
    /// Each path after its directory and the hash of its name.
    by_name: BTreeSet<(PathId, u32, PathId)>,
    hasher: RandomState,
}

#[derive(Debug)]
struct Node<T> {
    parent: PathId,
    name_end: usize,
    value: T,
}

impl<T: Default> Paths<T> {
    pub fn new() -> Paths<T> {
        let root = Node { parent: PathId::ROOT, name_end: 0, value: T::default() };
        Paths { nodes: vec![root], names: Vec::new(), by_name: BTreeSet::new(), hasher: RandomState::new() }
    }

    pub fn find(&self, path: &[u8]) -> Option<PathId> {
        components(path).try_fold(PathId::ROOT, |directory, name| self.child(directory, name))
    }

    /// Finds or adds a path, and calls `on_new` with each name that it adds.
    pub fn insert(&mut self, path: &[u8], mut on_new: impl FnMut(&[u8])) -> PathId {
        components(path).fold(PathId::ROOT, |parent, name| {
            self.child(parent, name).unwrap_or_else(|| {
                on_new(name);
                let id = PathId(self.nodes.len().try_into().expect("memory ends before the numbers do"));
                self.names.extend(name);
                self.nodes.push(Node { parent, name_end: self.names.len(), value: T::default() });
                self.by_name.insert((parent, self.hash(name), id));
                id
            })
        })
    }

    pub fn path(&self, id: PathId) -> Vec<u8> {
        let mut names = Vec::from_iter(self.ancestors(id).map(|id| self.name(id)));
        names.reverse();
        names.join(&b'/')
    }

    pub fn name(&self, id: PathId) -> &[u8] {
        let index = id.0 as usize;
        &self.names[self.nodes[index.saturating_sub(1)].name_end..self.nodes[index].name_end]
    }

    /// The root is its own parent.
    pub fn parent(&self, id: PathId) -> PathId {
        self.nodes[id.0 as usize].parent
    }

    /// This path and the directories above it, without the root.
    pub fn ancestors(&self, id: PathId) -> impl Iterator<Item = PathId> {
        std::iter::successors(Some(id), |id| Some(self.parent(*id))).take_while(|id| *id != PathId::ROOT)
    }

    pub fn children(&self, directory: PathId) -> impl Iterator<Item = PathId> {
        self.by_name.range((directory, 0, PathId::ROOT)..=(directory, u32::MAX, PathId::LAST)).map(|(.., id)| *id)
    }

    pub fn iter(&self) -> impl Iterator<Item = (PathId, &T)> {
        (0..).zip(&self.nodes).map(|(index, node)| (PathId(index), &node.value))
    }

    fn child(&self, directory: PathId, name: &[u8]) -> Option<PathId> {
        let hash = self.hash(name);
        let alike = self.by_name.range((directory, hash, PathId::ROOT)..=(directory, hash, PathId::LAST));
        alike.map(|(.., id)| *id).find(|id| self.name(*id) == name)
    }

    fn hash(&self, name: &[u8]) -> u32 {
        (self.hasher.hash_one(name) >> 32).try_into().expect("32 bits are left")
    }
}

impl<T> Index<PathId> for Paths<T> {
    type Output = T;

    fn index(&self, id: PathId) -> &T {
        &self.nodes[id.0 as usize].value
    }
}

impl<T> IndexMut<PathId> for Paths<T> {
    fn index_mut(&mut self, id: PathId) -> &mut T {
        &mut self.nodes[id.0 as usize].value
    }
}

fn components(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_stored_once_and_follows_its_directory() {
        let (mut paths, mut added) = (Paths::<()>::new(), Vec::new());
        let [deep, other, directory, again] = ["a/b/c", "a/c", "a", "a/b/c"]
            .map(|path| paths.insert(path.as_bytes(), |name| added.extend_from_slice(name)));
        assert_eq!(added, b"abcc");
        assert!(again == deep && directory < deep && directory < other);
        assert_eq!([deep, other, PathId::ROOT].map(|id| paths.path(id)), [&b"a/b/c"[..], b"a/c", b""]);
        assert_eq!(BTreeSet::from_iter(paths.children(directory)), [paths.parent(deep), other].into());
        assert_eq!([&b"a/c"[..], b"c", b""].map(|path| paths.find(path)), [Some(other), None, Some(PathId::ROOT)]);
    }
}
