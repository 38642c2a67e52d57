//! The source's side of one tree: each round sends what has changed since the one before.
//!
//! With a [`Tracker`], a round looks only at the entries and ranges that have changed. Without one, or if it has lost
//! events, the round walks the tree. A file is then read again unless its `ctime` proves that it is unchanged. That
//! takes a `ctime` that was [settled](Status::is_settled) when the whole file was read, and pages that were
//! write-protected then, so that a write through a mapping faults and sets the time.
//!
//! A round frees space before it uses any, so the target needs no more than the tree has before or after it.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::OFlags;
use serde_bytes::ByteBuf;

use super::connection::Connection;
use super::model::{Difference, Inode, Model};
use super::protocol::{Change, LinkTo, Request, Response, Summary, TreeId, TreeSpec};
use super::scope::{Paths, Scanner};
use super::write_protection::WriteProtection;
use super::{Round, delta, renames};
use crate::copies::mark::Sealing;
use crate::copies::root::{Root, is_marked};
use crate::copies::storage::Location;
use crate::error::{At, Result, StorageError, busy, is_gone};
use crate::files::by_inode;
use crate::files::content::{self, Blocks};
use crate::files::leases::Leases;
use crate::files::metadata::{Handle, Metadata};
use crate::files::ranges::WHOLE;
use crate::files::scan::{Item, Selection};
use crate::files::status::{FileKind, Status, Time};
use crate::files::tree::{parent, proc_path};
use crate::tracking::Tracker;

/// Number of files per hash request.
const HASH_BATCH: usize = 1000;
/// With more files than this, one syncfs(2) is faster than writing each back.
const MANY_FILES: usize = 1000;
/// The same for files that are known to have changed.
const MANY_CHANGED_FILES: usize = 128;

/// A tree on the source, and the known state of its copy on the target.
pub(super) struct Mirror {
    pub id: TreeId,
    pub spec: TreeSpec,
    /// Whether the source's tree stays behind as a marked copy.
    pub leaves_copy: bool,
    pub root: Root,
    model: Model,
    known: HashMap<Inode, Known>,
    /// The entries that bear marks.
    marked: Vec<Vec<u8>>,
    /// The entries that bear marks when the tree is planned.
    mount_roots: Vec<Item>,
    tracker: Option<Tracker>,
    protection: WriteProtection,
    blocks: Blocks,
    /// Whether the target journals the changes, so that the birth times can't precede the content.
    pub is_journaled: bool,
    /// Whether the target gets the files' flags.
    pub copies_flags: bool,
    /// Whether the target can rename directories.
    pub can_rename: bool,
    /// Whether entries are reached by their inodes: see [`renames`].
    is_pinning: bool,
    /// The target's files to save before the first round.
    pub to_rescue: Vec<ByteBuf>,
    /// Whether at least one round has run.
    pub has_begun: bool,
    /// When the most recent round began.
    scanned: Time,
    /// Whether the most recent round was a final round.
    pub is_complete: bool,
}

/// The state of the target's copy of an inode.
#[derive(Default)]
struct Known {
    /// The `ctime` and size when the inode was sent, if equal values later prove it unchanged. The size is needed
    /// because a long write sets the `ctime` at its start and then keeps extending the file.
    settled: Option<(Time, u64)>,
    /// Set for regular files, once the target's hashes have been fetched.
    summary: Option<Summary>,
}

/// The state of one round.
struct Pass<'a> {
    connection: &'a mut Connection,
    round: &'a mut Round,
    is_last: bool,
    /// Whether the whole tree was scanned.
    is_walk: bool,
    /// Whether new regular files get their content.
    has_content: bool,
    /// When the scan began.
    scanned: Time,
    /// Loaded when the first file is read.
    leases: Option<Leases>,
    /// Directories whose entries, and therefore mtimes, have changed on the target.
    touched: BTreeSet<Vec<u8>>,
}

/// A regular file that the target has, and whose content may have changed.
struct Changed<'a> {
    item: &'a Item,
    /// Its path on the target, if the round is going to rename it.
    former: Option<Vec<u8>>,
}

impl Changed<'_> {
    /// Its path on the target when the round begins.
    fn theirs(&self) -> &[u8] {
        self.former.as_ref().unwrap_or(&self.item.path)
    }
}

