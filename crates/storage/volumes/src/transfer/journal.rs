//! A redo log that takes a standby's trees from one consistent point to the next, also across a power failure.
//!
//! A standby copy is needed just when its source has died, which may be in the middle of a refresh. If a refresh wrote to
//! the trees directly, the copy could then have a database's new data file with its old log: a state that the volume
//! never had.
//!
//! So changes are appended to `ID.journal` while the trees stay as they are. Writing `ID.commit` commits them.
//! Only then are the trees marked as partial, changed, synced and marked again, and both files are deleted. An
//! interruption before the commit leaves the old point, and after it the standby node completes the new one alone.
//!
//! # Invariants
//!
//! * A run of removals can be repeated from its start, and so can a run of other changes, but not a mixture. A rename is
//!   a run of its own. So the trees are synced between two runs, and the commit file records where the next one starts.
//! * A journal is committed only if it [fits](super::fit).
//! * A commit file is durably gone before anything else changes its trees.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

use super::connection::BUFFER_BYTES;
use super::fit::{Amount, Ledger, Room};
use super::frame::{receive, send};
use super::names::Names;
use super::protocol::{Change, LinkTo, TreeId, TreeSpec};
use super::replica::{ExaminedTree, Replica, Replicas};
use crate::copies::mark::{CopyState, Sealing};
use crate::copies::storage::{Storage, create_private_dir};
use crate::error::{At, Result, StorageError};
use crate::files::content::BlockSize;
use crate::files::status::{FileKind, Time};
use crate::files::tree::join;
use crate::image::disk::DiskUsage;

const COMMIT: &str = "commit";
const JOURNAL: &str = "journal";
/// After this many bytes, the journal's writeback starts and the disk's free space is checked.
const STEP_BYTES: u64 = 8 << 20;

/// The changes since the last point.
pub(super) struct Journal {
    path: PathBuf,
    file: BufWriter<File>,
    unchecked_bytes: u64,
    is_empty: bool,
    /// The most that the changes can need.
    demand: Amount,
    /// For each name that the changes link, the name that its file has in the unchanged tree.
    origins: Names<Vec<u8>>,
    /// The temporary names of renamed files, by slot.
    stashed: HashMap<u64, ByteBuf>,
}

/// The content of a commit file.
#[derive(Serialize, Deserialize)]
struct Commit {
    trees: Vec<(TreeId, TreeSpec)>,
    /// A time at which the source had no later state than the one that the changes lead to.
    as_of: Time,
    /// The offset in the journal up to which the changes are durable in the trees.
    applied: u64,
}

/// The kinds of changes that can be repeated together.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Run {
    Removals,
    Rename,
    Others,
}

impl Run {
    fn of(change: &Change) -> Run {
        match change {
            Change::Remove { .. } => Run::Removals,
            Change::Rename { .. } => Run::Rename,
            _ => Run::Others,
        }
    }
}

impl Journal {
    /// Starts the journal of a transfer that holds the lock of the volume `owner`.
    pub fn create(storage: &Storage, owner: &str) -> Result<Journal> {
        let path = storage.own_file(owner, JOURNAL)?;
        let create = || {
            create_private_dir(storage.directory())?;
            remove_commit(&path)?;
            let file = File::options().read(true).write(true).create(true).truncate(true).mode(0o600).open(&path)?;
            host::durable::sync_entry(&path).map(|()| BufWriter::with_capacity(BUFFER_BYTES, file))
        };
        let (file, (origins, stashed)) = (create().at(|| path.clone())?, Default::default());
        Ok(Journal { path, file, unchecked_bytes: 0, is_empty: true, demand: Amount::default(), origins, stashed })
    }

    /// Appends a change of a tree. A stashed file becomes an ordinary link, which outlasts a power failure.
    pub fn append(&mut self, (id, replica): (TreeId, &Replica), change: Change, data: &[u8]) -> Result<()> {
        let change = match change {
            Change::Stash { path, slot } => {
                let name = format!(".migd-stash-{slot}-{}", replica.spec.owner);
                let name = ByteBuf::from(join(replica.mount_root_of(&path), name.as_bytes()));
                self.stashed.insert(slot, name.clone());
                Change::Link { path: name, to: LinkTo::Path(path) }
            }
            Change::Link { path, to: LinkTo::Stashed(slot) } => {
                let name = self.stashed.get(&slot).ok_or_else(StorageError::unexpected)?;
                Change::Link { path, to: LinkTo::Path(name.clone()) }
            }
            // Directories come last in a round, and a round with stashed files has at least the root.
            change @ Change::SetMetadata { kind: FileKind::Directory, .. } => {
                for path in std::mem::take(&mut self.stashed).into_values() {
                    self.write(id, &Change::Remove { path }, &[]).at(|| self.path.clone())?;
                }
                change
            }
            change => change,
        };
        match &change {
            Change::Link { path, to: LinkTo::Path(from) } => {
                drop(self.origins.added.insert((id, path.to_vec()), self.origin(id, from)))
            }
            Change::Rename { from, to } => self.origins.rename(id, from, to),
            _ => {}
        }
        self.write(id, &change, data).at(|| self.path.clone())
    }

