//! Relates the paths after some of a journal's changes to those in the unchanged tree. No I/O.

use std::collections::HashMap;

use super::protocol::TreeId;
use crate::files::tree::moved;

/// A value for each name that the changes have added, and the renames so far.
pub(super) struct Names<V> {
    pub added: HashMap<(TreeId, Vec<u8>), V>,
    renames: Vec<(TreeId, Vec<u8>, Vec<u8>)>,
}

impl<V> Default for Names<V> {
    fn default() -> Self {
        Names { added: HashMap::new(), renames: Vec::new() }
    }
}

impl<V> Names<V> {
    pub fn rename(&mut self, id: TreeId, from: &[u8], to: &[u8]) {
        let inside = self.added.extract_if(|(tree, path), _| *tree == id && crate::files::tree::is_within(path, from));
        let renamed =
            Vec::from_iter(inside.filter_map(|((_, path), value)| Some(((id, moved(&path, from, to)?), value))));
        self.added.extend(renamed);
        self.renames.push((id, from.to_vec(), to.to_vec()));
    }

    /// The path in the unchanged tree of a name that no change has added.
    pub fn original(&self, id: TreeId, path: &[u8]) -> Vec<u8> {
        let renames = self.renames.iter().rev().filter(|(tree, ..)| *tree == id);
        renames.fold(path.to_vec(), |path, (_, from, to)| moved(&path, to, from).unwrap_or(path))
    }
}
