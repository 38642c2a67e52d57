//! Copies directory trees to a target, in incremental rounds while the job runs and a last round while it is paused.
//!
//! The source drives a [`Transfer`]: it inspects the target, plans what to copy, runs rounds, and commits or aborts.
//! The target calls [`serve`].
//!
//! | module | contents |
//! | --- | --- |
//! | `protocol`, `connection` | the messages, and the source's end of the connection |
//! | `conflict` | whether the target's tree may be overwritten, and whether there is space |
//! | `mirror`, `scope`, `work`, `renames`, `delta` | the source's side of a tree: change detection, renames and links, block differences |
//! | `model`, `known` | its knowledge of the target's names and files |
//! | `changes` | copies only what differs from a copy that is in use |
//! | `listed` | both sides of the files that aren't in a tree |
//! | `exposure` | whether the target would let other users at the files |
//! | `identity` | the device number and birth times that an image has on the target |
//! | `receiver`, `replica`, `stash` | the target's side of the transfer, and of a tree |
//! | `standby`, `pause` | the source's side of a transfer that keeps a standby copy, and the limit of its pauses |
//! | `journal`, `fit`, `names` | the target's side of it, and whether its changes fit |
//! | `guard`, `repair` | notice and undo the changes that other programs make to the target's tree |
//!
//! # Invariants
//!
//! * Planning changes no data at the target.
//! * Data that exists only on the target is never overwritten, unless it was saved elsewhere.
//! * A point or a last round fails if another program has changed the target's tree.
//! * When a round returns, its changes are durable at the target. A tree is marked as partial from before its first
//!   change until then.
//! * A transfer keeps a few hundred bytes for each entry. Planning fails if the daemon has no room for that.
//! * An aborted transfer leaves nothing that it has created.

mod changes;
mod conflict;
mod connection;
mod delta;
mod exposure;
mod fit;
mod frame;
mod guard;
mod identity;
mod journal;
mod known;
mod listed;
mod mirror;
mod model;
mod names;
mod pause;
mod protocol;
mod receiver;
mod renames;
mod repair;
mod replica;
mod scope;
mod standby;
mod stash;
mod work;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io::{self, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_bytes::ByteBuf;

pub use conflict::Conflict;
pub(crate) use identity::TargetIdentity;
pub use journal::recover;
pub use listed::{Claim, ListSpec, Purpose, Refusal};
pub use receiver::{StandbyEvent, Undecided, serve, serve_standby};
pub use standby::Backlog;

use crate::copies::allowance::Share;
use crate::copies::lookup::Lookup;
use crate::copies::root::Root;
use crate::copies::storage::{Location, Storage, relative};
use crate::error::{At, Result, StorageError};
use crate::files::content::{BlockSize, Digest};
use crate::files::leases::Leases;
use crate::files::listing::Listing;
use crate::files::metadata::{self, Metadata};
use crate::files::scan::{Item, Selection};
use crate::files::sharing::Probe;
use crate::files::status::{FileKind, Status};
use crate::files::tree::last_name;
use crate::files::users::User;
use conflict::Needs;
use connection::Connection;
use listed::Listed;
use mirror::Mirror;
use protocol::{Examined, Request, Response, TreeId, TreeSpec};
use standby::{Journaling, Points};

/// Files whose digests are compared in one request.
const COMPARE_BATCH: usize = 256;
/// A round that is shorter than this leaves little for a pause.
const SHORT_ROUND: Duration = Duration::from_millis(30);
const CONVERGING_ROUNDS_MAX: usize = 10;

/// Statistics of one round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Round {
    /// Entries whose status the source has read.
    pub scanned: u64,
    /// Regular files that were new or had changed.
    pub files: u64,
    /// Bytes that the source has read to find the changes.
    pub read_bytes: u64,
    /// Bytes on the connection, in both directions.
    pub sent_bytes: u64,
}

