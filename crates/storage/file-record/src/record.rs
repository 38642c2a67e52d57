//! What each file operation changes in a job's record. No I/O.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use sys::fs::named_events::Happened;

use crate::page::{Access, Cursor, Gap, Page, Version};

/// The most paths and versions in a page.
const PAGE_ITEMS: usize = 4096;
/// The most in a record. Each takes about 200 bytes.
const ITEMS_MAX: usize = 4 << 20;
/// Beyond this many paths, a file's directory is recorded as read in its place.
const READ_FILES_MAX: usize = 200_000;
/// Beyond this many, the record forgets a temporary file even if that may have replaced an older one.
const DOUBTFUL_PATHS_MAX: usize = 10_000;
/// How long a file stays [`Access::CONTENDED`].
const CONTENTION_WINDOW: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub(crate) struct Record {
    entries: HashMap<Arc<[u8]>, Entry>,
    versions: HashSet<Version>,
    relinked: HashMap<(u64, u64), Cursor>,
    /// All of those, in the order of their latest changes.
    log: BTreeMap<Cursor, Item>,
    end: Cursor,
    /// No reader has seen the log beyond this.
    seen: Cursor,
    pub gap: Option<Gap>,
    contended: HashMap<Arc<[u8]>, Instant>,
    /// Counts the changes that are worth saving.
    pub revision: u64,
}

enum Item {
    Path(Arc<[u8]>),
    Version(Version),
    Inode((u64, u64)),
}

#[derive(Default)]
struct Entry {
    access: Access,
    at: Cursor,
    /// Whether another node may have a copy.
    is_shared: bool,
    /// Whether the job's first file at this path may have replaced an older one.
    is_doubtful: bool,
}

impl Record {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn end(&self) -> Cursor {
        self.end
    }

    /// Returns whether the path is new.
    pub fn note_read(&mut self, path: &[u8], is_directory: bool) -> bool {
        let path = if self.entries.len() > READ_FILES_MAX && !is_directory { parent(path) } else { path };
        let is_new = !self.entries.get(path).is_some_and(|entry| entry.access.contains(Access::READ));
        if is_new {
            self.add(path, Access::READ);
        }
        is_new
    }

    pub fn note_change(&mut self, path: &[u8], happened: Happened) {
        let arrives = happened.intersects(Happened::CREATE | Happened::MOVED_TO);
        let leaves = happened.intersects(Happened::DELETE | Happened::MOVED_FROM);
        let is_directory = happened.contains(Happened::DIRECTORY);
        let is_in_new_directory = (leaves || happened.contains(Happened::MOVED_TO)) && self.is_in_new_directory(path);
        self.update(path, |entry| {
            if !entry.access.contains(Access::WRITTEN) && (arrives || is_in_new_directory) {
                entry.access |= Access::CREATED;
                entry.is_doubtful = !is_in_new_directory && (leaves || !happened.contains(Happened::CREATE));
            }
            entry.access |= Access::WRITTEN;
            if leaves && !entry.access.contains(Access::CREATED) {
                entry.access |= Access::REMOVED;
            }
            // The events in a deleted directory have no path any more.
            if is_directory && (leaves || happened.contains(Happened::MOVED_TO)) {
                entry.access |= Access::TREE;
            }
            if leaves || happened.intersects(Happened::CREATE | Happened::CLOSE_WRITE) {
                entry.access.set(Access::OPEN, !is_directory && !leaves && !happened.contains(Happened::CLOSE_WRITE));
            }
        });
    }

    /// Notes that another program has written a file after the job.
    pub fn note_contention(&mut self, path: &[u8], now: Instant) {
        if self.entries.contains_key(path) {
            self.add(path, Access::empty());
            self.contended.insert(path.into(), now);
        }
    }

    pub fn note_relink(&mut self, inode: (u64, u64)) {
        if self.has_room() {
            self.end.0 += 1;
            self.relinked.insert(inode, self.end).and_then(|former| self.log.remove(&former));
            self.log.insert(self.end, Item::Inode(inode));
            self.revision += 1;
        }
    }

    pub fn add(&mut self, path: &[u8], access: Access) {
        self.update(path, |entry| entry.access |= access);
    }

    pub fn add_version(&mut self, version: Version) {
        if self.has_room() && self.versions.insert(version) {
            self.end.0 += 1;
            self.log.insert(self.end, Item::Version(version));
            self.revision += 1;
        }
    }

    /// Adds a page of the record that the job had before.
    pub fn merge(&mut self, page: Page) {
        for (path, access) in page.entries {
            self.update(&path, |entry| {
                if access.contains(Access::WRITTEN) {
                    entry.access -= Access::CREATED;
                    entry.access.set(
                        Access::REMOVED,
                        entry.access.contains(Access::REMOVED) && !access.contains(Access::CREATED),
                    );
                }
                entry.access |= access - Access::CONTENDED - Access::OPEN;
                entry.is_shared = true;
            });
        }
        page.versions.into_iter().for_each(|version| self.add_version(version));
        self.gap = self.gap.take().or(page.gap);
    }

    /// The changes after `cursor`, for a reader who may copy the files.
    pub fn share(&mut self, cursor: Cursor, now: Instant) -> Page {
        self.contended.retain(|_, since| now.duration_since(*since) < CONTENTION_WINDOW);
        let mut page = self.page(cursor);
        self.seen = self.seen.max(page.end);
        for (path, access) in &mut page.entries {
            access.set(Access::CONTENDED, self.contended.contains_key(&path[..]));
            self.entries.get_mut(&path[..]).into_iter().for_each(|entry| entry.is_shared = true);
        }
        page
    }

