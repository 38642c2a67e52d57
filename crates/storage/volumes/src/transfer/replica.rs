//! The target's side of one tree: applies the source's changes, makes them durable, or rolls them back.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use rustix::fs::{FallocateFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use super::delta;
use super::guard::{Alarm, Guard, Inodes, Occasion, Scrutiny};
use super::protocol::{Change, Examined, LinkTo, Summary, TreeId, TreeSpec};
use super::stash::{Stash, Stashed, hard_link};
use crate::copies::locks::Lock;
use crate::copies::lookup::Space;
use crate::copies::mark::{self, CopyState, Mark, Marker, Sealing};
use crate::copies::root::{Root, is_marked};
use crate::copies::seal::Seal;
use crate::copies::storage::{Location, Storage};
use crate::error::{At, Result, StorageError, busy};
use crate::files::content::{Blocks, Digest};
use crate::files::flags;
use crate::files::listing::Listing;
use crate::files::metadata::{self, Handle, Metadata};
use crate::files::scan::{self, Selection};
use crate::files::status::{FileKind, Status, Time};
use crate::files::tree::{DirHandle, is_within, last_name, moved, parent};
use crate::image::InodeGoal;
use crate::image::reserve_loan::Loan;

/// With more changed entries than this, one syncfs(2) is faster than an fsync(2) of each.
pub(super) const MANY_CHANGES: usize = 128;
/// Writeback of a file starts after this many bytes, so that disk I/O overlaps with the transfer.
const WRITEBACK_BYTES: u64 = 8 << 20;

/// The trees of a transfer, by their IDs.
pub(super) type Replicas<'a> = HashMap<TreeId, &'a mut Replica>;

/// A tree that the source has examined.
pub(super) struct ExaminedTree {
    pub spec: TreeSpec,
    pub root: Option<Root>,
    /// The entries that bear marks, or will.
    marked: Vec<Vec<u8>>,
    /// Whether the tree contains only its root and mount points.
    is_empty: bool,
    is_consistent: bool,
    inodes: Inodes,
    /// The state that the source's model has, if the tree is consistent.
    seal: Option<Seal>,
    /// `None` for single files, because one job may transfer several sets of them at once.
    lock: Option<Lock>,
}

impl ExaminedTree {
    pub fn examine(storage: &Arc<Storage>, spec: TreeSpec) -> Result<(ExaminedTree, Examined)> {
        let is_single = matches!(spec.selection, Selection::Files(_));
        let lock = (!is_single).then(|| storage.lock(&spec.owner)).transpose()?;
        ExaminedTree::examine_locked(storage, spec, lock)
    }

    pub fn examine_locked(storage: &Storage, spec: TreeSpec, lock: Option<Lock>) -> Result<(ExaminedTree, Examined)> {
        let is_single = matches!(spec.selection, Selection::Files(_));
        let (root, scanned) = (storage.open(&spec.location)?, Time::now());
        if root.is_none() && matches!(spec.location, Location::Image(_)) {
            storage.require_reservations()?;
        }
        // Neither an error nor a remedy may name a path at which the user finds nothing.
        root.iter().try_for_each(Root::reinstate)?;
        let (mut items, mut directories, mut marked) = (Listing::default(), Vec::new(), Vec::new());
        let (mut inodes, mut memory) = (Inodes::default(), storage.memory.share());
        if let Some(root) = &root {
            root.walk(&spec.selection, |item| {
                memory.add(last_name(&item.path)).at(|| root.shown(&[]))?;
                inodes.add(&item.status);
                marked.extend((is_single || is_marked(&item)).then(|| item.path.clone()));
                directories.extend((item.status.kind == FileKind::Directory).then(|| item.path.clone()));
                items.push(item);
                Ok(())
            })?;
        }
        let outer = match &spec.location {
            Location::Directory(_) => storage.look_up(&storage.path(&spec.location)?)?.space,
            _ => storage.own_space()?,
        };
        let (mut spaces, mut marks) = (vec![(Vec::new().into(), outer)], Vec::new());
        if let Some(Root { folder, .. }) = &root {
            for path in &directories {
                marks.extend(
                    Mark::read(folder, path).at(|| folder.shown(path))?.map(|mark| (path.clone().into(), mark)),
                );
                if marked.contains(path) && !path.is_empty() {
                    spaces.push((
                        path.clone().into(),
                        folder.descend(path).and_then(Space::of).at(|| folder.shown(path))?,
                    ));
                }
            }
        }
        let is_empty = !is_single && items.len() == marked.len();
        let examined = Examined { items, spaces, marks };
        let is_consistent = examined.is_consistent();
        let seal =
            root.as_ref().filter(|_| is_consistent).map(|root| Seal::take(root, &marked, scanned)).transpose()?;
        Ok((ExaminedTree { spec, root, marked, is_empty, is_consistent, inodes, seal, lock }, examined))
    }