/// The source's side of a transfer.
pub struct Transfer {
    connection: Connection,
    storage: Arc<Storage>,
    /// Directories in which a probe was tried, and whether they are shared.
    probed: HashMap<PathBuf, bool>,
    examined: usize,
    mirrors: Vec<Mirror>,
    listed: Option<Box<Listed>>,
    /// Entries to create at the target, parents first.
    missing: BTreeMap<PathBuf, Request>,
    needs: Needs,
    memory: Share,
    exposure: exposure::Exposure,
    outdated_bytes: u64,
    tracks_changes: bool,
    has_target_of_0_5: bool,
    repairs: bool,
    rescued: Vec<PathBuf>,
    flagged: Option<PathBuf>,
    journaling: Journaling,
    points: Points,
}

/// Inspecting the target. These methods fail if a file can't be read on either node, or the connection breaks.
impl Transfer {
    /// Begins a transfer from `storage` to the target that [serves](serve) the other end of `stream`.
    pub fn new(stream: impl Read + Write + Send + 'static, storage: &Arc<Storage>) -> Transfer {
        Transfer {
            connection: Connection::new(Box::new(stream)),
            storage: Arc::clone(storage),
            probed: HashMap::new(),
            examined: 0,
            mirrors: Vec::new(),
            listed: None,
            missing: BTreeMap::new(),
            needs: Needs::default(),
            memory: storage.memory.share(),
            exposure: Default::default(),
            outdated_bytes: 0,
            tracks_changes: true,
            has_target_of_0_5: false,
            repairs: false,
            rescued: Vec::new(),
            flagged: None,
            journaling: Journaling::None,
            points: Points::default(),
        }
    }

    /// Restricts the transfer to what a target of release 0.5 knows: no flags, renames, seals or repairs.
    pub fn assume_target_of_0_5(&mut self) {
        self.has_target_of_0_5 = true;
    }

    /// See [`Transfer::assume_target_of_0_5`].
    pub fn has_target_of_0_5(&self) -> bool {
        self.has_target_of_0_5
    }

    /// Looks up paths on the target.
    pub fn look_up(&mut self, paths: &[&Path]) -> Result<Vec<Lookup>> {
        match self.connection.call(&Request::Look(paths.iter().map(|path| bytes(path)).collect()))? {
            Response::Lookups(lookups) if lookups.len() == paths.len() => Ok(lookups),
            _ => Err(StorageError::unexpected()),
        }
    }

    /// Looks up one path on the target.
    pub fn look_up_one(&mut self, path: &Path) -> Result<Lookup> {
        self.look_up(&[path])?.pop().ok_or_else(StorageError::unexpected)
    }

    /// Lists a directory on the target.
    pub fn children(&mut self, path: &Path) -> Result<Vec<Item>> {
        match self.connection.call(&Request::Children(bytes(path)))? {
            Response::Children(items) => Ok(items),
            _ => Err(StorageError::unexpected()),
        }
    }

    /// Finds a process on the target that uses one of these target files.
    pub fn find_user(&mut self, files: impl IntoIterator<Item = Status>) -> Result<Option<User>> {
        let files: Vec<_> = files.into_iter().map(|status| (status.device, status.inode)).collect();
        if files.is_empty() {
            return Ok(None);
        }
        match self.connection.call(&Request::FindUser(files))? {
            Response::User(user) => Ok(user),
            _ => Err(StorageError::unexpected()),
        }
    }

    /// The identities of files in the planned image of the volume `owner`.
    /// `overlay` is the device number of the container's root, if the image is a writable layer.
    pub fn identify(&mut self, owner: &str, paths: &[PathBuf], overlay: Option<u64>) -> Result<Vec<TargetIdentity>> {
        let mirror =
            self.mirrors.iter().find(|mirror| mirror.spec.owner == owner).ok_or_else(StorageError::unexpected)?;
        match self.connection.call(&Request::Identify(
            mirror.id,
            paths.iter().map(|path| bytes(path)).collect(),
            overlay,
        ))? {
            Response::Identities(found) if found.len() == paths.len() => Ok(found),
            _ => Err(StorageError::unexpected()),
        }
    }

    /// Whether both nodes have a regular file with the same content at this path.
    pub fn is_equal(&mut self, path: &Path) -> Result<bool> {
        let storage = Arc::clone(&self.storage);
        Ok(self.first_unequal(None, &[bytes(path)], |_| storage.digest(path))?.is_none())
    }