impl Mirror {
    /// `ours` and `theirs` are the source's and the target's entries.
    pub fn new(id: TreeId, spec: TreeSpec, from: &Location, root: Root, ours: &[Item], theirs: &[Item]) -> Mirror {
        let model = Model::new(ours, theirs, root.image.is_some());
        Mirror {
            id,
            leaves_copy: !matches!(from, Location::Scratch(_)),
            blocks: Blocks::new(spec.block_size),
            spec,
            root,
            model,
            known: HashMap::new(),
            marked: Vec::new(),
            mount_roots: ours.iter().filter(|item| is_marked(item)).cloned().collect(),
            tracker: None,
            protection: WriteProtection::default(),
            is_journaled: false,
            copies_flags: false,
            can_rename: false,
            is_pinning: false,
            to_rescue: Vec::new(),
            has_begun: false,
            scanned: Time::now(),
            is_complete: false,
        }
    }

    /// Creates an image's entries with their birth times. The target unmounts it for that, which empties its page
    /// cache, so the content follows in the first round.
    pub fn send_birth_times(&mut self, connection: &mut Connection, round: &mut Round) -> Result<()> {
        if self.root.image.is_none() || self.is_journaled {
            return Ok(());
        }
        let (scanned, mut items, touched) =
            (Time::now(), self.root.scan_settled(&self.spec.selection)?, BTreeSet::new());
        drop_repeated(&mut items);
        let mut pass = Pass {
            connection,
            round,
            is_last: false,
            is_walk: true,
            has_content: false,
            scanned,
            leases: None,
            touched,
        };
        pass.connection.queue(&Request::Select(self.id))?;
        let difference = self.model.compare(&items, None, |_| false);
        self.send_names(&mut pass, &items, difference)?;
        pass.connection.confirm(&birth_times_of(&items))
    }

    /// Gives a journaled image its birth times, right after a point.
    pub fn send_late_birth_times(&self, connection: &mut Connection) -> Result<()> {
        if self.root.image.is_none() || !self.is_journaled {
            return Ok(());
        }
        connection.queue(&Request::Select(self.id))?;
        connection.confirm(&birth_times_of(&self.root.scan_settled(&self.spec.selection)?))
    }

    /// About how many bytes it takes to send all files again.
    pub fn data_bytes(&self) -> u64 {
        let summaries = self.known.values().filter_map(|known| known.summary.as_ref());
        summaries.map(|summary| summary.size.min(summary.hashes.len() as u64 * self.blocks.block_bytes())).sum()
    }

    /// The inode numbers and birth times of these files.
    pub fn birth_times(&self, paths: &[&[u8]]) -> Result<Vec<(u64, Time)>> {
        let found = paths.iter().map(|path| self.root.status(path)).collect::<Result<Vec<_>>>()?;
        Ok(found.into_iter().flatten().filter_map(|status| Some((status.inode, status.born?))).collect())
    }

    /// Whether a round finds every change, although the job runs.
    pub fn is_tracked(&self) -> bool {
        self.tracker.is_some()
    }

    /// Starts tracking changes, if that is possible for the tree. See [`Tracker::start`] for `spare`.
    pub fn track(&mut self, spare: &Path) {
        if matches!(self.spec.selection, Selection::AllExcept(_)) {
            match Tracker::start(&self.root, &self.mount_roots, spare) {
                Ok(tracker) => {
                    // An inode number doesn't tell through which mount the job sees a file.
                    let has_mounts = !self.root.mounts().is_ok_and(|mounts| mounts.is_empty());
                    self.is_pinning = self.can_rename && !has_mounts && by_inode::is_available(&self.root.folder);
                    self.tracker = Some(tracker);
                }
                Err(error) => self.stop_tracking(&error),
            }
        }
    }