    pub fn mark(&self) -> Result<Option<Mark>> {
        self.root.as_ref().map_or(Ok(None), Root::mark)
    }

    pub fn digest(&self, path: &[u8]) -> Result<Option<Digest>> {
        let digest =
            |root: &Root| root.folder.file(path, false).and_then(|file| Digest::of_file(&file)).at(|| root.shown(path));
        self.root.as_ref().map(digest).transpose()
    }

    pub fn owner(&self) -> &str {
        &self.spec.owner
    }

    /// Creates the tree if it is missing. It stays marked as partial until its last round is durable.
    pub fn accept(self, storage: &Arc<Storage>, alarm: Option<Alarm>) -> Result<Replica> {
        let ExaminedTree { spec, root, mut marked, is_empty, is_consistent, inodes, seal, lock } = self;
        let before = match &root {
            None => Before::Absent,
            Some(Root { folder, .. }) if is_empty => {
                let status = Status::of(folder).at(|| folder.shown(&[]))?;
                let read = mark::open(folder, &[])
                    .and_then(|root| Metadata::read(&Handle::Open(&root), &status)?.with_flags(&root));
                Before::Empty(read.at(|| folder.shown(&[]))?)
            }
            Some(_) => Before::Filled,
        };
        let root = root.map_or_else(|| storage.open_or_create(&spec.location), Ok)?;
        if let (Before::Absent, Location::Directory(_), Selection::AllExcept(_)) =
            (&before, &spec.location, &spec.selection)
        {
            storage.set_created(&spec.owner, Some(&root));
        }
        if marked.is_empty() && !matches!(spec.selection, Selection::Files(_)) {
            marked.push(Vec::new());
        }
        // Existing files that need no change may not be on disk yet, so sync the whole file system.
        let unsynced = match (&before, &spec.selection) {
            (Before::Filled, Selection::AllExcept(_)) => Unsynced::Many,
            _ => Unsynced::Few(marked.iter().cloned().collect()),
        };
        let is_volume =
            matches!(spec.selection, Selection::AllExcept(_)) && !matches!(spec.location, Location::Scratch(_));
        let mut guard =
            is_volume.then(|| Guard::start((storage, &spec), (&root, &marked), inodes, alarm)).transpose()?;
        guard.iter_mut().for_each(|guard| guard.seal.clone_from(&seal));
        Ok(Replica {
            storage: Arc::clone(storage),
            blocks: Blocks::new(spec.block_size),
            spec,
            root,
            before,
            marked,
            state: None,
            is_consistent,
            goal: None,
            loan: None,
            guard,
            sealing: Sealing::Open,
            created: BTreeSet::new(),
            unsynced,
            stash: Stash::default(),
            file: None,
            _lock: lock,
        })
    }
}

/// The state of the tree on the target before the transfer.
enum Before {
    Absent,
    /// An empty directory with this metadata.
    Empty(Metadata),
    Filled,
}

enum Unsynced {
    Few(BTreeSet<Vec<u8>>),
    Many,
}