    /// Whether the directory `theirs` on the target has the same entries as `ours`, by [`Status::is_alike`]. The target
    /// keeps the lock of `owner` until the transfer ends.
    pub fn is_alike(&mut self, owner: &str, ours: &Path, theirs: &Path) -> Result<bool> {
        let root = self.open(&Location::directory(ours))?;
        let (.., ours, theirs) = self.examine(owner, &root, &Location::directory(theirs), Selection::all())?;
        let is_alike = |(one, other): (Item, Item)| one.path == other.path && one.status.is_alike(&other.status);
        Ok(ours.len() == theirs.items.len() && ours.iter().zip(theirs.items.iter()).all(is_alike))
    }

    /// Whether it is proven that a path leads to the same file on both nodes. `ours` and `theirs` are its lookups.
    ///
    /// One probe covers everything beneath the deeper of the two nodes' last mount points on the path.
    pub fn is_shared(&mut self, path: &Path, ours: &Lookup, theirs: &Lookup) -> Result<bool> {
        Ok(self.probe(path, ours, theirs)? == Some(true))
    }

    /// `None` if the source can't create a probe.
    fn probe(&mut self, path: &Path, ours: &Lookup, theirs: &Lookup) -> Result<Option<bool>> {
        let depth = ours.mount_depth.max(theirs.mount_depth);
        if ours.is_diverted || theirs.is_diverted || depth > theirs.existing_depth {
            return Ok(Some(false));
        }
        let mut directories: Vec<&Path> = path.ancestors().collect();
        directories.reverse();
        let top = self.storage.top()?;
        // Probe the outermost directory that the source can write to.
        for directory in directories.into_iter().take(ours.existing_depth + 1).skip(depth) {
            if let Some(is_shared) = self.probed.get(directory) {
                return Ok(Some(*is_shared));
            }
            let Ok(probe) = Probe::create(&top, relative(directory)) else { continue };
            self.connection.confirm(&Request::TakeProbe(probe.path.clone().into()))?;
            return Ok(Some(*self.probed.entry(directory.to_owned()).or_insert(probe.was_removed())));
        }
        Ok(None)
    }

    /// The index of the first of these files whose content differs. Both nodes read at the same time.
    fn first_unequal(
        &mut self,
        tree: Option<TreeId>,
        paths: &[ByteBuf],
        digest: impl Fn(&[u8]) -> Result<Option<Digest>>,
    ) -> Result<Option<usize>> {
        for (number, batch) in paths.chunks(COMPARE_BATCH).enumerate() {
            self.connection.begin(&Request::Digests(tree, batch.to_vec()))?;
            let ours = batch.iter().map(|path| digest(path)).collect::<Result<Vec<_>>>();
            let Response::Digests(theirs) = self.connection.response()? else { return Err(StorageError::unexpected()) };
            let differs = |(index, ours): (usize, &Option<Digest>)| ours.is_none() || theirs.get(index) != Some(ours);
            if let Some(index) = ours?.iter().enumerate().position(differs) {
                return Ok(Some(number * COMPARE_BATCH + index));
            }
        }
        Ok(None)
    }
}

/// Planning, which changes nothing at the target. Errors are as above.
impl Transfer {
    /// Plans to create the components of `path` that the target lacks: empty, with the source's owners and modes.
    /// `theirs` is the target's lookup of `path`.
    pub fn plan_path(&mut self, path: &Path, theirs: &Lookup) -> Result<Option<Conflict>> {
        let lacking = (path.components().count() - 1).saturating_sub(theirs.existing_depth);
        if theirs.is_diverted {
            return Ok(Some(Conflict::Diverted(path.to_owned())));
        }
        if lacking > 0 && theirs.space.is_read_only {
            return Ok(Some(Conflict::ReadOnly(path.to_owned())));
        }
        let top = self.storage.top()?;
        for path in path.ancestors().take(lacking) {
            let name = relative(path);
            let request = top.open_parent(name).and_then(|(directory, last)| {
                let status = Status::at(&directory, last)?;
                let metadata = metadata::with_path(&top, name, |file| Metadata::read(file, &status))?;
                Ok(match status.kind {
                    FileKind::Symlink => {
                        let to = rustix::fs::readlinkat(&directory, last, Vec::new())?;
                        Request::EnsureLink(bytes(path), to.into_bytes().into(), metadata)
                    }
                    kind => Request::Ensure(bytes(path), kind, metadata),
                })
            });
            self.missing.insert(path.to_owned(), request.at(|| path.to_owned())?);
            self.note_file(path, false);
        }
        Ok(None)
    }

