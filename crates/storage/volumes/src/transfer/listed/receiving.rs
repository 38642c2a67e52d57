//! The target's side of the listed files: applies the source's changes, makes them durable, or rolls them back.
//!
//! A new file gets its name when it is complete. An entry that is removed, and a copy of a file of the node that is changed, wait
//! for the outcome in a directory at the root of their mount.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use rustix::fs::{OFlags, RenameFlags};
use rustix::io::Errno;

use super::file_mark::{self, FileMark};
use crate::copies::mark::{self, CopyState};
use crate::copies::storage::{Storage, create_private_dir};
use crate::error::{At, Result, StorageError, busy, is_gone};
use crate::files::content::{BlockSize, Blocks};
use crate::files::metadata::{self, Handle, Metadata};
use crate::files::scan;
use crate::files::status::{FileKind, Status};
use crate::files::tree::{DirHandle, STAGED, join, parent, random_name};
use crate::transfer::protocol::{Change, LinkTo, Summary};
use crate::transfer::replica::{self, MANY_CHANGES, OpenFile};
use crate::transfer::stash::{self, Stashed};

/// The prefix of the directory in which entries wait. The job's ID follows.
const ASIDE: &str = ".migd-aside-";

/// Whether a name belongs to a transfer.
pub(super) fn is_internal(name: &[u8]) -> bool {
    name.starts_with(ASIDE.as_bytes())
}

/// The node's files while a job's are added to them. Dropping it keeps the changes.
pub(in crate::transfer) struct ListReplica {
    storage: Arc<Storage>,
    owner: String,
    top: DirHandle,
    blocks: Blocks,
    marking: CopyState,
    /// The open file, with its temporary name if it is new.
    file: Option<(OpenFile, Option<Vec<u8>>)>,
    /// What each changed path had before the transfer. A copy that is changed in place has no entry.
    before: BTreeMap<Vec<u8>, Before>,
    /// Those copies.
    updated: BTreeSet<Vec<u8>>,
    /// The directories for waiting entries, and the number of those.
    asides: BTreeSet<Vec<u8>>,
    waiting: u64,
    stashed: HashMap<u64, Stashed>,
    /// The changed entries if they are few, and a directory on each changed file system.
    unsynced: Option<BTreeSet<Vec<u8>>>,
    file_systems: HashMap<u64, File>,
    has_record: bool,
    /// The value of [`Storage::inspections`] unless another transfer has inspected the node meanwhile.
    inspections: u64,
}

enum Before {
    /// Nothing. Another job may come to need the new entry if it `is_common`.
    Absent {
        is_common: bool,
    },
    /// The entry that is now at this path.
    Aside(Vec<u8>),
    Directory(Box<Metadata>),
}

impl ListReplica {
    pub fn new(storage: &Arc<Storage>, owner: String, block_size: BlockSize) -> Result<ListReplica> {
        // The owner becomes part of file names.
        storage.own_file(&owner, file_record::EXTENSION)?;
        Ok(ListReplica {
            storage: Arc::clone(storage),
            owner,
            top: storage.top()?,
            blocks: Blocks::new(block_size),
            marking: CopyState::Stale,
            file: None,
            before: BTreeMap::new(),
            updated: BTreeSet::new(),
            asides: BTreeSet::new(),
            waiting: 0,
            stashed: HashMap::new(),
            unsynced: Some(BTreeSet::new()),
            file_systems: HashMap::new(),
            has_record: false,
            inspections: storage.inspections.load(Ordering::SeqCst),
        })
    }

    pub fn note_own_inspection(&mut self) {
        self.inspections += 1;
    }

    /// Stores a part of the job's record.
    pub fn record(&mut self, bytes: &[u8], is_start: bool) -> Result<()> {
        let path = self.storage.own_file(&self.owner, file_record::EXTENSION)?;
        let mut options = fs::OpenOptions::new();
        options.write(true).create(true).truncate(is_start).append(!is_start).mode(0o600);
        self.has_record = true;
        let file = create_private_dir(self.storage.directory()).and_then(|()| options.open(&path));
        file.and_then(|mut file| file.write_all(bytes)).at(|| path)
    }

    pub fn summary(&mut self, path: &[u8]) -> Result<Summary> {
        replica::summarize(&self.top, path, &mut self.blocks).at(|| self.top.shown(path))
    }

