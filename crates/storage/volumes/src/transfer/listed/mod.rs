//! Copies the files that a caller lists by their paths, wherever they are on the node.
//!
//! Unlike a volume, these files lie among the target's own, so each is judged separately. The caller *claims* a path again
//! whenever it may have changed. A claimed path is then planned, and sent in the next round.
//!
//! | module | contents |
//! | --- | --- |
//! | this one | the claims, and what the target has at each path |
//! | `paths` | stores the paths |
//! | `planning` | decides whether the target's entry may be replaced, and expands directories |
//! | `sending` | the source's side of a round |
//! | `inspection`, `receiving` | the target's side of those two, and the rollback |
//! | `file_mark` | tells a copy from a file of the node |
//!
//! # Invariants
//!
//! * The target's file is replaced or removed only if it holds nothing of its own: it is an unchanged copy, it is a version
//!   that the job has changed, or the source's file begins with its content.
//! * All entries that are [`Theirs::Sent`] with one identity are names of one file on the target.
//! * A rollback restores every file of the target that wasn't a copy.

mod file_mark;
pub(super) mod inspection;
mod paths;
mod planning;
pub(super) mod receiving;
mod sending;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::{Path, PathBuf};

use file_record::{Access, Page, Version};
use rustix::fs::FileType;

use self::paths::{PathId, Paths};
use super::known::Stamp;
use super::protocol::Summary;
use super::{Conflict, Transfer};
use crate::copies::allowance::Share;
use crate::copies::lookup::Space;
use crate::copies::root::Root;
use crate::copies::storage::{Location, relative};
use crate::error::{At, Result, StorageError};
use crate::files::content::BlockSize;
use crate::files::status::{Class, FileId, FileKind, Status};
use crate::files::tree::parent;
use crate::files::users::{self, User};
use crate::files::write_protection::WriteProtection;
use crate::tracking::Tracker;

bitflags::bitflags! {
    /// Why the target is to have a path. A path without a claim is merely a directory above one.
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
    pub struct Claim: u8 {
        /// The job needs the source's file.
        const READ = 1;
        /// It needs everything beneath the directory too.
        const CONTENTS = 1 << 1;
        /// The job has made the source's state of the path, which may be its absence.
        const WRITTEN = 1 << 2;
        /// The path had an entry before that. Without this, an entry of the target's own may stay where the source has none.
        const REMOVED = 1 << 3;
        /// The job has made the state of all paths beneath too.
        const RENAMED = 1 << 4;
        /// The job has the file open, so it may change without another claim.
        const HELD = 1 << 5;
        /// The same for a new file, until it stops changing. Only this claim can be withdrawn.
        const GROWING = 1 << 6;
    }
}

/// Whose files are listed, and what becomes of the two sides.
#[derive(Debug, Clone)]
pub struct ListSpec {
    /// The job's ID.
    pub owner: String,
    /// Paths at and beneath which nothing is copied.
    pub excluded: Vec<PathBuf>,
    pub purpose: Purpose,
}

/// Why listed files are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The target's files become the current ones.
    Move,
    /// The same, but the files may have left the source since the list was made.
    Restore,
    /// The target's files become the current ones, and the exited job stays on the source.
    Return,
    /// The source's files stay the current ones.
    Copy,
}

impl Purpose {
    /// Whether the job goes to the target, and so needs its record and its inputs there.
    pub fn moves_job(self) -> bool {
        matches!(self, Purpose::Move | Purpose::Restore)
    }
}

/// A path that the target won't get.
#[derive(Debug)]
pub struct Refusal {
    pub path: PathBuf,
    pub claim: Claim,
    pub conflict: Conflict,
}