    /// Plans to copy the whole tree `from` to `to`, or returns the conflict that forbids it. Nested mounts that both
    /// nodes share are skipped. `owners[0]` is the volume's id; marks with the other ids are accepted as the volume's
    /// too.
    pub fn plan_tree(&mut self, owners: &[&str], from: &Location, to: &Location) -> Result<Option<Conflict>> {
        let root = self.open(from)?;
        let mut shared = Vec::new();
        if let Location::Directory(_) = to {
            let path = root.shown(&[]);
            let theirs = self.look_up_one(&path)?;
            let is_directory = theirs.status.is_none_or(|status| status.kind == FileKind::Directory);
            if let Some((depth, _)) = theirs.mark.as_ref().filter(|(_, mark)| !owners.contains(&&*mark.owner)) {
                return Ok(Some(Conflict::OtherVolume(path.components().take(depth.saturating_add(1)).collect())));
            }
            if let Some(conflict) = self.plan_path(&path, &theirs)? {
                return Ok(Some(conflict));
            }
            if !is_directory {
                return Ok(Some(Conflict::Diverted(path)));
            }
            for point in root.mount_points()? {
                let path = root.shown(&point);
                let (ours, theirs) = (self.storage.look_up(&path)?, self.look_up_one(&path)?);
                if self.is_shared(&path, &ours, &theirs)? {
                    shared.push(point.into());
                }
            }
        }
        let selection = Selection::AllExcept(shared.into_iter().collect());
        let (id, spec, ours, theirs) = self.examine(owners[0], &root, to, selection)?;
        let repairs = self.repairs && !self.has_target_of_0_5;
        let suspects = match conflict::suspects(&root, (owners, repairs), &ours, &theirs) {
            Ok(suspects) => suspects,
            Err(conflict) => return Ok(Some(conflict)),
        };
        if let Some(conflict) = self.check_unmarked(id, &root, owners[0], &ours, &suspects.unmarked)? {
            return Ok(Some(conflict));
        }
        let to_rescue = match self.plan_rescue((id, &root), &ours, &suspects.changed)? {
            Ok(paths) => paths,
            Err(conflict) => return Ok(Some(conflict)),
        };
        self.needs.add(&root, to, &ours, &theirs);
        self.outdated_bytes += outdated_bytes(&ours, &theirs.items);
        let mut mirror = Mirror::new(id, spec, from, root, &ours, &theirs.items);
        mirror.is_journaled = self.journaling != Journaling::None && theirs.is_consistent();
        (mirror.copies_flags, mirror.to_rescue) = (self.copies_flags(to), to_rescue);
        // No directory can be renamed across the target's mount points.
        mirror.can_rename = !self.has_target_of_0_5 && theirs.spaces.len() == 1;
        self.mirrors.push(mirror);
        Ok(None)
    }

    /// Plans to copy regular files in `directory` to `to`. The caller must have checked that the target's files may be
    /// replaced.
    pub fn plan_files(&mut self, owner: &str, directory: &Path, names: &[&[u8]], to: &Location) -> Result<()> {
        let selection = Selection::Files(names.iter().map(|name| name.to_vec().into()).collect());
        self.plan_selection(owner, directory, selection, to).map(drop)
    }

    /// Plans to copy entries of `directory` to a new scratch directory. The source is not marked.
    pub fn plan_copy(&mut self, owner: &str, directory: &Path, selection: Selection, scratch: &str) -> Result<()> {
        self.plan_selection(owner, directory, selection, &Location::Scratch(scratch.to_owned()))?.leaves_copy = false;
        Ok(())
    }