    /// Applies a change. `data` is the payload of a [`Change::Write`].
    pub fn apply(&mut self, change: &Change, data: &[u8]) -> Result<()> {
        let (result, path) = match change {
            Change::Marking(state) => {
                self.marking = *state;
                return Ok(());
            }
            Change::Stash { path, slot } => (self.stash(path, *slot), path),
            Change::Remove { path } => (self.remove(path), path),
            Change::Create { path, kind, symlink, .. } => (self.create(path, *kind, symlink), path),
            Change::Link { path, to } => (self.link(path, to), path),
            Change::Open { path, create, size } => (self.open(path, create.is_some(), *size), path),
            Change::SetMetadata { path, kind, metadata } => (self.set_metadata(path, *kind, metadata), path),
            change => {
                let (open, _) = self.file.as_mut().ok_or_else(StorageError::unexpected)?;
                let path = open.path.clone();
                let applied = open.apply(change, data);
                let closed =
                    applied.and_then(|()| if matches!(change, Change::Close(_)) { self.close() } else { Ok(()) });
                return closed.at(|| self.top.shown(&path));
            }
        };
        // The next attempt judges what another program has done meanwhile.
        let is_raced = |error: &io::Error| is_gone(error) || error.kind() == io::ErrorKind::AlreadyExists;
        result
            .map_err(|it| if is_raced(&it) { busy("another program is changing it") } else { it })
            .at(|| self.top.shown(path))
    }

    /// Makes all changes durable.
    pub fn sync(&mut self) -> Result<()> {
        let (unsynced, file_systems) = (self.unsynced.replace(BTreeSet::new()), std::mem::take(&mut self.file_systems));
        match unsynced {
            Some(paths) => {
                // A later change may have replaced an entry.
                let is_there = |path: &&Vec<u8>| {
                    let kind = scan::status(&self.top, path).map(|found| found.map(|status| status.kind));
                    matches!(kind, Ok(Some(FileKind::Regular | FileKind::Directory)) | Err(_))
                };
                replica::sync_each(&self.top, paths.iter().filter(is_there))
            }
            None => file_systems.values().try_for_each(rustix::fs::syncfs).at(|| self.top.shown(&[])),
        }
    }