pub(super) struct Listed {
    spec: ListSpec,
    root: Root,
    /// By their paths, which are relative to the node's root.
    entries: Paths<Entry>,
    memory: Share,
    /// Set once the daemon has no memory for further entries.
    shortage: Option<StorageError>,
    versions: HashSet<Version>,
    unplanned: BTreeMap<PathId, Cause>,
    /// The paths to send, with the source's entries when they were planned.
    unsent: BTreeMap<PathId, Option<Identity>>,
    /// The paths that are [`Claim::HELD`] or [`Claim::GROWING`].
    open: BTreeSet<PathId>,
    /// The files that the job may change without a claim of any name that they have.
    unnamed_writes: HashSet<FileId>,
    /// The files to which the job has added links, and a name of each file that is [`Theirs::Equal`].
    relinked: HashSet<FileId>,
    equal: HashMap<FileId, PathId>,
    /// The directories in which the job has written files that the target gets.
    written_directories: BTreeSet<PathId>,
    /// The paths that are [`Theirs::Sent`], after the source's inode numbers.
    names: BTreeSet<(u64, PathId)>,
    /// The state of the files that are likely to be sent again.
    summaries: HashMap<Identity, Summary>,
    /// The mount points of both nodes, once they are needed.
    places: Option<HashMap<Vec<u8>, Option<Place>>>,
    /// The parents and permissions for which the exposure is checked.
    exposed: HashSet<(PathId, u32, u32, u32)>,
    /// The part of the job's record that the target lacks, in compressed pages, and whether it has the start.
    record: (Vec<Vec<u8>>, bool),
    /// The versions that the two nodes are left with, and that the record lacks.
    new_versions: Vec<Version>,
    /// It is chosen in the first round.
    block_size: Option<BlockSize>,
    protection: WriteProtection,
    /// Reports the changed ranges of large files. It has seen all changes of those in the set since they were sent.
    tracker: Option<Option<Tracker>>,
    tracked: HashSet<FileId>,
    /// Whether anything was planned to be copied.
    has_copies: bool,
    /// Whether the latest round was a last one.
    is_complete: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct Entry {
    claim: Claim,
    theirs: Theirs,
    /// The source's entry when it was last sent or listed.
    seen: Option<Seen>,
}

/// Why a path is planned. Each cause includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Cause {
    /// A path beneath it is.
    Descendant,
    Claim,
    /// A directory above it has been renamed or removed.
    Move,
}

/// What the target has at a path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Theirs {
    #[default]
    Unknown,
    /// It stays as it is, although it differs.
    Kept,
    /// A regular file with the content of the one that the job needs.
    Equal,
    Absent,
    Directory(Standing),
    /// Another entry from before the transfer, which may be replaced.
    Former {
        /// Whether it is a regular file that may be changed in place.
        is_reusable: bool,
        is_marked: bool,
    },
    /// A copy of this entry of the source, which isn't a directory.
    Sent(Identity),
}

/// Whose a directory of the target is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Standing {
    /// It is never changed.
    Targets,
    /// It gets the source's metadata, and may be removed.
    Jobs,
    /// The same, and this transfer has created it.
    New,
}

/// An inode of the source. The birth time tells it from an earlier one with the same number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Identity {
    id: FileId,
    born_ns: u32,
    class: Class,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    stamp: Option<Stamp>,
    /// Whether any later change alters it.
    is_settled: bool,
}

/// The paths beneath a mount point of either node, up to the next.
#[derive(Debug, Clone, Copy)]
struct Place {
    is_shared: bool,
    /// The target's file system.
    space: Space,
}

impl Identity {
    fn of(status: &Status) -> Identity {
        Identity { id: status.id(), born_ns: status.born.map_or(0, |born| born.1), class: status.class() }
    }
}

impl Seen {
    fn of(status: &Status, is_settled: bool) -> Seen {
        Seen { stamp: Stamp::of(status), is_settled }
    }

    fn matches(&self, status: &Status) -> bool {
        self.stamp.is_some() && self.stamp == Stamp::of(status)
    }
}

impl Theirs {
    /// Whether the target gets the source's entry.
    fn is_followed(self) -> bool {
        !matches!(self, Theirs::Unknown | Theirs::Kept | Theirs::Equal | Theirs::Directory(Standing::Targets))
    }
}

/// Listing files. Errors are as for planning.
impl Transfer {
    /// Begins a list. The target must be newer than release 0.5.
    pub fn begin_list(&mut self, spec: ListSpec) -> Result<()> {
        self.listed = Some(Box::new(Listed {
            spec,
            root: self.open(&Location::directory(Path::new("/")))?,
            entries: Paths::new(),
            memory: self.storage.memory.share(),
            shortage: None,
            versions: HashSet::new(),
            unplanned: BTreeMap::new(),
            unsent: BTreeMap::new(),
            open: BTreeSet::new(),
            unnamed_writes: HashSet::new(),
            relinked: HashSet::new(),
            equal: HashMap::new(),
            written_directories: BTreeSet::new(),
            names: BTreeSet::new(),
            summaries: HashMap::new(),
            places: None,
            exposed: HashSet::new(),
            record: Default::default(),
            new_versions: Vec::new(),
            block_size: None,
            protection: WriteProtection::default(),
            tracker: None,
            tracked: HashSet::new(),
            has_copies: false,
            is_complete: false,
        }));
        Ok(())
    }