    /// How many trees, sets of files and missing entries are planned.
    pub fn planned_count(&self) -> usize {
        self.mirrors.len() + self.missing.len()
    }

    /// A planned file that has a protection that its copy won't have: fscrypt, fs-verity, or flags that aren't copied.
    pub fn flagged_file(&self) -> Option<&Path> {
        self.flagged.as_deref()
    }

    /// The target's file systems that lack space for what is planned.
    pub fn shortages(&self) -> Vec<Conflict> {
        self.needs.shortages().collect()
    }

    /// Additional disk space that the planned copies need on the target, in bytes.
    pub fn planned_bytes(&self) -> u64 {
        self.needs.bytes()
    }

    /// An estimate of the bytes that the first round sends: all data of the files that the target doesn't have with the
    /// same size and mtime. It is too high if large files have changed only in part.
    pub fn estimated_bytes(&self) -> u64 {
        self.outdated_bytes
    }

    /// The planned tree of the volume `owner` on this node.
    pub fn source(&self, owner: &str) -> Option<&Root> {
        self.mirrors.iter().find(|mirror| mirror.spec.owner == owner).map(|mirror| &mirror.root)
    }

    /// Whether any tree or file is copied.
    pub fn copies_anything(&self) -> bool {
        !self.mirrors.is_empty() || self.listed.as_ref().is_some_and(|listed| listed.has_copies())
    }

    /// Whether anything is planned that has had no round yet.
    pub fn has_unsent(&self) -> bool {
        !self.missing.is_empty()
            || self.mirrors.iter().any(|mirror| !mirror.has_begun)
            || self.listed.as_ref().is_some_and(|listed| listed.has_unsent())
    }

    fn plan_selection(&mut self, owner: &str, from: &Path, selection: Selection, to: &Location) -> Result<&mut Mirror> {
        let from = Location::directory(from);
        let root = self.open(&from)?;
        let (id, spec, ours, theirs) = self.examine(owner, &root, to, selection)?;
        self.needs.add(&root, to, &ours, &theirs);
        self.outdated_bytes += outdated_bytes(&ours, &theirs.items);
        let mut mirror = Mirror::new(id, spec, &from, root, &ours, &theirs.items);
        mirror.copies_flags = self.copies_flags(to);
        self.mirrors.push(mirror);
        Ok(self.mirrors.last_mut().expect("it was just added"))
    }

    /// A scratch directory is a temporary copy, which needs no protection.
    fn copies_flags(&self, to: &Location) -> bool {
        !self.has_target_of_0_5 && !matches!(to, Location::Scratch(_))
    }

    fn open(&self, location: &Location) -> Result<Root> {
        let missing = || Err(io::ErrorKind::NotFound).at(|| self.storage.path(location).unwrap_or_default());
        self.storage.open(location)?.map_or_else(missing, Ok)
    }

    fn examine(
        &mut self,
        owner: &str,
        root: &Root,
        to: &Location,
        selection: Selection,
    ) -> Result<(TreeId, TreeSpec, Listing, Examined)> {
        let (mut ours, mut allocated, leases, copies_flags) =
            (Listing::default(), 0, Leases::read(), self.copies_flags(to));
        let is_top = |path: &[u8]| path.is_empty() != matches!(selection, Selection::Files(_));
        root.walk_settled(&selection, |item| {
            self.memory.add(last_name(&item.path)).at(|| root.shown(&[]))?;
            leases.check(&item.status).at(|| root.shown(&item.path))?;
            if item.status.has_flags || item.status.is_protected && !copies_flags {
                self.flagged.get_or_insert_with(|| root.shown(&item.path));
            }
            allocated += item.status.allocated;
            ours.push(item);
            Ok(())
        })?;
        self.exposure.add_items(root, matches!(to, Location::Directory(_)), is_top, ours.iter())?;
        let block_size = BlockSize::for_tree(allocated);
        let spec = TreeSpec { owner: owner.to_owned(), location: to.clone(), selection, block_size };
        self.examined += 1;
        let Response::Examined(theirs) = self.connection.call(&Request::Examine(spec.clone()))? else {
            return Err(StorageError::unexpected());
        };
        for item in theirs.items.iter().take(theirs.items.len().saturating_sub(ours.len())) {
            self.memory.add(last_name(&item.path)).at(|| root.shown(&[]))?;
        }
        Ok((self.examined - 1, spec, ours, theirs))
    }