    /// The name in the unchanged tree of a file whose content has no changes yet.
    pub fn origin(&self, id: TreeId, path: &[u8]) -> Vec<u8> {
        self.origins.added.get(&(id, path.to_vec())).cloned().unwrap_or_else(|| self.origins.original(id, path))
    }

    /// Makes the changes so far durable, so that little is left for the commit.
    pub fn sync(&mut self) -> Result<()> {
        self.file.flush().and_then(|()| self.file.get_ref().sync_data()).at(|| self.path.clone())
    }

    /// Commits the changes, calls `on_commit`, applies them, and gives all trees this state.
    pub fn commit(
        &mut self,
        replicas: &mut Replicas<'_>,
        (state, as_of): (CopyState, Time),
        room: Room,
        on_commit: &dyn Fn(Time),
    ) -> Result<()> {
        if self.is_empty && replicas.values().all(|replica| replica.is_consistent) {
            replicas.values_mut().try_for_each(|replica| replica.reach_point(state, as_of))?;
            on_commit(as_of);
            return Ok(());
        }
        replicas.values_mut().try_for_each(|replica| replica.choose_inodes())?;
        self.sync()?;
        // The trees without an earlier point have been changed directly.
        replicas.values_mut().try_for_each(|replica| replica.sync(false))?;
        self.require_fit(replicas, room)?;
        let trees = replicas.iter().map(|(id, replica)| (*id, replica.spec.clone())).collect();
        let commit = Commit { trees, as_of, applied: 0 };
        commit.write(&self.path)?;
        on_commit(as_of);
        commit.apply(&self.path, replicas, state, false)?;
        (self.is_empty, self.demand, self.origins) = (true, Amount::default(), Names::default());
        self.file.rewind().and_then(|()| self.file.get_ref().set_len(0)).at(|| self.path.clone())
    }

    fn require_fit(&self, replicas: &Replicas<'_>, room: Room) -> Result<()> {
        let mut ledger = Ledger::new(replicas, &self.path, room)?;
        if ledger.has_room(self.demand) {
            return Ok(());
        }
        let failed = || self.path.clone();
        let mut file = BufReader::new(File::open(&self.path).at(failed)?);
        while let Some((id, change)) = receive::<(TreeId, Change)>(&mut file).at(failed)? {
            if let Change::Write { length, .. } = change {
                file.seek_relative(length.cast_signed()).at(failed)?;
            }
            ledger.follow(id, &change)?;
        }
        ledger.finish()
    }

    fn write(&mut self, id: TreeId, change: &Change, data: &[u8]) -> io::Result<()> {
        self.is_empty = false;
        self.demand.add(change);
        send(&mut self.file, &(id, change))?;
        if let Change::Write { length, .. } = change {
            self.file.write_all(data)?;
            self.unchecked_bytes += length;
        }
        if self.unchecked_bytes >= STEP_BYTES {
            self.unchecked_bytes = 0;
            sys::fs::extents::start_writeback(std::os::fd::AsFd::as_fd(self.file.get_ref()))?;
            require_space(&self.path, STEP_BYTES)?;
        }
        Ok(())
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        if self.path.with_extension(COMMIT).try_exists().is_ok_and(|exists| !exists) {
            // Otherwise `recover` removes it.
            let _ = fs::remove_file(&self.path);
        }
    }
}

impl Commit {
    fn write(&self, journal: &Path) -> Result<()> {
        let (path, mut bytes) = (journal.with_extension(COMMIT), Vec::new());
        send(&mut bytes, self).and_then(|()| host::durable::replace(&path, &bytes)).at(|| path)
    }

