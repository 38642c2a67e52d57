//! Sorts the entries of a scan into those that a round must handle and those that it can forget at once. No I/O.

use std::collections::{HashMap, HashSet};

use super::model::{Comparison, Difference, Inode, Model};
use super::scope::Paths;
use crate::files::listing::Listing;
use crate::files::scan::Item;
use crate::files::status::{Class, Status};
use crate::files::tree::is_within;

/// How much of a regular file may differ from the target's copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    Nothing,
    /// The ranges that the tracker has reported.
    Pending,
    Whole,
}

/// The entries that are new or may have changed, and all directories.
#[derive(Default)]
pub(super) struct Work {
    items: Listing,
    /// For each item, whether the target has it, and what to read then.
    tasks: Vec<(bool, Reading)>,
    /// The target's paths of the files that the round is going to rename.
    formers: HashMap<Inode, Vec<u8>>,
    comparison: Comparison,
    /// The number of scanned entries.
    pub scanned: usize,
}

/// A regular file that the target has, and whose content may have changed.
pub(super) struct Changed<'a> {
    pub item: Item,
    pub reading: Reading,
    former: Option<&'a [u8]>,
}

impl Changed<'_> {
    /// Its path on the target when the round begins.
    pub fn theirs(&self) -> &[u8] {
        self.former.unwrap_or(&self.item.path)
    }
}

impl Work {
    /// Adds the next entry of a scan. See [`Model::keep`] for `is_current`.
    pub fn add(&mut self, model: &mut Model, item: Item, is_current: bool, reading: Reading) {
        let is_kept = model.keep(&mut self.comparison, &item, is_current);
        self.scanned += 1;
        if !is_kept || reading != Reading::Nothing || item.status.class() == Class::Directory {
            self.tasks.push((is_kept, reading));
            self.items.push(item);
        }
    }

    /// Ends the scan. See [`Model::drop_others`] for `scope`.
    pub fn finish(&mut self, model: &mut Model, scope: Option<&Paths>) -> Difference {
        let difference = model.drop_others(std::mem::take(&mut self.comparison), scope);
        self.formers = difference.stashed.iter().cloned().collect();
        difference
    }

    /// The entries that the target lacks.
    pub fn missing(&self) -> impl Iterator<Item = Item> {
        self.items.iter().zip(&self.tasks).filter(|(_, (is_kept, _))| !is_kept).map(|(item, _)| item)
    }

    /// Each changed file once.
    pub fn changed(&self) -> impl Iterator<Item = Changed<'_>> {
        let mut linked = HashSet::new();
        self.items.iter().zip(&self.tasks).filter_map(move |(item, &(is_kept, reading))| {
            let former = self.formers.get(&Inode::of(&item.status)).map(Vec::as_slice);
            let is_changed = reading != Reading::Nothing && (is_kept || former.is_some());
            let is_due = is_changed && (item.status.links < 2 || linked.insert(item.status.id()));
            is_due.then_some(Changed { item, reading, former })
        })
    }

    /// The directories, inner ones first.
    pub fn directories(&self) -> impl Iterator<Item = Item> {
        self.items.iter().rev().filter(|item| item.status.class() == Class::Directory)
    }
}

/// Finds the entries that repeat an inode number in a way that an image can't reproduce; the next round handles them.
/// This happens if, during the scan, a directory is renamed or an inode number is reused for another file type.
#[derive(Default)]
pub(super) struct Repeats {
    classes: HashMap<u64, Class>,
    dropped: Option<Vec<u8>>,
}

impl Repeats {
    /// Whether the next entry of a scan is one, or lies beneath one.
    pub fn includes(&mut self, path: &[u8], status: &Status) -> bool {
        if self.dropped.as_ref().is_some_and(|directory| is_within(path, directory)) {
            return true;
        }
        let Some(first) = self.classes.get(&status.inode) else {
            self.classes.insert(status.inode, status.class());
            return false;
        };
        let is_repeated = *first != status.class() || *first == Class::Directory;
        if is_repeated {
            self.dropped = Some(path.to_vec());
        }
        is_repeated
    }
}