    /// Checks that no process uses these entries of the target.
    fn check_unused(&mut self, root: &Root, theirs: &Listing) -> Result<Option<Conflict>> {
        let of_kind = |kind| theirs.iter().filter(move |item| item.status.kind == kind);
        if let Some(user) =
            self.find_user(of_kind(FileKind::Regular).chain(of_kind(FileKind::Fifo)).map(|item| item.status))?
        {
            let item = theirs.iter().find(|item| (item.status.device, item.status.inode) == user.file);
            return Ok(Some(Conflict::InUse(root.shown(&item.map(|item| item.path).unwrap_or_default()), Some(user))));
        }
        for socket in of_kind(FileKind::Socket).map(|item| root.shown(&item.path)) {
            if self.look_up_one(&socket)?.is_bound {
                return Ok(Some(Conflict::InUse(socket, None)));
            }
        }
        Ok(None)
    }

    /// Checks whether the target's entries that aren't part of a marked copy may be overwritten.
    fn check_unmarked(
        &mut self,
        id: TreeId,
        root: &Root,
        owner: &str,
        ours: &Listing,
        theirs: &Listing,
    ) -> Result<Option<Conflict>> {
        if let Some(conflict) = self.check_unused(root, theirs)? {
            return Ok(Some(conflict));
        }
        let mut compared = Vec::new();
        for (item, ours) in self.storage.baseline(owner).unexplained(ours, theirs) {
            if ours.is_none_or(|ours| (ours.kind, ours.size) != (item.status.kind, item.status.size)) {
                return Ok(Some(Conflict::ForeignData(root.shown(&item.path))));
            }
            compared.push(ByteBuf::from(item.path));
        }
        // A file that the job has removed meanwhile is not equal.
        let digest = |path: &[u8]| Ok(root.folder.file(path, false).and_then(|file| Digest::of_file(&file)).ok());
        let unequal = self.first_unequal(Some(id), &compared, digest)?;
        Ok(unequal.map(|index| Conflict::ForeignData(root.shown(&compared[index]))))
    }
}

/// Copying. After an error, only [`Transfer::abort`] may be called.
impl Transfer {
    /// Calls `progress` periodically with the bytes sent so far.
    pub fn on_progress(&mut self, progress: impl FnMut(u64) + Send + 'static) {
        self.connection.progress = Box::new(progress);
    }

    /// Calls `pacer` with the length of each piece of file data, at most 1 MiB, before it is sent, and with 0 for each
    /// block that is read. It may sleep to limit the bandwidth. Its error ends the round with
    /// [`StorageError::Cancelled`]. The last round doesn't call it.
    pub fn set_pacer(&mut self, pacer: impl FnMut(u64) -> io::Result<()> + Send + 'static) {
        self.connection.pacer = Box::new(pacer);
    }

    /// Makes every round walk the trees and compare timestamps, as where the kernel can't report changes. Call it before
    /// the first round.
    pub fn disable_tracking(&mut self) {
        self.tracks_changes = false;
    }

    /// Sends what has changed, while the job runs.
    pub fn round(&mut self) -> Result<Round> {
        self.run(false)
    }

    /// Runs rounds until one is short, or another is unlikely to be shorter.
    pub fn converge(&mut self) -> Result<()> {
        self.converge_after(Duration::MAX).map(drop)
    }

    /// Continues after a round that took this long. Returns the last round and its duration.
    fn converge_after(&mut self, mut before: Duration) -> Result<(Round, Duration)> {
        let mut count = 0;
        loop {
            let begun = Instant::now();
            let (round, took) = (self.round()?, begun.elapsed());
            tracing::debug!(?round, ?took, "a round of files is at the target");
            count += 1;
            if self.is_at_point() || took < SHORT_ROUND || took > before / 4 * 3 || count == CONVERGING_ROUNDS_MAX {
                return Ok((round, took));
            }
            before = took;
        }
    }