/// A tree that is being written.
pub(super) struct Replica {
    storage: Arc<Storage>,
    pub spec: TreeSpec,
    /// Declared before `root`, so that it is dropped while the image is still mounted.
    goal: Option<InodeGoal>,
    loan: Option<Loan>,
    /// `None` for single files and scratch directories.
    guard: Option<Guard>,
    /// That of the next point.
    sealing: Sealing,
    pub root: Root,
    before: Before,
    marked: Vec<Vec<u8>>,
    /// The state that this transfer last wrote to the marks.
    state: Option<CopyState>,
    /// Whether the tree is a whole copy of some point in time.
    pub is_consistent: bool,
    /// Entries that the transfer added to a non-empty tree, excluding their descendants.
    created: BTreeSet<Vec<u8>>,
    unsynced: Unsynced,
    stash: Stash,
    file: Option<OpenFile>,
    blocks: Blocks,
    _lock: Option<Lock>,
}

pub(super) struct OpenFile {
    pub file: File,
    pub path: Vec<u8>,
    unwritten_bytes: u64,
}

impl Replica {
    /// Prepares for a round.
    pub fn begin(&mut self) -> Result<()> {
        self.choose_inodes()?;
        if self.state != Some(CopyState::Partial) {
            self.mark_each(|marker, file| marker.begin(file))?;
            (self.state, self.is_consistent) = (Some(CopyState::Partial), false);
            self.guard.iter_mut().for_each(|guard| guard.seal = None);
        }
        Ok(())
    }

    /// Sealing takes effect with the next point, because a shim may have changed the tree since the last.
    pub fn set_sealing(&mut self, sealing: Sealing) -> Result<()> {
        let former = std::mem::replace(&mut self.sealing, sealing);
        let Some(guard) = self.guard.as_ref().filter(|_| sealing != former) else { return Ok(()) };
        match (sealing, self.state) {
            (Sealing::Sealed, None) => guard.set_scrutiny(Scrutiny::All),
            (Sealing::Sealed, Some(_)) => {}
            (Sealing::Open, _) => {
                self.verify(Occasion::Point)?;
                self.guard.iter().for_each(|guard| guard.set_scrutiny(Scrutiny::Losses));
                // Before its first point, the copy may await a repair.
                if self.state == Some(CopyState::Stale) {
                    self.mark_each(|marker, file| marker.amend(file, |_, seal| *seal = None))?;
                }
            }
        }
        Ok(())
    }

    /// Fails if another program has changed the tree.
    pub fn verify(&mut self, occasion: Occasion) -> Result<()> {
        self.guard.as_mut().map_or(Ok(()), |guard| guard.verify(&self.storage, &self.spec, &self.root, occasion))
    }

    /// Leaves the complete tree to the job's shim, unless another program has just changed it.
    pub fn hand_over(&mut self) -> Result<()> {
        let Some(guard) = &mut self.guard else { return Ok(()) };
        guard.require_unaltered().at(|| self.root.shown(&[]))?;
        guard.set_scrutiny(Scrutiny::None);
        guard.seal = None;
        Ok(())
    }

    /// Takes the tree back from the shim.
    pub fn resume_guard(&self) {
        self.guard.iter().filter(|it| it.scrutiny() == Scrutiny::None).for_each(|it| it.set_scrutiny(Scrutiny::Losses));
    }

    /// Keeps new files from taking inode numbers that the source uses. A restore may recreate unlinked files in the
    /// volume between two rounds.
    pub fn use_spare_inodes(&mut self) -> Result<()> {
        self.choose_inodes()?;
        self.goal.as_ref().map_or(Ok(()), InodeGoal::use_spare_inodes).at(|| self.root.shown(&[]))
    }

    /// It fails for an image that could not grow with its volume, and leaves that usable.
    pub fn choose_inodes(&mut self) -> Result<()> {
        if let (None, Some(image)) = (&self.goal, &self.root.image) {
            self.goal = Some(image.inode_goal().at(|| self.root.shown(&[]))?);
        }
        Ok(())
    }