    /// Adds to the claim of an absolute path without symbolic links.
    pub fn claim(&mut self, path: &Path, claim: Claim) {
        let Some(listed) = self.listed.as_mut().filter(|it| !it.is_excluded(path) && it.shortage.is_none()) else {
            return;
        };
        let id = listed.add_path(relative(path), claim, Cause::Claim);
        if claim.contains(Claim::GROWING) || listed.entries[id].claim.contains(Claim::HELD) {
            listed.open.insert(id);
        } else {
            listed.open.remove(&id);
        }
    }

    /// Adds files that have got or lost a hard link, by their devices and inode numbers. All their names count as written.
    pub fn add_relinked(&mut self, files: &[(u64, u64)]) {
        let Some(listed) = &mut self.listed else { return };
        for file in files.iter().map(|&(device, inode)| FileId { device, inode }) {
            listed.relinked.insert(file);
            listed.unnamed_writes.extend(listed.block_size.map(|_| file));
            let names = listed.equal.remove(&file).into_iter().chain(listed.names_of(file).map(|(_, name)| name));
            Vec::from_iter(names).into_iter().for_each(|name| listed.adopt(name));
        }
    }

    /// Adds states that the job's files have had.
    pub fn add_versions(&mut self, versions: &[Version]) {
        self.listed.iter_mut().for_each(|listed| listed.versions.extend(versions));
    }

    /// Adds a page to the record that the target stores for the job.
    pub fn extend_record(&mut self, page: &Page) {
        self.listed.iter_mut().for_each(|listed| listed.extend_record(page));
    }

    /// Plans the paths that were claimed since the last call.
    pub fn plan_listed(&mut self) -> Result<Vec<Refusal>> {
        let mut listed = self.listed.take().ok_or_else(StorageError::unexpected)?;
        let refusals = listed.plan(self);
        self.listed = Some(listed);
        refusals
    }

    /// Whether the target gets the source's entry at this path from the list.
    pub fn is_listed(&self, path: &Path) -> bool {
        self.listed_entry(path).is_some_and(|entry| !entry.claim.is_empty() && entry.theirs.is_followed())
    }

    /// Whether the list has found the target's regular file at this path to be equal to the source's.
    pub fn is_listed_as_equal(&self, path: &Path) -> bool {
        self.listed_entry(path).is_some_and(|entry| entry.theirs == Theirs::Equal)
    }

    /// The directories in which the target gets files that the job has written.
    pub fn written_directories(&self) -> impl Iterator<Item = PathBuf> {
        self.listed.iter().flat_map(|listed| listed.written_directories.iter().map(|id| listed.shown(*id)))
    }

    /// The claim of a path so far.
    pub fn claim_of(&self, path: &Path) -> Claim {
        self.listed_entry(path).map_or(Claim::empty(), |entry| entry.claim)
    }

    /// Finds a process outside the tree of `job` that writes to an open file that the target gets, and that `matters`.
    pub fn find_other_writer(&self, job: sys::Pid, matters: impl Fn(&Path) -> bool) -> Option<(PathBuf, User)> {
        let listed = self.listed.as_ref()?;
        let open =
            listed.open.iter().copied().filter(|id| listed.theirs(*id).is_followed() && matters(&listed.shown(*id)));
        let files = HashMap::<_, _>::from_iter(open.filter_map(|id| {
            let status = listed.status(id).ok()??;
            Some(((status.device, status.inode), id))
        }));
        let user = users::find_writer(&files.keys().copied().collect(), Some(job))?;
        Some((listed.shown(files[&user.file]), user))
    }

    fn listed_entry(&self, path: &Path) -> Option<Entry> {
        let entries = &self.listed.as_ref()?.entries;
        Some(entries[entries.find(relative(path))?])
    }
}