    /// Sends what has changed. After a last round, during which nothing may write to the tree, both sides are equal.
    pub fn round(&mut self, connection: &mut Connection, is_last: bool, round: &mut Round) -> Result<()> {
        let scanned = Time::now();
        connection.queue(&Request::Select(self.id))?;
        let (mut items, scope) = self.scan(connection)?;
        round.scanned += items.len() as u64;
        let is_walk = scope.is_none();
        let mut pass = Pass {
            connection,
            round,
            is_last,
            is_walk,
            has_content: true,
            scanned,
            leases: None,
            touched: BTreeSet::new(),
        };
        if self.root.image.is_some() && (!is_last || pass.connection.has_ended_pause()) {
            drop_repeated(&mut items);
        }
        let has_many_changes = !is_walk && !is_last && items.len() > MANY_CHANGED_FILES;
        if has_many_changes || !self.has_begun && items.len() > MANY_FILES {
            self.root.sync()?;
        }
        let difference = self.model.compare(&items, scope.as_ref(), |status| is_unchanged(&self.known, status));
        let files = self.changed_files(&pass, &items, &difference);
        for batch in files.chunks(HASH_BATCH) {
            self.fetch_hashes(pass.connection, batch)?;
            batch.iter().try_for_each(|file| self.release_space(&mut pass, file))?;
        }
        self.send_names(&mut pass, &items, difference)?;
        files.iter().try_for_each(|file| self.send_file(&mut pass, file.item, false).map(drop))?;
        self.send_directories(&mut pass, &items)?;
        let is_single = matches!(self.spec.selection, Selection::Files(_));
        if is_single && matches!(self.spec.location, Location::Scratch(_)) {
            // The scratch directory replaces the files' parent directory, so it gets the same metadata.
            let status = Status::of(&self.root.folder).at(|| self.root.shown(&[]))?;
            self.send_metadata(&mut pass, &Item { path: Vec::new(), status })?;
        }
        if is_walk {
            self.marked = items.into_iter().filter(|item| is_single || is_marked(item)).map(|item| item.path).collect();
        }
        if let Some(tracker) = &mut self.tracker {
            tracker.retain(|file| self.model.has(file, FileKind::Regular));
        }
        (self.has_begun, self.scanned, self.is_complete) = (true, scanned, is_last);
        Ok(())
    }

    /// Marks the source's tree as stale since its last round. The job may have written on the target by now.
    pub fn leave(&self) -> Result<()> {
        let mut marked = self.marked.iter().rev().filter(|_| self.leaves_copy);
        marked.try_for_each(|path| {
            self.root.mark_at(path, &self.spec.owner, |it, file| it.set_stale(file, self.scanned, Sealing::Sealed))
        })
    }

    /// Renames the target's directories like the source's, and lists the entries that may have changed otherwise. Unless
    /// these are all, also returns the paths that were looked at.
    fn scan(&mut self, connection: &mut Connection) -> Result<(Vec<Item>, Option<Paths>)> {
        let Mirror { root, spec, model, marked, known, .. } = self;
        if let Some(tracker) = &mut self.tracker
            && let Some(mut entries) = tracker.take(root, |file| model.names_of(file).next().is_some())
        {
            self.is_pinning &= !tracker.has_mounts();
            let mut followed = self.is_pinning.then(|| renames::follow(root, model, &mut entries)).transpose()?;
            if let Some(followed) = &mut followed {
                followed.changes.drain(..).try_for_each(|change| connection.change(change))?;
                // Their mtimes have changed on the target.
                followed
                    .parents
                    .iter()
                    .for_each(|id| drop(known.remove(&Inode { id: *id, kind: FileKind::Directory })));
            }
            let confirmed = followed.as_ref().map(|followed| &followed.confirmed);
            let scanner = Scanner { root, selection: &spec.selection, model, mount_roots: marked, confirmed };
            let mut scope = scanner.scan(&entries, tracker.pending())?;
            if tracker.covers(&scope.items) {
                scope.items.retain(|item| !item.is_staged());
                return Ok((scope.items, Some(scope.paths)));
            }
        }
        let items = root.scan_settled(&spec.selection)?;
        if self.tracker.as_ref().is_some_and(|tracker| !tracker.covers(&items)) {
            self.stop_tracking(&"it has a new mount, or a file with data journaling or DAX");
        }
        Ok((items, None))
    }

    fn stop_tracking(&mut self, reason: &dyn std::fmt::Display) {
        (self.tracker, self.is_pinning) = (None, false);
        let tree = self.root.shown(&[]);
        tracing::info!(?tree, %reason, "can't track changes; each round compares the whole tree");
    }