    /// With `is_repeated`, some of the changes may have been made already.
    fn apply(mut self, journal: &Path, replicas: &mut Replicas<'_>, state: CopyState, is_repeated: bool) -> Result<()> {
        let failed = || journal.to_owned();
        let mut file = BufReader::with_capacity(BUFFER_BYTES, File::open(journal).at(failed)?);
        file.seek(SeekFrom::Start(self.applied)).at(failed)?;
        replicas.values_mut().try_for_each(|replica| replica.begin())?;
        let (mut data, mut former) = (Vec::new(), None);
        loop {
            let offset = file.stream_position().at(failed)?;
            let Some((id, change)) = receive::<(TreeId, Change)>(&mut file).at(failed)? else { break };
            if let Change::Write { length, .. } = change {
                data.resize(length.min(BlockSize::MAX.bytes()) as usize, 0);
                file.read_exact(&mut data).at(failed)?;
            }
            let run = Run::of(&change);
            if former.replace(run).is_some_and(|former| former != run || run == Run::Rename) {
                replicas.values_mut().try_for_each(|replica| replica.sync(false))?;
                self.applied = offset;
                self.write(journal)?;
            }
            let replica = replicas.get_mut(&id).ok_or_else(StorageError::unexpected)?;
            if let Some(change) = if is_repeated { replica.remainder(change)? } else { Some(change) } {
                replica.apply(&change, &data)?;
            }
        }
        replicas.values_mut().try_for_each(|replica| replica.sync(false))?;
        replicas.values_mut().try_for_each(|replica| replica.reach_point(state, self.as_of))?;
        remove_commit(journal).at(failed)
    }
}

/// Completes the committed refreshes of standby copies that were interrupted, and discards the others. Call it before a
/// copy's state matters. The copies of a refresh that can't be completed stay partial.
pub fn recover(storage: &Arc<Storage>) {
    static RECOVERING: Mutex<()> = Mutex::new(());
    let _alone = RECOVERING.lock().unwrap_or_else(PoisonError::into_inner);
    let paths = fs::read_dir(storage.directory()).into_iter().flatten().flatten().map(|entry| entry.path());
    for journal in paths.filter(|path| path.extension().is_some_and(|extension| extension == JOURNAL)) {
        let owner = journal.file_stem().unwrap_or_default().to_string_lossy();
        // A transfer in progress holds the lock.
        let Some(lock) = storage.try_lock(&owner) else { continue };
        if let Err(error) = complete(storage, &journal, &owner) {
            tracing::error!(%error, "can't complete the interrupted refresh of a standby copy");
        }
        if let Err(error) = remove_commit(&journal).and_then(|()| fs::remove_file(&journal)) {
            tracing::error!(?journal, %error, "can't remove a standby copy's journal");
        }
        drop(lock);
    }
}

fn complete(storage: &Arc<Storage>, journal: &Path, locked: &str) -> Result<()> {
    let path = journal.with_extension(COMMIT);
    let commit = match File::open(&path).and_then(|mut file| receive::<Commit>(&mut file)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.and_then(|commit| commit.ok_or(io::ErrorKind::UnexpectedEof.into())).at(|| path.clone())?,
    };
    let mut opened = Vec::new();
    for (id, spec) in &commit.trees {
        let lock = (spec.owner != locked).then(|| storage.lock(&spec.owner)).transpose()?;
        let (tree, _) = ExaminedTree::examine_locked(storage, spec.clone(), lock)?;
        // An unmounted disk shows as an empty directory.
        if tree.mark()?.is_none_or(|mark| mark.owner != spec.owner) {
            return Err(io::ErrorKind::NotFound).at(|| storage.path(&spec.location).unwrap_or_default());
        }
        let mut replica = tree.accept(storage, None)?;
        replica.set_sealing(Sealing::Sealed)?;
        opened.push((*id, replica));
    }
    commit.apply(journal, &mut opened.iter_mut().map(|(id, replica)| (*id, replica)).collect(), CopyState::Stale, true)
}

fn remove_commit(journal: &Path) -> io::Result<()> {
    let path = journal.with_extension(COMMIT);
    match fs::remove_file(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| host::durable::sync_entry(&path)),
    }
}

fn require_space(path: &Path, bytes: u64) -> io::Result<()> {
    let disk = DiskUsage::of(path)?;
    if disk.lacks(bytes.saturating_add(disk.margin_bytes())) { Err(rustix::io::Errno::NOSPC.into()) } else { Ok(()) }
}