    /// Undoes the changes, but keeps the copies that another job may have come to rely on.
    pub fn roll_back(mut self) -> Result<()> {
        self.discard_open_file();
        let keeps_common = self.storage.inspections.load(Ordering::SeqCst) != self.inspections;
        let (top, before) = (&self.top, std::mem::take(&mut self.before));
        let is_directory =
            |path: &[u8]| scan::status(top, path).is_ok_and(|it| it.is_some_and(|it| it.kind == FileKind::Directory));
        let mut results = Vec::new();
        for (path, before) in before.iter().rev() {
            match before {
                Before::Absent { is_common: true } if keeps_common => {}
                Before::Directory(_) if is_directory(path) => {}
                _ => results.push(remove_if_empty(top, path).at(|| top.shown(path))),
            }
        }
        for (path, before) in &before {
            let restored = match before {
                Before::Aside(aside) => rename(top, aside, path),
                Before::Directory(_) if !is_directory(path) => {
                    replica::create_entry(top, path, FileKind::Directory, &[])
                }
                _ => Ok(()),
            };
            results.push(restored.at(|| top.shown(path)));
        }
        for (path, before) in before.iter().rev() {
            if let Before::Directory(metadata) = before {
                let directory = mark::open(top, path);
                results.push(
                    directory.and_then(|it| metadata.apply_with_flags(&it, FileKind::Directory)).at(|| top.shown(path)),
                );
            }
        }
        for path in &self.updated {
            let marked = top.file(path, false).and_then(|file| file_mark::set(&file, &self.owner, CopyState::Stale));
            results
                .push(marked.or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) }).at(|| top.shown(path)));
        }
        if self.has_record {
            let record = self.storage.own_file(&self.owner, file_record::EXTENSION)?;
            results.push(fs::remove_file(&record).at(|| record));
        }
        // An entry that couldn't be restored stays in its directory.
        results.into_iter().collect::<Result<()>>().inspect_err(|_| self.asides.clear())
    }

    fn remove(&mut self, path: &[u8]) -> io::Result<()> {
        let Some(status) = scan::status(&self.top, path)? else { return Ok(()) };
        self.note_change(parent(path))?;
        if status.kind == FileKind::Directory {
            self.save_directory(path)?;
        } else if !self.before.contains_key(path) {
            let aside = self.aside(path)?;
            rename(&self.top, path, &aside)?;
            self.before.insert(path.to_vec(), Before::Aside(aside));
        }
        remove_if_empty(&self.top, path)
    }

    fn create(&mut self, path: &[u8], kind: FileKind, symlink: &[u8]) -> io::Result<()> {
        match self.top.overriding_flags(&[path], || replica::create_entry(&self.top, path, kind, symlink)) {
            // The transfer has ensured it for an open file, or another job's has copied it too.
            Err(_)
                if super::inspection::Inspected::read(&self.top, path)
                    .is_ok_and(|it| it.kind() == Some(kind) && it.link[..] == *symlink) =>
            {
                Ok(())
            }
            created => created.and_then(|()| self.note_creation(path, true)),
        }
    }

    fn set_metadata(&mut self, path: &[u8], kind: FileKind, metadata: &Metadata) -> io::Result<()> {
        if kind != FileKind::Directory {
            self.note_change(parent(path))?;
            return metadata::with_path(&self.top, path, |file| metadata.apply(file, kind));
        }
        self.save_directory(path)?;
        self.note_change(path)?;
        metadata.apply_with_flags(&mark::open(&self.top, path)?, kind)
    }

    fn stash(&mut self, path: &[u8], slot: u64) -> io::Result<()> {
        self.save_file(path)?;
        let aside = self.aside(path)?;
        stash::hard_link(&self.top, path, &aside)?;
        self.stashed.insert(slot, Stashed::Linked(aside));
        Ok(())
    }

    fn link(&mut self, path: &[u8], to: &LinkTo) -> io::Result<()> {
        match to {
            LinkTo::Path(from) => {
                if scan::status(&self.top, from)?.is_some_and(|it| it.kind == FileKind::Regular) {
                    self.save_file(from)?;
                }
                stash::hard_link(&self.top, from, path)?;
            }
            LinkTo::Stashed(slot) => {
                let stashed = self.stashed.remove(slot).ok_or(io::ErrorKind::InvalidInput)?;
                stashed.restore(&self.top, path)?;
                if let Stashed::Linked(aside) = stashed {
                    self.top.unlink(&aside, false)?;
                }
            }
        }
        self.note_creation(path, self.marking == CopyState::Stale)?;
        self.note_change(path)
    }

    fn open(&mut self, path: &[u8], is_new: bool, size: u64) -> io::Result<()> {
        let staged = is_new.then(|| random_name(STAGED).map(|name| join(parent(path), &name))).transpose()?;
        let file = match &staged {
            Some(staged) => {
                let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL;
                self.top.overriding_flags(&[staged], || self.top.open_beneath(staged, flags, 0o600))?.into()
            }
            None => {
                self.save_file(path)?;
                let file = replica::open_for_writing(&self.top, path)?;
                file_mark::set(&file, &self.owner, CopyState::Partial)?;
                file
            }
        };
        let (open, _) = self.file.insert((OpenFile::new(file, path), staged));
        // Truncating releases space preallocated beyond the end, even if the size doesn't change.
        if size == open.file.metadata()?.len() { Ok(()) } else { open.file.set_len(size) }
    }

    fn close(&mut self) -> io::Result<()> {
        let Some((OpenFile { file, path, .. }, staged)) = &self.file else { return Ok(()) };
        file_mark::set(file, &self.owner, self.marking)?;
        let (path, version) = (path.clone(), |status: Status| (status.size, status.modified));
        match staged.as_ref().map(|staged| rename(&self.top, staged, &path)) {
            Some(Err(error)) if error.kind() == io::ErrorKind::AlreadyExists => {
                // The transfer of another job may have copied the same file.
                let is_same = scan::status(&self.top, &path)?.map(version) == Some(version(Status::of(file)?));
                self.storage.inspections.fetch_add(1, Ordering::SeqCst);
                self.discard_open_file();
                return if is_same && self.marking == CopyState::Stale {
                    Ok(())
                } else {
                    Err(busy("another program has just created it"))
                };
            }
            Some(renamed) => renamed.and_then(|()| self.note_creation(&path, self.marking == CopyState::Stale))?,
            None => {}
        }
        self.file = None;
        self.note_change(&path)
    }

    fn discard_open_file(&mut self) {
        if let Some((_, Some(staged))) = self.file.take() {
            // Such a name is never copied.
            let _ = self.top.unlink(&staged, false);
        }
    }

    /// Copies a file of the node that is about to be changed in place.
    fn save_file(&mut self, path: &[u8]) -> io::Result<()> {
        if self.before.contains_key(path) || self.updated.contains(path) {
            return Ok(());
        }
        let original = self.top.file(path, false)?;
        if FileMark::read(&original, &Status::of(&original)?).is_none() {
            let aside = self.aside(path)?;
            stash::copy_with_flags(&original, &self.top, &aside)?;
            self.before.insert(path.to_vec(), Before::Aside(aside));
        } else {
            self.updated.insert(path.to_vec());
        }
        Ok(())
    }

    fn save_directory(&mut self, path: &[u8]) -> io::Result<()> {
        if !self.before.contains_key(path) {
            let directory = mark::open(&self.top, path)?;
            let metadata =
                Metadata::read(&Handle::Open(&directory), &Status::of(&directory)?)?.with_flags(&directory)?;
            self.before.insert(path.to_vec(), Before::Directory(Box::new(metadata)));
        }
        Ok(())
    }

    /// A free path on the mount of this one.
    fn aside(&mut self, path: &[u8]) -> io::Result<Vec<u8>> {
        let mut root = parent(path);
        while !root.is_empty() && !scan::status(&self.top, root)?.is_some_and(|status| status.is_mount_root) {
            root = parent(root);
        }
        let directory = join(root, format!("{ASIDE}{}", self.owner).as_bytes());
        if !self.asides.contains(&directory) {
            // A daemon that was killed may have left it.
            self.top.remove(&directory)?;
            replica::create_entry(&self.top, &directory, FileKind::Directory, &[])?;
            self.asides.insert(directory.clone());
        }
        self.waiting += 1;
        Ok(join(&directory, self.waiting.to_string().as_bytes()))
    }

    fn note_creation(&mut self, path: &[u8], is_common: bool) -> io::Result<()> {
        self.before.entry(path.to_vec()).or_insert(Before::Absent { is_common });
        self.note_change(parent(path))
    }

    /// Notes a regular file or a directory for [`ListReplica::sync`].
    fn note_change(&mut self, path: &[u8]) -> io::Result<()> {
        if let Some(status) = scan::status(&self.top, path)?.filter(|it| !self.file_systems.contains_key(&it.device)) {
            let directory = if status.kind == FileKind::Directory { path } else { parent(path) };
            self.file_systems.insert(status.device, mark::open(&self.top, directory)?);
        }
        self.unsynced.iter_mut().for_each(|paths| paths.extend([path.to_vec()]));
        self.unsynced.take_if(|paths| paths.len() > MANY_CHANGES);
        Ok(())
    }
}

impl Drop for ListReplica {
    fn drop(&mut self) {
        self.discard_open_file();
        for directory in &self.asides {
            if let Err(error) = self.top.remove(directory) {
                tracing::warn!(directory = ?self.top.shown(directory), %error, "can't delete the files that a job has replaced");
            }
        }
    }
}

/// Renames an entry to a free name.
fn rename(top: &DirHandle, from: &[u8], to: &[u8]) -> io::Result<()> {
    let ((source, old), (target, new)) = (top.open_parent(from)?, top.open_parent(to)?);
    top.overriding_flags(&[from, to], || {
        match rustix::fs::renameat_with(&source, old, &target, new, RenameFlags::NOREPLACE) {
            // NFS and ZFS lack the flag.
            Err(Errno::INVAL) if top.status(to)?.is_none() => Ok(rustix::fs::renameat(&source, old, &target, new)?),
            renamed => Ok(renamed?),
        }
    })
}

/// A directory with entries of the node's own stays.
fn remove_if_empty(top: &DirHandle, path: &[u8]) -> io::Result<()> {
    match replica::remove_entry(top, path) {
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty || is_gone(&error) => Ok(()),
        removed => removed,
    }
}