    fn changed_files<'a>(&mut self, pass: &Pass<'_>, items: &'a [Item], difference: &Difference) -> Vec<Changed<'a>> {
        let stashed: HashMap<_, _> = difference.stashed.iter().map(|(inode, path)| (inode, path)).collect();
        let (mut seen, mut changed) = (HashSet::new(), Vec::new());
        for (item, is_kept) in items.iter().zip(&difference.is_kept) {
            let inode = Inode::of(&item.status);
            let former = stashed.get(&inode);
            let is_copied = inode.kind == FileKind::Regular && (*is_kept || former.is_some());
            if is_copied && seen.insert(inode) && self.must_read(&item.status, pass) {
                changed.push(Changed { item, former: former.map(|path| path.to_vec()) });
            }
        }
        changed
    }

    /// Truncates the target's copy of a file, and punches its holes.
    fn release_space(&mut self, pass: &mut Pass<'_>, changed: &Changed<'_>) -> Result<()> {
        let (item, inode) = (changed.item, Inode::of(&changed.item.status));
        let before = self.known.get(&inode).and_then(|known| known.summary.as_ref());
        if !before.is_some_and(|before| delta::may_release(&item.status, before)) {
            return Ok(());
        }
        let Some((file, status)) = self.open_file(pass, item)? else { return Ok(()) };
        let Some(Known { settled, summary: Some(before) }) = self.known.get_mut(&inode) else { return Ok(()) };
        *settled = None;
        let ranges = self.tracker.as_mut().and_then(|tracker| tracker.ranges(&file, &status));
        let (root, path, has_flags) = (&self.root, &item.path[..], self.copies_flags);
        let source = delta::Source { root, path, file: &file, status: &status, changed: ranges, has_flags };
        delta::release(&source, (changed.theirs(), before), &mut self.blocks, pass.connection)
    }

    /// Removes, links and creates entries.
    fn send_names(&mut self, pass: &mut Pass<'_>, items: &[Item], difference: Difference) -> Result<()> {
        let Difference { stashed, removed, unlinked, is_kept, replaced } = difference;
        pass.touched.extend(replaced);
        let mut slots = HashMap::new();
        for (slot, (inode, path)) in (0..).zip(stashed) {
            pass.connection.change(Change::Stash { path: path.into(), slot })?;
            pass.touched.insert(Vec::new());
            slots.insert(inode, slot);
        }
        for inode in unlinked.iter().filter(|inode| !self.model.has(inode.id, inode.kind) && !slots.contains_key(inode))
        {
            self.known.remove(inode);
        }
        for path in removed {
            pass.touched.insert(parent(&path).to_vec());
            pass.connection.change(Change::Remove { path: path.into() })?;
        }
        // One existing path on the target for each inode.
        let mut names: HashMap<Inode, &[u8]> = HashMap::with_capacity(items.len());
        let entries = || items.iter().zip(&is_kept);
        for (item, _) in entries().filter(|(item, is_kept)| **is_kept && item.status.kind != FileKind::Directory) {
            names.insert(Inode::of(&item.status), &item.path);
        }
        for (item, _) in entries().filter(|(_, is_kept)| !**is_kept) {
            let (inode, path) = (Inode::of(&item.status), ByteBuf::from(item.path.clone()));
            if let Some(name) = names.get(&inode) {
                pass.connection.change(Change::Link { path, to: LinkTo::Path(name.to_vec().into()) })?;
            } else if let Some(slot) = slots.get(&inode) {
                pass.connection.change(Change::Link { path, to: LinkTo::Stashed(*slot) })?;
            } else if !self.create(pass, item)? {
                continue;
            }
            if item.status.kind != FileKind::Directory {
                names.entry(inode).or_insert(&item.path);
            }
            pass.touched.insert(parent(&item.path).to_vec());
            self.model.add(item);
        }
        Ok(())
    }

    /// Whether the target's copy of a regular file may be outdated. If a walk finds so, all of the file becomes pending.
    fn must_read(&mut self, status: &Status, pass: &Pass<'_>) -> bool {
        let is_untracked = pass.is_last && self.protection.has_failed(status.device);
        let is_suspect = pass.is_walk && (is_untracked || !is_unchanged(&self.known, status));
        let Some(tracker) = &mut self.tracker else { return is_suspect };
        if is_suspect {
            tracker.add(status.id(), WHOLE);
        }
        tracker.is_pending(status.id())
    }