    /// Applies a change. `data` is the payload of a [`Change::Write`].
    pub fn apply(&mut self, change: &Change, data: &[u8]) -> Result<()> {
        let applied = self.borrowing(|replica| replica.try_apply(change, data));
        // The cause of a missing entry says more, and a retry repairs it.
        applied.or_else(|error| {
            self.guard.iter().try_for_each(Guard::require_unaltered).at(|| self.root.shown(&[])).and(Err(error))
        })
    }

    /// Runs `step`, and once more with a [`Loan`] if the image is full.
    fn borrowing(&mut self, mut step: impl FnMut(&mut Replica) -> Result<()>) -> Result<()> {
        let error = match step(self) {
            Err(StorageError::File { side, path, source }) if source.kind() == io::ErrorKind::StorageFull => {
                StorageError::File { side, path, source }
            }
            result => return result,
        };
        self.loan = None;
        self.loan = self.root.image.as_ref().and_then(|image| Loan::take(image).ok());
        if self.loan.is_some() { step(self) } else { Err(error) }
    }

    fn try_apply(&mut self, change: &Change, data: &[u8]) -> Result<()> {
        let (result, path) = match change {
            Change::Stash { path, slot } => (self.stash(path, *slot), path),
            Change::Remove { path } => (self.remove(path), path),
            Change::Create { path, kind, inode, symlink } => (self.create(path, *kind, *inode, symlink), path),
            Change::Link { path, to } => (self.link(path, to), path),
            Change::Rename { from, to } => (self.rename(from, to), from),
            Change::Open { path, create, size } => (self.open(path, *create, *size), path),
            Change::SetMetadata { path, kind: kind @ FileKind::Directory, metadata } => {
                self.note_change(path);
                (mark::open(&self.root.folder, path).and_then(|it| metadata.apply_with_flags(&it, *kind)), path)
            }
            Change::SetMetadata { path, kind, metadata } => {
                self.note_change(parent(path));
                (metadata::with_path(&self.root.folder, path, |file| metadata.apply(file, *kind)), path)
            }
            change => {
                let open = self.file.as_mut().ok_or_else(StorageError::unexpected)?;
                open.apply(change, data).at(|| self.root.shown(&open.path))?;
                self.file.take_if(|_| matches!(change, Change::Close(_)));
                return Ok(());
            }
        };
        result.at(|| self.root.shown(path))
    }

    /// The part of a change that is left to do, if an earlier attempt may have made it.
    pub fn remainder(&self, change: Change) -> Result<Option<Change>> {
        let exists = |path: &[u8]| self.root.folder.status(path).map(|it| it.is_some()).at(|| self.root.shown(path));
        Ok(match change {
            Change::Remove { path } if !exists(&path)? => None,
            Change::Create { path, .. } | Change::Link { path, .. } | Change::Rename { to: path, .. }
                if exists(&path)? =>
            {
                None
            }
            Change::Open { path, size, .. } if exists(&path)? => Some(Change::Open { path, create: None, size }),
            change => Some(change),
        })
    }

    /// The tree's root and its mount points.
    pub fn mount_roots(&self) -> impl Iterator<Item = &[u8]> {
        self.marked.iter().map(Vec::as_slice)
    }

    /// The root of the file system that contains an entry.
    pub fn mount_root_of(&self, path: &[u8]) -> &[u8] {
        self.marked.iter().filter(|root| is_within(path, root)).max_by_key(|root| root.len()).map_or(&[], |root| root)
    }

    /// Marks a synced tree as the volume's state at a time, as a standby copy or as the one that a job is about to use.
    pub fn reach_point(&mut self, state: CopyState, as_of: Time) -> Result<()> {
        self.goal = None;
        let sealing = self.sealing;
        let scrutiny = if sealing == Sealing::Sealed { Scrutiny::All } else { Scrutiny::Losses };
        let is_alike = self.state == Some(state) && self.guard.as_ref().is_some_and(|it| it.scrutiny() == scrutiny);
        match state {
            // The mark still reveals the changes that the guard has yet to find.
            CopyState::Stale if is_alike => {
                self.mark_each(|marker, file| marker.amend(file, |time, _| *time = as_of))?
            }
            CopyState::Stale => {
                self.guard.iter().for_each(|guard| guard.set_scrutiny(scrutiny));
                self.mark_each(|marker, file| marker.set_stale(file, as_of, sealing))?;
                if let (Some(guard), Some(since)) = (&mut self.guard, self.root.mark()?.and_then(|mark| mark.since)) {
                    guard.seal = Some(Seal::take(&self.root, &self.marked, since)?);
                }
            }
            _ => self.mark_each(|marker, file| marker.set(file, state))?,
        }
        self.loan = None;
        (self.state, self.is_consistent) = (Some(state), true);
        self.created.clear();
        Ok(())
    }

