//! The source's side of one tree: each round sends what has changed since the one before.
//!
//! With a [`Tracker`], a round looks only at the entries and ranges that have changed. Without one, or if it has lost
//! events, the round walks the tree. A file is then read again unless its `ctime` proves that it is unchanged. That
//! takes a `ctime` that was [settled](Status::is_settled) when the whole file was read, and pages that were
//! write-protected then, so that a write through a mapping faults and sets the time.
//!
//! A round frees space before it uses any, so the target needs no more than the tree has before or after it.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::OFlags;
use serde_bytes::ByteBuf;

use super::connection::Connection;
use super::known::{Known, Stamp};
use super::model::{Difference, Inode, Model};
use super::protocol::{Change, LinkTo, Request, Response, TreeId, TreeSpec};
use super::scope::{Scanner, Scope};
use super::work::{Changed, Reading, Repeats, Work};
use super::{Round, delta, renames};
use crate::copies::mark::Sealing;
use crate::copies::root::{Root, is_marked};
use crate::copies::storage::Location;
use crate::error::{At, Result, StorageError, busy, is_gone};
use crate::files::by_inode;
use crate::files::content::{self, Blocks};
use crate::files::leases::Leases;
use crate::files::listing::Listing;
use crate::files::metadata::{Handle, Metadata};
use crate::files::ranges::WHOLE;
use crate::files::scan::{Item, Selection};
use crate::files::status::{Class, FileKind, Status, Time};
use crate::files::tree::{parent, proc_path};
use crate::files::write_protection::WriteProtection;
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
    known: Known,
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

/// The state of one round.
struct Pass<'a> {
    connection: &'a mut Connection,
    round: &'a mut Round,
    is_last: bool,
    /// Whether new regular files get their content.
    has_content: bool,
    /// When the scan began.
    scanned: Time,
    /// Loaded when the first file is read.
    leases: Option<Leases>,
    /// Directories whose entries, and therefore mtimes, have changed on the target.
    touched: BTreeSet<Vec<u8>>,
}