    pub fn page(&self, cursor: Cursor) -> Page {
        let mut page = Page { gap: self.gap.clone(), ..Page::default() };
        let mut items = self.log.range(Cursor(cursor.0.saturating_add(1))..);
        for (at, item) in items.by_ref().take(PAGE_ITEMS) {
            match item {
                Item::Path(path) => page.entries.push((path.to_vec().into(), self.entries[path].access)),
                Item::Version(version) => page.versions.push(*version),
                Item::Inode(inode) => page.relinked.push(*inode),
            }
            page.end = *at;
        }
        page.has_more = items.next().is_some();
        if !page.has_more {
            page.end = self.end;
        }
        page
    }

    /// The paths that needn't be recorded if their files are gone, with their positions.
    pub fn transient_paths(&mut self) -> Vec<(Arc<[u8]>, Cursor)> {
        // From now on, each change gives its path a new position.
        self.seen = self.end;
        let keeps_doubtful =
            self.entries.values().filter(|it| it.is_doubtful && !it.is_shared).count() <= DOUBTFUL_PATHS_MAX;
        let entries = self.entries.iter().filter(|(_, it)| it.is_transient() && !(it.is_doubtful && keeps_doubtful));
        entries.map(|(path, entry)| (Arc::clone(path), entry.at)).collect()
    }

    /// Removes one of those paths, unless it has been used or shared since.
    pub fn forget(&mut self, path: &[u8], at: Cursor) {
        if self.entries.get(path).is_some_and(|entry| entry.at == at && entry.is_transient()) {
            self.entries.remove(path);
            self.log.remove(&at);
            self.revision += 1;
        }
    }

    /// Whether the path lies in a directory that the job has created or renamed, and that no other node has.
    fn is_in_new_directory(&self, path: &[u8]) -> bool {
        let above = std::iter::successors(Some(parent(path)), |path| (!path.is_empty()).then(|| parent(path)));
        above.filter_map(|path| self.entries.get(path)).any(|it| it.access.contains(Access::CREATED) && !it.is_shared)
    }

    /// Changes or adds an entry, and moves it behind all readers.
    fn update(&mut self, path: &[u8], change: impl FnOnce(&mut Entry)) {
        let known = self.entries.get_key_value(path).map(|(known, _)| Arc::clone(known));
        let Some(path) = known.or_else(|| self.has_room().then(|| path.into())) else { return };
        let entry = self.entries.entry(Arc::clone(&path)).or_default();
        let before = entry.access - Access::OPEN;
        change(entry);
        self.revision += u64::from(before != entry.access - Access::OPEN);
        if entry.at <= self.seen {
            self.log.remove(&entry.at);
            self.end.0 += 1;
            entry.at = self.end;
            self.log.insert(self.end, Item::Path(path));
        }
    }

    fn has_room(&mut self) -> bool {
        if self.log.len() >= ITEMS_MAX {
            self.gap.get_or_insert(Gap::Lost);
        }
        self.log.len() < ITEMS_MAX
    }
}

impl Entry {
    fn is_transient(&self) -> bool {
        !self.access.contains(Access::WRITTEN) || !self.is_shared && !self.access.contains(Access::REMOVED)
    }
}

fn parent(path: &[u8]) -> &[u8] {
    &path[..path.iter().rposition(|byte| *byte == b'/').unwrap_or(0)]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(page: &Page) -> Vec<(&str, Access)> {
        page.entries.iter().map(|(path, access)| (str::from_utf8(path).unwrap(), *access)).collect()
    }

    #[test]
    fn a_deleted_file_is_forgotten_unless_another_node_may_have_it() {
        let mut record = Record::default();
        record.note_change(b"/tmp/shared", Happened::CREATE);
        let cursor = record.share(Cursor::default(), Instant::now()).end;
        record.note_change(b"/tmp/brief", Happened::CREATE | Happened::CLOSE_WRITE);
        record.note_change(b"/tmp/replaced", Happened::MOVED_TO);
        for path in ["/tmp/shared", "/tmp/brief", "/tmp/replaced", "/tmp/old"] {
            record.note_change(path.as_bytes(), Happened::DELETE);
        }
        record.transient_paths().iter().for_each(|(path, at)| record.forget(path, *at));
        let (created, removed) = (Access::WRITTEN | Access::CREATED, Access::WRITTEN | Access::REMOVED);
        assert_eq!(
            entries(&record.share(cursor, Instant::now())),
            [("/tmp/replaced", created), ("/tmp/shared", created), ("/tmp/old", removed)]
        );
    }

    #[test]
    fn contention_expires() {
        let (mut record, now) = (Record::default(), Instant::now());
        record.note_change(b"/srv/file", Happened::CLOSE_WRITE);
        record.note_contention(b"/srv/file", now);
        let expected = [Access::WRITTEN | Access::CONTENDED, Access::WRITTEN];
        assert_eq!(
            [now, now + CONTENTION_WINDOW].map(|now| record.share(Cursor::default(), now).entries[0].1),
            expected
        );
    }

    #[test]
    fn the_pages_of_a_record_rebuild_it() {
        let (mut record, mut copy, mut cursor) = (Record::default(), Record::default(), Some(Cursor::default()));
        for index in 0..PAGE_ITEMS as u64 + 1 {
            record.note_change(format!("/srv/{index}").as_bytes(), Happened::ATTRIBUTES);
            record.add_version(Version::of(b"file", 0o100_600, index, (0, 0)));
        }
        while let Some(page) = cursor.map(|cursor| record.page(cursor)) {
            cursor = page.has_more.then_some(page.end);
            copy.merge(Page::decode(&mut &page.encode()[..]).unwrap());
        }
        assert_eq!((copy.len(), copy.versions), (record.len(), record.versions));
    }
}