    /// Ends the transfer of a standby copy. A partial one is kept too, because it speeds up the next transfer.
    pub fn keep(mut self, as_of: Option<Time>) -> Result<()> {
        (self.file, self.goal) = (None, None);
        self.stash.clear(&self.root.folder).at(|| self.root.shown(&[]))?;
        let unused = as_of.filter(|_| self.state == Some(CopyState::Complete));
        unused.map_or(Ok(()), |as_of| self.reach_point(CopyState::Stale, as_of))?;
        if self.guard.as_ref().is_some_and(Guard::is_altered) {
            // A mark that was set after the change doesn't reveal it.
            self.mark_each(|marker, file| marker.amend(file, |_, seal| *seal = Some("broken".to_owned())))?;
        }
        Ok(())
    }

    /// Call [`Replica::begin`] again afterwards.
    pub fn set_birth_times(&mut self, times: Vec<(u64, Time)>) -> Result<()> {
        (self.file, self.goal, self.loan) = (None, None, None);
        self.root.set_birth_times(times)?;
        self.guard.iter().for_each(|guard| guard.rewatch(&self.root, &self.marked));
        Ok(())
    }

    pub fn summary(&mut self, path: &[u8]) -> Result<Summary> {
        summarize(&self.root.folder, path, &mut self.blocks).at(|| self.root.shown(path))
    }

    /// Makes all changes durable. After the last round the tree is marked as complete.
    pub fn sync(&mut self, is_last: bool) -> Result<()> {
        if self.state != Some(CopyState::Partial) {
            return Ok(());
        }
        let folder = &self.root.folder;
        match std::mem::replace(&mut self.unsynced, Unsynced::Few(BTreeSet::new())) {
            Unsynced::Few(paths) => sync_each(folder, &paths)?,
            Unsynced::Many => {
                for path in &self.marked {
                    mark::open(folder, path)
                        .and_then(|file| Ok(rustix::fs::syncfs(file)?))
                        .at(|| folder.shown(path))?;
                }
            }
        }
        if !is_last {
            return self.use_spare_inodes();
        }
        self.goal = None;
        self.mark_each(|marker, file| marker.set(file, CopyState::Complete))?;
        (self.state, self.loan) = (Some(CopyState::Complete), None);
        Ok(())
    }

    /// Removes what the transfer has created. A tree that had content stays marked as partial, and speeds up the next
    /// transfer.
    pub fn roll_back(mut self) -> Result<()> {
        (self.file, self.goal) = (None, None);
        self.stash.clear(&self.root.folder).at(|| self.root.shown(&[]))?;
        let Replica { storage, spec, root, .. } = &self;
        let is_directory = matches!(spec.location, Location::Directory(_));
        if matches!(self.before, Before::Absent) {
            storage.set_created(&spec.owner, None);
        }
        if let (Before::Filled, _) | (_, Selection::Files(_)) = (&self.before, &spec.selection)
            && !matches!(spec.location, Location::Scratch(_))
        {
            self.created.iter().try_for_each(|path| root.folder.remove(path).at(|| root.shown(path)))?;
            self.marked.retain(|path| !self.created.contains(path));
            return self.mark_each(|marker, file| marker.set(file, CopyState::Partial));
        }
        storage.delete(&spec.location, &spec.selection)?;
        storage.set_baseline(&spec.owner, &crate::Baseline::default())?;
        match &self.before {
            Before::Empty(before) if is_directory => {
                mark::open(&root.folder, &[]).and_then(|root| before.apply_with_flags(&root, FileKind::Directory))
            }
            Before::Absent if is_directory => {
                let path = storage.path(&spec.location)?;
                remove_entry(&storage.top()?, crate::copies::storage::relative(&path))
            }
            _ => Ok(()),
        }
        .at(|| root.shown(&[]))
    }