impl Mirror {
    /// `ours` and `theirs` are the source's and the target's entries.
    pub fn new(id: TreeId, spec: TreeSpec, from: &Location, root: Root, ours: &Listing, theirs: &Listing) -> Mirror {
        let model = Model::new(ours, theirs, root.image.is_some());
        Mirror {
            id,
            leaves_copy: !matches!(from, Location::Scratch(_)),
            blocks: Blocks::new(spec.block_size),
            spec,
            root,
            model,
            known: Known::default(),
            marked: Vec::new(),
            mount_roots: ours.iter().filter(is_marked).collect(),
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
        let (scanned, touched) = (Time::now(), BTreeSet::new());
        let mut pass = Pass { connection, round, is_last: false, has_content: false, scanned, leases: None, touched };
        pass.connection.queue(&Request::Select(self.id))?;
        let (mut work, mut repeats, mut times) = (Work::default(), Repeats::default(), Vec::new());
        self.root.walk_settled(&self.spec.selection, |item| {
            if !repeats.includes(&item.path, &item.status) {
                times.extend(item.status.born.map(|born| (item.status.inode, born)));
                work.add(&mut self.model, item, false, Reading::Nothing);
            }
            Ok(())
        })?;
        drop(repeats);
        let difference = work.finish(&mut self.model, None);
        self.send_names(&mut pass, &work, difference)?;
        pass.connection.confirm(&Request::BirthTimes(times))
    }

    /// Gives a journaled image its birth times, right after a point.
    pub fn send_late_birth_times(&self, connection: &mut Connection) -> Result<()> {
        if self.root.image.is_none() || !self.is_journaled {
            return Ok(());
        }
        connection.queue(&Request::Select(self.id))?;
        connection.confirm(&Request::BirthTimes(self.root.birth_times()?))
    }

    /// About how many bytes it takes to send all files again.
    pub fn data_bytes(&self) -> u64 {
        self.known.data_bytes(self.blocks.block_bytes())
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
        let scope = self.scan_changes(connection)?;
        let is_walk = scope.is_none();
        let (work, difference) = self.compare(scope, is_last)?;
        round.scanned += work.scanned as u64;
        let touched = BTreeSet::new();
        let mut pass = Pass { connection, round, is_last, has_content: true, scanned, leases: None, touched };
        let has_many_changes = !is_walk && !is_last && work.scanned > MANY_CHANGED_FILES;
        if has_many_changes || !self.has_begun && work.scanned > MANY_FILES {
            self.root.sync()?;
        }
        let mut files = work.changed().peekable();
        while files.peek().is_some() {
            let batch = Vec::from_iter(files.by_ref().take(HASH_BATCH));
            self.fetch_hashes(pass.connection, &batch)?;
            batch.iter().try_for_each(|file| self.release_space(&mut pass, file))?;
        }
        self.send_names(&mut pass, &work, difference)?;
        for Changed { item, reading, .. } in work.changed() {
            // It stays pending if it has just been renamed.
            if let (Some(tracker), Reading::Whole) = (&mut self.tracker, reading) {
                tracker.add(item.status.id(), WHOLE);
            }
            self.send_file(&mut pass, &item, false)?;
        }
        for item in work.directories() {
            if pass.touched.contains(&item.path) || !self.known.is_unchanged(&item.status) {
                self.send_metadata(&mut pass, &item)?;
            }
        }
        let is_single = matches!(self.spec.selection, Selection::Files(_));
        if is_single && matches!(self.spec.location, Location::Scratch(_)) {
            // The scratch directory replaces the files' parent directory, so it gets the same metadata.
            let status = Status::of(&self.root.folder).at(|| self.root.shown(&[]))?;
            self.send_metadata(&mut pass, &Item { path: Vec::new(), status })?;
        }
        if let Some(tracker) = &mut self.tracker {
            tracker.retain(|id| self.model.name_of(Inode { id, class: Class::Regular }).is_some());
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

    /// Renames the target's directories like the source's, and lists the entries that may have changed otherwise. `None`
    /// if the tree must be walked.
    fn scan_changes(&mut self, connection: &mut Connection) -> Result<Option<Scope>> {
        let Mirror { root, spec, model, marked, known, .. } = self;
        if let Some(tracker) = &mut self.tracker
            && let Some(mut entries) = tracker.take(root, |file| model.names_of(file).next().is_some())
        {
            self.is_pinning &= !tracker.has_mounts();
            let mut followed = self.is_pinning.then(|| renames::follow(root, model, &mut entries)).transpose()?;
            if let Some(followed) = &mut followed {
                followed.changes.drain(..).try_for_each(|change| connection.change(change))?;
                // Their mtimes have changed on the target.
                followed.parents.iter().for_each(|id| drop(known.remove(Inode { id: *id, class: Class::Directory })));
            }
            let confirmed = followed.as_ref().map(|followed| &followed.confirmed);
            let scanner = Scanner { root, selection: &spec.selection, model, mount_roots: marked, confirmed };
            let mut scope = scanner.scan(&entries, tracker.pending())?;
            if scope.items.iter().all(|item| tracker.covers(&item.status)) {
                scope.items.retain(|item| !item.is_staged());
                return Ok(Some(scope));
            }
        }
        Ok(None)
    }

    /// Compares the model with a partial scan, or else with a walk.
    fn compare(&mut self, scope: Option<Scope>, is_last: bool) -> Result<(Work, Difference)> {
        let Mirror { root, spec, model, known, tracker, protection, .. } = self;
        let (is_walk, is_single) = (scope.is_none(), matches!(spec.selection, Selection::Files(_)));
        let (mut work, mut repeats, mut marked, mut is_covered) =
            (Work::default(), Repeats::default(), Vec::new(), true);
        let mut take = |item: Item| {
            let status = item.status;
            if root.image.is_some() && repeats.includes(&item.path, &status) {
                return Ok(());
            }
            marked.extend((is_single || is_marked(&item)).then(|| item.path.clone()));
            is_covered &= tracker.as_ref().is_none_or(|tracker| tracker.covers(&status));
            let (is_current, is_untracked) =
                (known.is_unchanged(&status), is_last && protection.has_failed(status.device));
            let reading = match status.class() {
                Class::Regular if is_walk && (is_untracked || !is_current) => Reading::Whole,
                Class::Regular if tracker.as_ref().is_some_and(|it| it.is_pending(status.id())) => Reading::Pending,
                _ => Reading::Nothing,
            };
            work.add(model, item, is_current, reading);
            Ok(())
        };
        let paths = match scope {
            Some(Scope { paths, items }) => items.into_iter().try_for_each(&mut take).map(|()| Some(paths))?,
            None => root.walk_settled(&spec.selection, take).map(|()| None)?,
        };
        let difference = work.finish(model, paths.as_ref());
        if is_walk {
            self.marked = marked;
        }
        if !is_covered {
            self.stop_tracking(&"it has a new mount, or a file with data journaling or DAX");
        }
        Ok((work, difference))
    }

    fn stop_tracking(&mut self, reason: &dyn std::fmt::Display) {
        (self.tracker, self.is_pinning) = (None, false);
        let tree = self.root.shown(&[]);
        tracing::info!(?tree, %reason, "can't track changes; each round compares the whole tree");
    }

    /// Truncates the target's copy of a file, and punches its holes.
    fn release_space(&mut self, pass: &mut Pass<'_>, changed: &Changed<'_>) -> Result<()> {
        let (item, inode) = (&changed.item, Inode::of(&changed.item.status));
        let (mut stamp, mut summary) = self.known.remove(inode);
        if let Some(before) = summary.as_mut().filter(|before| delta::may_release(&item.status, before))
            && let Some((file, status)) = self.open_file(pass, item)?
        {
            stamp = None;
            let tracker = self.tracker.as_mut().filter(|_| changed.reading == Reading::Pending);
            let ranges = tracker.and_then(|tracker| tracker.ranges(&file, &status));
            let (root, path, has_flags) = (&self.root, &item.path[..], self.copies_flags);
            let source = delta::Source { root, path, file: &file, status: &status, changed: ranges, has_flags };
            delta::release(&source, (changed.theirs(), before), &mut self.blocks, pass.connection)?;
        }
        self.known.insert(inode, stamp, summary);
        Ok(())
    }

    /// Removes, links and creates entries.
    fn send_names(&mut self, pass: &mut Pass<'_>, work: &Work, difference: Difference) -> Result<()> {
        let Difference { stashed, removed, unlinked, replaced } = difference;
        pass.touched.extend(replaced);
        let mut slots = HashMap::new();
        for (slot, (inode, path)) in (0..).zip(stashed) {
            pass.connection.change(Change::Stash { path: path.into(), slot })?;
            pass.touched.insert(Vec::new());
            slots.insert(inode, slot);
        }
        for inode in unlinked.into_iter().filter(|it| self.model.name_of(*it).is_none() && !slots.contains_key(it)) {
            self.known.remove(inode);
        }
        for path in removed {
            pass.touched.insert(parent(&path).to_vec());
            pass.connection.change(Change::Remove { path: path.into() })?;
        }
        for item in work.missing() {
            let (inode, path) = (Inode::of(&item.status), ByteBuf::from(item.path.clone()));
            if let Some(name) = self.model.name_of(inode).filter(|_| inode.class != Class::Directory) {
                pass.connection.change(Change::Link { path, to: LinkTo::Path(self.model.path(name).into()) })?;
            } else if let Some(slot) = slots.get(&inode) {
                pass.connection.change(Change::Link { path, to: LinkTo::Stashed(*slot) })?;
            } else if !self.create(pass, &item)? {
                continue;
            }
            pass.touched.insert(parent(&item.path).to_vec());
            self.model.add(&item);
        }
        Ok(())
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
        let unknown = Vec::from_iter(files.iter().filter(|file| !self.known.has_summary(Inode::of(&file.item.status))));
        if unknown.is_empty() {
            return Ok(());
        }
        connection.pace(0)?;
        match connection.call(&Request::Hashes(unknown.iter().map(|file| file.theirs().to_vec().into()).collect()))? {
            Response::Hashes(summaries) if summaries.len() == unknown.len() => {
                for (Changed { item, .. }, summary) in unknown.iter().zip(summaries) {
                    self.known.insert(Inode::of(&item.status), None, Some(summary));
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
        let settled = Stamp::of(&status).filter(|_| !pass.is_last && status.is_settled(now));
        let is_tracked = !pass.is_last && self.tracker.is_some();
        // The write that has set the `ctime` may have been slow.
        let settled = settled.filter(|_| !status.holds_data() || content::wait_for_all_writers(&file));
        if settled.is_some() || is_tracked {
            self.protection.protect(&file, &status).at(|| self.root.shown(&item.path))?;
        }
        if is_tracked {
            // A write dirties its pages before it extends the file.
            content::wait_for_writer(&file);
            status = Status::of(&file).at(|| self.root.shown(&item.path))?;
        }
        let before = self.known.remove(inode).1.filter(|_| !is_new).unwrap_or_default();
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
        self.known.insert(inode, settled, Some(summary));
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
            found if (found.id(), found.kind) == (status.id(), status.kind) => Ok((file, found)),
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

    fn send_metadata(&mut self, pass: &mut Pass<'_>, item @ Item { path, status }: &Item) -> Result<()> {
        let pinned = self.open(item, OFlags::PATH);
        let read = pinned.and_then(|(pinned, _)| match Metadata::read(&Handle::Path(proc_path(&pinned)), status)? {
            read if self.copies_flags && status.kind == FileKind::Directory => {
                read.with_flags(&File::open(proc_path(&pinned))?)
            }
            read => Ok(read),
        });
        let metadata = self.unless_gone(pass, path, read)?;
        let settled = Stamp::of(status).filter(|_| metadata.is_some() && status.is_settled(pass.scanned));
        self.known.insert(Inode::of(status), settled, None);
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
