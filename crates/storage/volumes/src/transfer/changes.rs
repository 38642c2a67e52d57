//! Copies only the entries in which a directory differs from a copy that is in use, and so can't be changed in place.

use std::collections::{BTreeSet, HashSet};
use std::path::Path;

use super::Transfer;
use crate::copies::storage::Location;
use crate::error::Result;
use crate::files::listing::Listing;
use crate::files::scan::Selection;
use crate::files::status::{Class, Status};
use crate::files::tree::parent;

impl Transfer {
    /// Plans to copy those entries of `directory` to the new scratch directory `changes` that the one named `base` lacks,
    /// that aren't [alike](Status::is_alike) there, or for which `is_recent` holds. The directories above them are copied too.
    ///
    /// Returns the outermost paths that only `base` has, or `None` if there is no difference.
    pub fn plan_changes(
        &mut self,
        owner: &str,
        (directory, selection): (&Path, Selection),
        (base, changes): (&str, &str),
        is_recent: impl Fn(&Status) -> bool,
    ) -> Result<Option<Vec<Vec<u8>>>> {
        let (root, base) = (self.open(&Location::directory(directory))?, Location::Scratch(base.to_owned()));
        // The target locks each owner, and marks the new directory with it. Neither may pass for the copy itself.
        let (.., ours, theirs) = self.examine(&format!("{owner}-base"), &root, &base, selection.clone())?;
        let removed = removed(&ours, &theirs.items);
        let changed = ours.beside(&theirs.items).filter_map(|(item, theirs)| {
            (is_recent(&item.status) || !theirs.is_some_and(|it| it.is_alike(&item.status))).then_some(item.path)
        });
        let mut needed = HashSet::new();
        for path in changed.chain(removed.iter().map(|path| parent(path).to_vec())) {
            let mut path = &path[..];
            while needed.insert(path.to_vec()) {
                path = parent(path);
            }
        }
        if needed.is_empty() {
            return Ok(None);
        }
        let others = ours.iter().map(|it| it.path).filter(|it| !needed.contains(it) && needed.contains(parent(it)));
        let selection = match selection {
            Selection::AllExcept(_) => Selection::AllExcept(BTreeSet::from_iter(others.map(Into::into))),
            files => files,
        };
        self.plan_copy(&format!("{owner}-changes"), directory, selection, changes).map(|()| Some(removed))
    }
}

/// The paths that only `theirs` has, in directories that both have.
fn removed(ours: &Listing, theirs: &Listing) -> Vec<Vec<u8>> {
    let (mut common, mut removed) = (HashSet::new(), Vec::new());
    for (item, ours) in theirs.beside(ours) {
        match ours.map(|it| it.class()) {
            Some(Class::Directory) => drop(common.insert(item.path)),
            None if common.contains(parent(&item.path)) => removed.push(item.path),
            _ => {}
        }
    }
    removed
}