    /// Updates the marks. Only a volume's marks must be durable: an unmarked single file is merely not overwritten when
    /// its job returns.
    fn mark_each(&mut self, set: impl Fn(&Marker<'_>, &File) -> io::Result<()>) -> Result<()> {
        self.borrowing(|replica| replica.try_marking(&set))
    }

    fn try_marking(&self, set: &impl Fn(&Marker<'_>, &File) -> io::Result<()>) -> Result<()> {
        let marker = Marker { owner: &self.spec.owner, node: self.storage.node() };
        for path in &self.marked {
            let marked = mark::open(&self.root.folder, path).and_then(|file| set(&marker, &file).map(|()| file));
            match (&self.spec.location, &self.spec.selection) {
                (Location::Scratch(_), _) | (_, Selection::Files(_)) => {}
                _ => marked.and_then(|file| file.sync_all()).at(|| self.root.shown(path))?,
            }
        }
        Ok(())
    }

    fn note_change(&mut self, path: &[u8]) {
        match &mut self.unsynced {
            Unsynced::Few(paths)
                if paths.len() < MANY_CHANGES || matches!(self.spec.selection, Selection::Files(_)) =>
            {
                paths.insert(path.to_vec());
            }
            _ => self.unsynced = Unsynced::Many,
        }
    }

    /// Creates an entry by calling `make`. In a managed volume, the entry must get this inode number.
    fn add<T>(
        &mut self,
        path: &[u8],
        inode: Option<u64>,
        mut make: impl FnMut(&DirHandle) -> io::Result<T>,
    ) -> io::Result<T> {
        let goal = self.goal.as_ref().zip(inode);
        goal.map_or(Ok(()), |(goal, inode)| goal.set(inode))?;
        let folder = &self.root.folder;
        let made = folder.overriding_flags(&[path], || make(folder))?;
        let status = scan::status(folder, path)?;
        self.guard.iter().zip(&status).for_each(|(guard, status)| guard.add(status));
        let is_wrong = goal.is_some_and(|(_, inode)| status.is_none_or(|status| status.inode != inode));
        let is_single = matches!(self.spec.selection, Selection::Files(_));
        let mut above = std::iter::successors(Some(parent(path)), |path| (!path.is_empty()).then(|| parent(path)));
        if (is_single || matches!(self.before, Before::Filled)) && !above.any(|above| self.created.contains(above)) {
            self.created.insert(path.to_vec());
        }
        if is_single {
            self.marked.push(path.to_vec());
        }
        self.note_change(parent(path));
        if is_wrong { Err(busy("its inode number is still in use by a deleted file")) } else { Ok(made) }
    }

    fn remove(&mut self, path: &[u8]) -> io::Result<()> {
        self.note_change(parent(path));
        self.created.remove(path);
        self.marked.retain(|marked| marked != path);
        if let Unsynced::Few(paths) = &mut self.unsynced {
            paths.remove(path);
        }
        if let Some((guard, status)) = self.guard.as_ref().zip(scan::status(&self.root.folder, path)?) {
            guard.remove(&status);
        }
        remove_entry(&self.root.folder, path)
    }

    fn stash(&mut self, path: &[u8], slot: u64) -> io::Result<()> {
        let stashed = Stashed::take_from(&self.root.folder, path)?;
        if let (Some(guard), Stashed::Linked(name)) = (&self.guard, &stashed) {
            scan::status(&self.root.folder, name)?.iter().for_each(|status| guard.add(status));
        }
        self.stash.put(slot, stashed);
        Ok(())
    }

    fn rename(&mut self, from: &[u8], to: &[u8]) -> io::Result<()> {
        let folder = &self.root.folder;
        let ((source, old), (target, new)) = (folder.open_parent(from)?, folder.open_parent(to)?);
        folder.overriding_flags(&[from, to], || Ok(rustix::fs::renameat(&source, old, &target, new)?))?;
        let follow = |paths: &mut BTreeSet<Vec<u8>>| {
            *paths = std::mem::take(paths).into_iter().map(|path| moved(&path, from, to).unwrap_or(path)).collect();
        };
        follow(&mut self.created);
        if let Unsynced::Few(paths) = &mut self.unsynced {
            follow(paths);
        }
        self.note_change(parent(from));
        self.note_change(parent(to));
        Ok(())
    }

    fn create(&mut self, path: &[u8], kind: FileKind, inode: u64, symlink: &[u8]) -> io::Result<()> {
        self.add(path, Some(inode), |folder| match create_entry(folder, path, kind, symlink) {
            // The scan leaves out an empty lost+found.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.ends_with(b"lost+found") => Ok(()),
            made => made,
        })
    }

    fn open(&mut self, path: &[u8], create: Option<u64>, size: u64) -> io::Result<()> {
        let flags = OFlags::WRONLY | OFlags::NOCTTY | OFlags::CREATE | OFlags::EXCL;
        let file = match create {
            Some(_) => self.add(path, create, |folder| folder.open_beneath(path, flags, 0o600))?.into(),
            None => open_for_writing(&self.root.folder, path)?,
        };
        if create.is_some() && matches!(self.spec.selection, Selection::Files(_)) {
            // Marking a single file is best effort; see `mark_each`.
            let _ = Marker { owner: &self.spec.owner, node: self.storage.node() }.begin(&file);
        }
        // Truncating releases space preallocated beyond the end, even if the size doesn't change.
        if size != create.map_or_else(|| file.metadata().map(|found| found.len()), |_| Ok(0))? {
            file.set_len(size)?;
        }
        self.note_change(path);
        self.file = Some(OpenFile::new(file, path));
        Ok(())
    }

    fn link(&mut self, path: &[u8], to: &LinkTo) -> io::Result<()> {
        match to {
            LinkTo::Path(from) => self.add(path, None, |folder| hard_link(folder, from, path))?,
            LinkTo::Stashed(slot) => {
                let stashed = self.stash.take(*slot)?;
                if let Err(error) = self.add(path, None, |folder| stashed.restore(folder, path)) {
                    self.stash.put(*slot, stashed);
                    return Err(error);
                }
                // A file that was copied to another file system loses its last name.
                if let Stashed::Linked(name) = stashed {
                    self.remove(&name)?;
                }
                self.note_change(&[]);
            }
        }
        // Symbolic links and special files can't be opened; they are durable with their directory.
        if self.root.folder.status(path)?.is_some_and(|status| FileType::from_raw_mode(status.st_mode).is_file()) {
            self.note_change(path);
        }
        Ok(())
    }
}

impl OpenFile {
    pub fn new(file: File, path: &[u8]) -> OpenFile {
        OpenFile { file, path: path.to_vec(), unwritten_bytes: 0 }
    }

    pub fn apply(&mut self, change: &Change, data: &[u8]) -> io::Result<()> {
        match *change {
            Change::Write { at, length } => {
                self.file.write_all_at(data, at)?;
                self.unwritten_bytes += length;
                if self.unwritten_bytes >= WRITEBACK_BYTES {
                    self.unwritten_bytes = 0;
                    sys::fs::extents::start_writeback(self.file.as_fd())?;
                }
                Ok(())
            }
            Change::Punch { at, length } => {
                match rustix::fs::fallocate(
                    &self.file,
                    FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                    at,
                    length,
                ) {
                    Err(Errno::OPNOTSUPP) if length <= crate::files::content::BlockSize::MAX.bytes() => {
                        self.file.write_all_at(&vec![0; length as usize], at)
                    }
                    punched => Ok(punched?),
                }
            }
            Change::Truncate { size } => self.file.set_len(size),
            Change::Allocate { at, length } => {
                match rustix::fs::fallocate(&self.file, FallocateFlags::KEEP_SIZE, at, length) {
                    Err(Errno::OPNOTSUPP) => Ok(()),
                    allocated => Ok(allocated?),
                }
            }
            Change::Close(ref metadata) => metadata.apply_with_flags(&self.file, FileKind::Regular),
            _ => Err(io::ErrorKind::InvalidInput.into()),
        }
    }
}

/// The state of a regular file.
pub(super) fn summarize(folder: &DirHandle, path: &[u8], blocks: &mut Blocks) -> io::Result<Summary> {
    let file = File::from(folder.open_beneath(path, OFlags::RDONLY | OFlags::NOATIME, 0)?);
    let status = Status::of(&file)?;
    let data_bytes = blocks.begin(&file, status.size)?;
    let mut hashes = Vec::new();
    while let Some(block) = blocks.next(&file)? {
        hashes.push((block.at, block.digest()));
    }
    let metadata = Some(Metadata::read(&Handle::Open(&file), &status)?.with_flags(&file)?.digest());
    let preallocated = delta::preallocated(&file, &status, data_bytes)?;
    Ok(Summary { size: status.size, hashes, metadata, preallocated })
}

/// Makes regular files and directories durable.
pub(super) fn sync_each<'a>(folder: &DirHandle, paths: impl IntoIterator<Item = &'a Vec<u8>>) -> Result<()> {
    let open = |path| Ok((mark::open(folder, path).at(|| folder.shown(path))?, path));
    for paths in Vec::from_iter(paths).chunks(MANY_CHANGES) {
        let files = paths.iter().map(|path| open(&path[..])).collect::<Result<Vec<_>>>()?;
        // Start writeback of all files before waiting for any.
        for (file, path) in &files {
            sys::fs::extents::start_writeback(file.as_fd()).at(|| folder.shown(path))?;
        }
        files.iter().try_for_each(|(file, path)| file.sync_all().at(|| folder.shown(path)))?;
    }
    Ok(())
}

/// Opens a file even if flags protect it. [`Change::Close`] sets them again.
pub(super) fn open_for_writing(folder: &DirHandle, path: &[u8]) -> io::Result<File> {
    let open = || Ok(folder.open_beneath(path, OFlags::WRONLY | OFlags::NOCTTY, 0)?.into());
    open().or_else(|error: io::Error| match error.kind() {
        io::ErrorKind::PermissionDenied => flags::lift(&folder.file(path, false)?).and_then(|_| open()),
        _ => Err(error),
    })
}

/// Creates an empty entry that only root can use until it gets its metadata.
pub(super) fn create_entry(folder: &DirHandle, path: &[u8], kind: FileKind, symlink: &[u8]) -> io::Result<()> {
    let (directory, name) = folder.open_parent(path)?;
    let node = |kind, device| rustix::fs::mknodat(&directory, name, kind, Mode::from_raw_mode(0o600), device);
    Ok(match kind {
        FileKind::Directory => rustix::fs::mkdirat(&directory, name, Mode::from_raw_mode(0o700)),
        FileKind::Symlink => rustix::fs::symlinkat(symlink, &directory, name),
        FileKind::Regular => node(FileType::RegularFile, 0),
        FileKind::Fifo => node(FileType::Fifo, 0),
        FileKind::Socket => node(FileType::Socket, 0),
        FileKind::CharacterDevice(device) => node(FileType::CharacterDevice, device),
        FileKind::BlockDevice(device) => node(FileType::BlockDevice, device),
    }?)
}

/// Removes a file or an empty directory. One that is gone already is no error.
pub(super) fn remove_entry(folder: &DirHandle, path: &[u8]) -> io::Result<()> {
    let removed = match folder.unlink(path, false) {
        Err(error) if error.kind() == io::ErrorKind::IsADirectory => folder.unlink(path, true),
        removed => removed,
    };
    removed.or_else(|error| if error.kind() == io::ErrorKind::NotFound { Ok(()) } else { Err(error) })
}