    /// Creates an entry at the target. Returns `false` if it has vanished at the source.
    fn create(&mut self, pass: &mut Pass<'_>, item: &Item) -> Result<bool> {
        let Item { path, status } = item;
        let create = |symlink: Vec<u8>| Change::Create {
            path: path.clone().into(),
            kind: status.kind,
            inode: status.inode,
            symlink: symlink.into(),
        };
        match status.kind {
            FileKind::Regular if pass.has_content => return self.send_file(pass, item, true),
            FileKind::Regular => return pass.connection.change(create(Vec::new())).map(|()| true),
            // Its metadata follows after its content.
            FileKind::Directory => {
                pass.connection.change(create(Vec::new()))?;
                pass.touched.insert(path.clone());
                return Ok(true);
            }
            _ => {}
        }
        let symlink = self.open(item, OFlags::PATH).and_then(|(pinned, _)| match status.kind {
            FileKind::Symlink => Ok(rustix::fs::readlinkat(pinned, c"", Vec::new())?.into_bytes()),
            _ => Ok(Vec::new()),
        });
        let Some(symlink) = self.unless_gone(pass, path, symlink)? else { return Ok(false) };
        pass.connection.change(create(symlink))?;
        self.send_metadata(pass, item)?;
        Ok(true)
    }

    fn fetch_hashes(&mut self, connection: &mut Connection, files: &[Changed<'_>]) -> Result<()> {
        let is_unknown = |file: &&Changed<'_>| {
            self.known.get(&Inode::of(&file.item.status)).is_none_or(|known| known.summary.is_none())
        };
        let unknown: Vec<_> = files.iter().filter(is_unknown).collect();
        if unknown.is_empty() {
            return Ok(());
        }
        connection.pace(0)?;
        match connection.call(&Request::Hashes(unknown.iter().map(|file| file.theirs().to_vec().into()).collect()))? {
            Response::Hashes(summaries) if summaries.len() == unknown.len() => {
                for (Changed { item, .. }, summary) in unknown.iter().zip(summaries) {
                    self.known.insert(Inode::of(&item.status), Known { settled: None, summary: Some(summary) });
                }
                Ok(())
            }
            _ => Err(StorageError::unexpected()),
        }
    }

    /// Sends a regular file, or the blocks that differ on the target. Returns `false` if it has vanished on the source.
    fn send_file(&mut self, pass: &mut Pass<'_>, item: &Item, is_new: bool) -> Result<bool> {
        let inode = Inode::of(&item.status);
        let now = Time::now();
        let Some((file, mut status)) = self.open_file(pass, item)? else { return Ok(false) };
        let settled = (!pass.is_last && status.is_settled(now)).then_some((status.changed, status.size));
        let is_tracked = !pass.is_last && self.tracker.is_some();
        if settled.is_some() && status.holds_data() {
            // The write that has set the `ctime` may have been slow.
            content::wait_for_all_writers(&file);
        }
        if settled.is_some() || is_tracked {
            self.protection.protect(&file, &status).at(|| self.root.shown(&item.path))?;
        }
        if is_tracked {
            // A write dirties its pages before it extends the file.
            content::wait_for_writer(&file);
            status = Status::of(&file).at(|| self.root.shown(&item.path))?;
        }
        let before = self.known.remove(&inode).and_then(|known| known.summary).filter(|_| !is_new).unwrap_or_default();
        let changed = self.tracker.as_mut().and_then(|tracker| {
            if is_new {
                tracker.add(inode.id, WHOLE);
            }
            tracker.ranges(&file, &status)
        });
        // The `ctime` may stem from a write whose range is not yet pending.
        let settled = settled.filter(|_| changed.is_none());
        let (root, path, has_flags) = (&self.root, &item.path[..], self.copies_flags);
        let source = delta::Source { root, path, file: &file, status: &status, changed, has_flags };
        let summary = delta::send(&source, before, &mut self.blocks, pass.connection, pass.round)?;
        self.known.insert(inode, Known { settled, summary: Some(summary) });
        if let Some(tracker) = self.tracker.as_mut().filter(|_| is_tracked) {
            tracker.clear(inode.id);
        }
        Ok(true)
    }

    /// Opens a regular file for reading; `None` if it has vanished.
    fn open_file(&self, pass: &mut Pass<'_>, item: &Item) -> Result<Option<(File, Status)>> {
        if self.tracker.as_ref().is_none_or(|tracker| tracker.may_be_leased(&item.status)) {
            pass.leases.get_or_insert_with(Leases::read).check(&item.status).at(|| self.root.shown(&item.path))?;
        }
        pass.connection.pace(0)?;
        self.unless_gone(pass, &item.path, self.open(item, OFlags::RDONLY | OFlags::NOATIME | OFlags::NOCTTY))
    }