    /// Sends the last changes, while nothing writes to the trees. Calling it again sends only what was planned since.
    pub fn last_round(&mut self) -> Result<Round> {
        self.run(true)
    }

    /// Declares that the trees may have changed since the last round, so that the next one covers them again.
    pub fn resume(&mut self) {
        self.mirrors.iter_mut().for_each(|mirror| mirror.is_complete = false);
        self.listed.iter_mut().for_each(|listed| listed.resume());
    }

    fn run(&mut self, is_last: bool) -> Result<Round> {
        let (mut round, before) = (Round::default(), self.connection.bytes());
        self.connection.is_paced = !is_last;
        let begins_journal =
            self.journaling == Journaling::Idle && self.mirrors.iter().any(|it| it.is_journaled && !it.has_begun);
        if begins_journal {
            self.connection.queue(&Request::Journal)?;
        }
        let mut pending = self.mirrors.iter_mut().filter(|mirror| !(is_last && mirror.is_complete)).peekable();
        let listed = self.listed.as_mut().filter(|listed| listed.is_due(is_last));
        if pending.peek().is_none() && listed.is_none() && self.missing.is_empty() && !is_last {
            return Ok(round);
        }
        for request in std::mem::take(&mut self.missing).into_values() {
            self.connection.queue(&request)?;
        }
        for mirror in pending {
            if !mirror.has_begun {
                let baseline = self.storage.baseline(&mirror.spec.owner).to_bytes();
                self.connection.queue(&Request::Accept(mirror.id, baseline.into()))?;
                if !mirror.to_rescue.is_empty() {
                    match self.connection.call(&Request::Rescue(mirror.id, std::mem::take(&mut mirror.to_rescue)))? {
                        Response::Rescued(place) => self.rescued.push(std::ffi::OsStr::from_bytes(&place).into()),
                        _ => return Err(StorageError::unexpected()),
                    }
                }
                mirror.send_birth_times(&mut self.connection, &mut round)?;
                if !is_last && self.tracks_changes {
                    mirror.track(self.storage.own_directory());
                }
            }
            mirror.round(&mut self.connection, is_last, &mut round)?;
        }
        if let Some(listed) = listed {
            let spare = self.tracks_changes.then(|| self.storage.own_directory());
            listed.round(&mut self.connection, is_last, spare, &mut round)?;
        }
        if begins_journal {
            self.connection.confirm(&Request::Point)?;
            self.mirrors.iter().try_for_each(|mirror| mirror.send_late_birth_times(&mut self.connection))?;
        }
        self.connection.confirm(&Request::Sync { is_last })?;
        Ok(Round { sent_bytes: self.connection.bytes() - before, ..round })
    }

    /// Commits the transfer: the target's copies become current, and the source's are marked as stale.
    pub fn commit(mut self) {
        for error in self.mirrors.iter().filter_map(|mirror| mirror.leave().err()) {
            tracing::warn!(%error, "can't mark a copy as stale");
        }
        // If this request is lost, the target's daemon determines the outcome (see `Undecided`).
        let _ = self.connection.confirm(&Request::Commit);
        self.listed.iter().for_each(|listed| listed.leave());
    }

    /// Aborts the transfer and waits for the target to roll back. The source's copies stay current.
    pub fn abort(mut self) {
        // If this request is lost, the target rolls back or its daemon determines the outcome.
        let _ = self.connection.confirm(&Request::Abort);
    }
}

fn outdated_bytes(ours: &Listing, theirs: &Listing) -> u64 {
    let versions: HashSet<_> = theirs.iter().map(|item| (item.status.size, item.status.modified)).collect();
    let mut counted = HashSet::new();
    let files = ours.iter().map(|item| item.status).filter(|status| status.holds_data());
    files
        .filter(|status| !versions.contains(&(status.size, status.modified)))
        .filter(|status| status.links == 1 || counted.insert((status.device, status.inode)))
        .map(|status| status.size.min(status.allocated))
        .sum()
}

fn bytes(path: &Path) -> ByteBuf {
    path.as_os_str().as_bytes().to_vec().into()
}