impl Listed {
    pub fn has_copies(&self) -> bool {
        self.has_copies
    }

    /// Whether a round has work even if no open file has changed.
    pub fn has_unsent(&self) -> bool {
        !self.unsent.is_empty() || !self.record.0.is_empty() || !self.new_versions.is_empty()
    }

    /// Declares that the open files may have changed since the last round.
    pub fn resume(&mut self) {
        self.is_complete = false;
    }

    fn extend_record(&mut self, page: &Page) {
        self.record.0.push(lz4_flex::block::compress_prepend_size(&page.encode()).as_slice().into());
    }

    fn is_excluded(&self, path: &Path) -> bool {
        self.spec.excluded.iter().any(|excluded| path.starts_with(excluded))
    }

    /// As [`Listed::add`], for a path that may be new.
    fn add_path(&mut self, path: &[u8], claim: Claim, cause: Cause) -> PathId {
        let id = self.entries.insert(path, |name| {
            if self.shortage.is_none() {
                self.shortage = self.memory.add(name).at(|| self.root.shown(parent(path))).err();
            }
        });
        self.add(id, claim, cause);
        id
    }

    /// Claims a path, and has it planned with the directories above it.
    fn add(&mut self, id: PathId, claim: Claim, cause: Cause) {
        let entry = &mut self.entries[id];
        let gained = claim - entry.claim;
        if gained.contains(Claim::WRITTEN) && !entry.theirs.is_followed() {
            entry.theirs = Theirs::Unknown;
        }
        if gained.intersects(Claim::CONTENTS | Claim::RENAMED) && !matches!(entry.theirs, Theirs::Sent(_)) {
            entry.seen = None;
        }
        entry.claim |= claim - Claim::GROWING;
        self.unplanned.entry(id).and_modify(|it| *it = cause.max(*it)).or_insert(cause);
        let mut above = self.entries.parent(id);
        while !self.unplanned.contains_key(&above) && self.theirs(above) == Theirs::Unknown {
            self.unplanned.insert(above, Cause::Descendant);
            above = self.entries.parent(above);
        }
    }

    /// Claims a path as written that the job's record lacks, and adds it to the target's record.
    fn adopt(&mut self, id: PathId) {
        if !self.entries[id].claim.contains(Claim::WRITTEN) && self.spec.purpose.moves_job() {
            let entries = vec![([b"/", &self.entries.path(id)[..]].concat().into(), Access::WRITTEN)];
            self.extend_record(&Page { entries, ..Page::default() });
        }
        self.add(id, Claim::WRITTEN, Cause::Claim);
    }

    /// The target's names of the files with this device and inode number.
    fn names_of(&self, file: FileId) -> impl Iterator<Item = (Identity, PathId)> {
        let alike = self.names.range((file.inode, PathId::ROOT)..=(file.inode, PathId::LAST));
        alike.filter_map(move |(_, id)| match self.theirs(*id) {
            Theirs::Sent(sent) if sent.id == file => Some((sent, *id)),
            _ => None,
        })
    }

    fn note_version(&mut self, path: &[u8], status: &Status) {
        let version = version_of(path, status);
        if self.versions.insert(version) && self.spec.purpose.moves_job() {
            self.new_versions.push(version);
        }
    }

    fn theirs(&self, id: PathId) -> Theirs {
        if id == PathId::ROOT { Theirs::Directory(Standing::Targets) } else { self.entries[id].theirs }
    }

    fn shown(&self, id: PathId) -> PathBuf {
        self.root.shown(&self.entries.path(id))
    }

    /// The source's entry.
    fn status(&self, id: PathId) -> Result<Option<Status>> {
        self.root.status(&self.entries.path(id))
    }
}

fn version_of(path: &[u8], status: &Status) -> Version {
    let kind = match status.kind {
        FileKind::Regular => FileType::RegularFile,
        FileKind::Directory => FileType::Directory,
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::Fifo,
        FileKind::Socket => FileType::Socket,
        FileKind::CharacterDevice(_) => FileType::CharacterDevice,
        FileKind::BlockDevice(_) => FileType::BlockDevice,
    };
    Version::of(path, kind.as_raw_mode() | status.mode, status.size, (status.modified.0, status.modified.1))
}