    /// Opens an entry. Fails with `ENOENT` if its path now refers to another inode, unless it can be reached by its own.
    fn open(&self, Item { path, status }: &Item, flags: OFlags) -> io::Result<(File, Status)> {
        let verify = |file: File| match Status::of(&file)? {
            found if Inode::of(&found) == Inode::of(status) => Ok((file, found)),
            _ => Err(rustix::io::Errno::NOENT.into()),
        };
        match self.root.folder.open_beneath(path, flags, 0).map(File::from).and_then(verify) {
            Err(error) if self.is_pinning && is_gone(&error) => {
                let (pinned, _) = by_inode::pin(&self.root.folder, status.id(), status.born)?.ok_or(error)?;
                let (pinned, found) = verify(pinned)?;
                if flags.contains(OFlags::PATH) {
                    return Ok((pinned, found));
                }
                let flags = flags | OFlags::NONBLOCK | OFlags::CLOEXEC;
                verify(rustix::fs::open(proc_path(&pinned), flags, rustix::fs::Mode::empty())?.into())
            }
            opened => opened,
        }
    }

    /// Sends the metadata of the directories that have changed on either side, inner ones first.
    fn send_directories(&mut self, pass: &mut Pass<'_>, items: &[Item]) -> Result<()> {
        for item in items.iter().rev().filter(|item| item.status.kind == FileKind::Directory) {
            if pass.touched.contains(&item.path) || !is_unchanged(&self.known, &item.status) {
                self.send_metadata(pass, item)?;
            }
        }
        Ok(())
    }

    fn send_metadata(&mut self, pass: &mut Pass<'_>, item @ Item { path, status }: &Item) -> Result<()> {
        let pinned = self.open(item, OFlags::PATH);
        let read = pinned.and_then(|(pinned, _)| match Metadata::read(&Handle::Path(proc_path(&pinned)), status)? {
            read if self.copies_flags && status.kind == FileKind::Directory => {
                read.with_flags(&File::open(proc_path(&pinned))?)
            }
            read => Ok(read),
        });
        let metadata = self.unless_gone(pass, path, read)?;
        let settled = (metadata.is_some() && status.is_settled(pass.scanned)).then_some((status.changed, status.size));
        self.known.insert(Inode::of(status), Known { settled, summary: None });
        let Some(metadata) = metadata else { return Ok(()) };
        pass.connection.change(Change::SetMetadata { path: path.clone().into(), kind: status.kind, metadata })
    }

    /// Ignores an entry that vanished after the scan; the next round handles it. In the last round this is an error.
    fn unless_gone<T>(&self, pass: &Pass<'_>, path: &[u8], result: io::Result<T>) -> Result<Option<T>> {
        let is_paused = pass.is_last && !pass.connection.has_ended_pause();
        match result {
            Err(error) if is_gone(&error) && is_paused => Err(busy("a process outside the job is changing it")),
            Err(error) if is_gone(&error) => Ok(None),
            result => result.map(Some),
        }
        .at(|| self.root.shown(path))
    }
}

fn birth_times_of(items: &[Item]) -> Request {
    Request::BirthTimes(items.iter().filter_map(|item| Some((item.status.inode, item.status.born?))).collect())
}

fn is_unchanged(known: &HashMap<Inode, Known>, status: &Status) -> bool {
    known.get(&Inode::of(status)).is_some_and(|known| known.settled == Some((status.changed, status.size)))
}

/// Drops entries that repeat an inode number in a way that the target can't reproduce; the next round handles them.
/// This happens if, during the scan, a directory is renamed or an inode number is reused for another file type.
fn drop_repeated(items: &mut Vec<Item>) {
    let mut kinds = HashMap::with_capacity(items.len());
    let mut dropped: Option<Vec<u8>> = None;
    items.retain(|Item { path, status }| {
        if dropped.as_ref().is_some_and(|directory| crate::files::tree::is_within(path, directory)) {
            return false;
        }
        let first = *kinds.get(&status.inode).unwrap_or(&status.kind);
        let is_repeated =
            kinds.insert(status.inode, first).is_some() && (first != status.kind || first == FileKind::Directory);
        if is_repeated {
            dropped = Some(path.clone());
        }
        !is_repeated
    });
}
