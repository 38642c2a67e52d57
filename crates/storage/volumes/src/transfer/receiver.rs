//! The target's side of a transfer. It executes the source's requests and makes no decisions.

use std::cell::LazyCell;
use std::ffi::OsStr;
use std::io::{self, BufReader, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use serde_bytes::ByteBuf;

use super::connection::BUFFER_BYTES;
use super::fit::Room;
use super::frame::{receive, send};
use super::guard::{Alarm, Occasion};
use super::identity::TargetIdentity;
use super::journal::Journal;
use super::listed::inspection;
use super::listed::receiving::ListReplica;
use super::protocol::{Change, Failure, Request, Response, TreeId};
use super::repair;
use super::replica::{self, ExaminedTree, Replica, Replicas};
use crate::copies::baseline::Baseline;
use crate::copies::mark::{self, CopyState, Sealing};
use crate::copies::storage::{Location, Storage, relative};
use crate::error::{At, Result, StorageError};
use crate::files::content::BlockSize;
use crate::files::leases::Leases;
use crate::files::metadata::{self, Metadata};
use crate::files::status::{FileKind, Time};
use crate::files::tree::parent;
use crate::files::{sharing, users};

/// Serves a [`Transfer`](super::Transfer) until it ends.
///
/// If the connection closes after the last round but before a commit or abort, the job may already be running on the
/// target. The copies are then returned for the caller to keep or roll back. Otherwise the result is `None`.
pub fn serve(mut stream: impl Read + Write, storage: &Arc<Storage>) -> Option<Undecided> {
    Receiver::run(&mut stream, storage, None)
}

/// As [`serve`], for a [standby copy](super::Transfer::set_standby). Rolling back keeps the copy.
pub fn serve_standby(
    mut stream: impl Read + Write,
    storage: &Arc<Storage>,
    report: impl Fn(StandbyEvent) + Send + Sync + 'static,
) -> Option<Undecided> {
    let standby = Standby {
        journal: None,
        prepared: None,
        as_of: None,
        sealing: Sealing::Open,
        room: Room::Ample,
        report: Arc::new(report),
    };
    Receiver::run(&mut stream, storage, Some(standby))
}

/// What [`serve_standby`] reports, on any thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StandbyEvent {
    /// The copy is certain to reach the point of this time.
    Point(Time),
    /// Another program has changed the copy, which takes no further point. Close the connection: the next transfer repairs it.
    Altered,
}

/// Complete copies of a transfer whose outcome is unknown. Dropping this keeps them.
pub struct Undecided(Receiver);

impl Undecided {
    /// Rolls the copies back.
    pub fn roll_back(mut self) {
        self.0.roll_back();
    }
}

trait Stream: Read + Write {}

impl<S: Read + Write> Stream for S {}

enum Tree {
    Examined(Box<ExaminedTree>),
    Accepted(Box<Replica>),
    /// Examining or accepting the tree failed.
    Failed,
}

struct Receiver {
    storage: Arc<Storage>,
    trees: Vec<Tree>,
    /// `None` for the listed files.
    selected: Option<TreeId>,
    list: Option<ListReplica>,
    /// Entries outside the trees that the transfer has created, and how many of them are durable.
    ensured: Vec<Vec<u8>>,
    synced: usize,
    /// The first failed change. Later changes are ignored.
    failure: Option<Failure>,
    /// Whether a last round was confirmed, and no commit, abort or further round has followed.
    may_be_in_use: bool,
    standby: Option<Standby>,
}

struct Standby {
    /// It exists once a tree is accepted.
    journal: Option<Journal>,
    /// The times of the next point and of the last.
    prepared: Option<Time>,
    as_of: Option<Time>,
    /// The copy is sealed while no migration uses it.
    sealing: Sealing,
    room: Room,
    report: Arc<dyn Fn(StandbyEvent) + Send + Sync>,
}

impl Receiver {
    fn run(stream: &mut dyn Stream, storage: &Arc<Storage>, standby: Option<Standby>) -> Option<Undecided> {
        let mut receiver = Receiver {
            storage: Arc::clone(storage),
            trees: Vec::new(),
            selected: Some(0),
            list: None,
            ensured: Vec::new(),
            synced: 0,
            failure: None,
            may_be_in_use: false,
            standby,
        };
        if let Err(error) = receiver.serve(stream) {
            tracing::warn!(%error, "the transfer of a job's files was interrupted");
        }
        // The journal goes while the trees are locked.
        receiver.close_journal();
        if receiver.may_be_in_use {
            return Some(Undecided(receiver));
        }
        receiver.roll_back();
        None
    }

    fn serve(&mut self, stream: &mut dyn Stream) -> io::Result<()> {
        let mut stream = BufReader::with_capacity(BUFFER_BYTES, stream);
        let mut data = Vec::new();
        while let Some(request) = receive::<Request>(&mut stream)? {
            if let Request::Change(Change::Write { length, .. }) = request {
                if length > BlockSize::MAX.bytes() {
                    return Err(io::ErrorKind::InvalidData.into());
                }
                data.resize(length as usize, 0);
                stream.read_exact(&mut data)?;
            }
            let response = match request {
                Request::Ensure(..)
                | Request::EnsureLink(..)
                | Request::Journal
                | Request::Accept(..)
                | Request::Select(_)
                | Request::SelectList(..)
                | Request::Record { .. }
                | Request::Change(_) => {
                    if self.failure.is_none() {
                        self.failure = self.change(request, &data).err().as_ref().map(failure);
                    }
                    continue;
                }
                Request::Commit | Request::Abort => {
                    self.close_journal();
                    if matches!(request, Request::Abort) {
                        self.roll_back();
                    }
                    (self.trees, self.ensured, self.may_be_in_use) = (Vec::new(), Vec::new(), false);
                    self.list = None;
                    Response::Done
                }
                request => match self.failure.clone() {
                    Some(failure) => Response::Failed(failure),
                    None => self.respond(request).unwrap_or_else(|error| Response::Failed(failure(&error))),
                },
            };
            send(stream.get_mut(), &response)?;
            stream.get_mut().flush()?;
        }
        Ok(())
    }

    fn change(&mut self, request: Request, data: &[u8]) -> Result<()> {
        match request {
            Request::Ensure(path, kind, metadata) => self.ensure(as_path(&path), kind, &[], &metadata),
            Request::EnsureLink(path, to, metadata) => self.ensure(as_path(&path), FileKind::Symlink, &to, &metadata),
            Request::Journal => {
                let (prepared, sealing, report) = (Some(Time::now()), Sealing::Open, Arc::new(drop));
                self.standby.get_or_insert(Standby {
                    journal: None,
                    prepared,
                    as_of: None,
                    sealing,
                    room: Room::Ample,
                    report,
                });
                Ok(())
            }
            Request::Accept(id, baseline) => {
                let tree = self.trees.get_mut(id).ok_or_else(StorageError::unexpected)?;
                let Tree::Examined(offered) = std::mem::replace(tree, Tree::Failed) else {
                    return Err(StorageError::unexpected());
                };
                let owner = offered.owner().to_owned();
                let report = self.standby.as_ref().map(|standby| Arc::clone(&standby.report));
                let alarm = report.map(|report| Arc::new(move || report(StandbyEvent::Altered)) as Alarm);
                let mut replica = offered.accept(&self.storage, alarm)?;
                replica.set_sealing(self.standby.as_ref().map_or(Sealing::Open, |standby| standby.sealing))?;
                *tree = Tree::Accepted(Box::new(replica));
                if let Some(Standby { journal: journal @ None, .. }) = &mut self.standby {
                    *journal = Some(Journal::create(&self.storage, &owner)?);
                }
                self.storage.set_baseline(&owner, &Baseline::from_bytes(&baseline))
            }
            Request::Select(id) => {
                (self.selected, self.may_be_in_use) = (Some(id), false);
                let (replica, journal) = self.selection()?;
                replica.resume_guard();
                if journal.is_none() { replica.begin() } else { Ok(()) }
            }
            Request::SelectList(owner, block_size) => {
                (self.selected, self.may_be_in_use) = (None, false);
                if self.list.is_none() {
                    self.list = Some(ListReplica::new(&self.storage, owner, block_size)?);
                }
                Ok(())
            }
            Request::Record { bytes, is_start } => self.list()?.record(&bytes, is_start),
            Request::Change(change) if self.selected.is_none() => self.list()?.apply(&change, data),
            Request::Change(change) => match (self.selected.unwrap_or_default(), self.selection()?) {
                (_, (replica, None)) => replica.apply(&change, data),
                (id, (replica, Some(journal))) => journal.append((id, replica), change, data),
            },
            _ => Err(StorageError::unexpected()),
        }
    }

    fn respond(&mut self, request: Request) -> Result<Response> {
        let storage = Arc::clone(&self.storage);
        Ok(match request {
            Request::Look(paths) => {
                Response::Lookups(paths.iter().map(|path| storage.look_up(as_path(path))).collect::<Result<_>>()?)
            }
            Request::Digests(tree, paths) => {
                let leases = LazyCell::new(Leases::read);
                let digest = |path: &ByteBuf| match tree.map(|id| self.trees.get(id)) {
                    None => storage.digest_unless_leased(as_path(path), &leases),
                    Some(Some(Tree::Examined(offered))) => offered.digest(path),
                    Some(_) => Err(StorageError::unexpected()),
                };
                Response::Digests(paths.iter().map(digest).collect::<Result<_>>()?)
            }
            Request::Children(path) => Response::Children(storage.children(as_path(&path))?),
            Request::TakeProbe(path) => {
                sharing::remove_probe(&storage.top()?, relative(as_path(&path)));
                Response::Done
            }
            Request::FindUser(files) => Response::User(users::find(&files.into_iter().collect())),
            Request::FindWriter(files) => Response::User(users::find_writer(&files.into_iter().collect(), None)),
            Request::MountPoints => {
                let root = storage.open(&Location::directory(Path::new("/")))?.ok_or_else(StorageError::unexpected)?;
                Response::Names(vec![root.mount_points()?.into_iter().map(ByteBuf::from).collect()])
            }
            Request::Inspect(paths) => {
                storage.inspections.fetch_add(1, Ordering::SeqCst);
                self.list.iter_mut().for_each(ListReplica::note_own_inspection);
                Response::Inspected(inspection::inspect(&storage, &paths)?)
            }
            Request::Names(paths) => Response::Names(inspection::names(&storage, &paths)?),
            Request::Access(paths, accounts) => super::exposure::describe(&storage, &paths, &accounts)?,
            Request::Examine(spec) => {
                // Keep tree ids in step: the source counts this request even if it fails.
                self.trees.push(Tree::Failed);
                let (offered, examined) = ExaminedTree::examine(&storage, spec)?;
                self.trees.pop();
                self.trees.push(Tree::Examined(Box::new(offered)));
                Response::Examined(examined)
            }
            Request::Hashes(paths) if self.selected.is_none() => {
                Response::Hashes(paths.iter().map(|path| self.list()?.summary(path)).collect::<Result<_>>()?)
            }
            Request::Hashes(paths) => {
                let (id, (replica, journal)) = (self.selected.unwrap_or_default(), self.selection()?);
                let origin =
                    |path: ByteBuf| journal.as_ref().map(|journal| journal.origin(id, &path).into()).unwrap_or(path);
                Response::Hashes(paths.into_iter().map(|path| replica.summary(&origin(path))).collect::<Result<_>>()?)
            }
            Request::BirthTimes(times) => self.selection()?.0.set_birth_times(times).map(|()| Response::Done)?,
            Request::Identify(id, paths, overlay) => {
                let (spec, root) = match self.trees.get(id) {
                    Some(Tree::Examined(tree)) => (&tree.spec, tree.root.as_ref()),
                    Some(Tree::Accepted(tree)) => (&tree.spec, Some(&tree.root)),
                    _ => return Err(StorageError::unexpected()),
                };
                let read = |path| TargetIdentity::read(&spec.location, root, path, overlay);
                Response::Identities(paths.iter().map(read).collect::<Result<_>>()?)
            }
            Request::Ping => Response::Done,
            Request::Migrating(is_migrating) => {
                let (sealing, room) =
                    if is_migrating { (Sealing::Open, Room::Bare) } else { (Sealing::Sealed, Room::Ample) };
                let standby = self.standby.as_mut().ok_or_else(StorageError::unexpected)?;
                (standby.sealing, standby.room) = (sealing, room);
                replicas(&mut self.trees).into_values().try_for_each(|replica| replica.set_sealing(sealing))?;
                Response::Done
            }
            Request::Rescue(id, paths) => {
                let Some(Tree::Accepted(replica)) = self.trees.get(id) else { return Err(StorageError::unexpected()) };
                let place = repair::rescue(&storage, &replica.spec.owner, &replica.root, &paths)?;
                Response::Rescued(place.as_os_str().as_bytes().to_vec().into())
            }
            Request::PreparePoint => {
                self.standby.as_mut().ok_or_else(StorageError::unexpected)?.prepared = Some(Time::now());
                Response::Done
            }
            Request::Point => {
                self.may_be_in_use = false;
                self.verify(Occasion::Point)?;
                self.reach_point(CopyState::Stale)?;
                // A migration may be restoring the job meanwhile.
                replicas(&mut self.trees).into_values().try_for_each(Replica::use_spare_inodes)?;
                Response::Done
            }
            Request::Sync { is_last } => {
                self.verify(if is_last { Occasion::Pause } else { Occasion::Round })?;
                self.sync(is_last)?;
                if is_last {
                    replicas(&mut self.trees).into_values().try_for_each(Replica::hand_over)?;
                }
                self.may_be_in_use = is_last;
                Response::Done
            }
            _ => return Err(StorageError::unexpected()),
        })
    }

    /// The selected tree, and the journal if its changes go there.
    fn selection(&mut self) -> Result<(&mut Replica, Option<&mut Journal>)> {
        let Some(Tree::Accepted(replica)) = self.selected.and_then(|id| self.trees.get_mut(id)) else {
            return Err(StorageError::unexpected());
        };
        let journal = self.standby.as_mut().and_then(|it| it.journal.as_mut()).filter(|_| replica.is_consistent);
        Ok((replica, journal))
    }

    fn list(&mut self) -> Result<&mut ListReplica> {
        self.list.as_mut().ok_or_else(StorageError::unexpected)
    }

    /// Fails if another program has changed a tree.
    fn verify(&mut self, occasion: Occasion) -> Result<()> {
        let verified = replicas(&mut self.trees).into_values().try_for_each(|replica| replica.verify(occasion));
        verified.inspect_err(|error| self.failure = Some(failure(error)))
    }

    fn reach_point(&mut self, state: CopyState) -> Result<()> {
        self.sync_ensured()?;
        let Some(Standby { journal: Some(journal), prepared: Some(prepared), as_of, room, report, .. }) =
            &mut self.standby
        else {
            return Err(StorageError::unexpected());
        };
        let on_commit = |time| report(StandbyEvent::Point(time));
        let reached = journal.commit(&mut replicas(&mut self.trees), (state, *prepared), *room, &on_commit);
        *as_of = Some(*prepared);
        reached.inspect_err(|error| self.failure = Some(failure(error)))
    }

    fn close_journal(&mut self) {
        self.standby.iter_mut().for_each(|standby| standby.journal = None);
    }

    fn ensure(&mut self, path: &Path, kind: FileKind, symlink: &[u8], metadata: &Metadata) -> Result<()> {
        let (top, name) = (self.storage.top()?, relative(path));
        match replica::create_entry(&top, name, kind, symlink) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(()),
            made => made.at(|| path.to_owned())?,
        }
        self.ensured.push(name.to_vec());
        metadata::with_path(&top, name, |file| metadata.apply(file, kind)).at(|| path.to_owned())
    }

    fn sync(&mut self, is_last: bool) -> Result<()> {
        self.sync_ensured()?;
        self.list.iter_mut().try_for_each(ListReplica::sync)?;
        match self.standby.as_mut().and_then(|standby| standby.journal.as_mut()) {
            Some(_) if is_last => return self.reach_point(CopyState::Complete),
            Some(journal) => {
                journal.sync()?;
                replicas(&mut self.trees).into_values().try_for_each(Replica::use_spare_inodes)?;
            }
            None => {}
        }
        self.trees.iter_mut().try_for_each(|tree| match tree {
            Tree::Accepted(replica) => replica.sync(is_last),
            Tree::Examined(_) | Tree::Failed => Ok(()),
        })
    }

    fn sync_ensured(&mut self) -> Result<()> {
        for path in &self.ensured[self.synced..] {
            let top = self.storage.top()?;
            mark::open(&top, parent(path)).and_then(|directory| directory.sync_all()).at(|| top.shown(path))?;
        }
        self.synced = self.ensured.len();
        Ok(())
    }

    fn roll_back(&mut self) {
        if let Some(Err(error)) = self.list.take().map(ListReplica::roll_back) {
            tracing::warn!(%error, "can't restore the files that a job's were to replace");
        }
        // The root of a standby copy has its mark, and so stays even if it is empty.
        let has_point = self.standby.as_ref().is_some_and(|standby| standby.as_of.is_some());
        let copies = replicas(&mut self.trees).into_values().filter(|_| has_point);
        let kept = Vec::from_iter(copies.map(|replica| replica.root.shown(&[])));
        for tree in self.trees.drain(..).rev() {
            if let Tree::Accepted(replica) = tree
                && let Err(error) = match &self.standby {
                    Some(standby) => replica.keep(standby.as_of),
                    None => replica.roll_back(),
                }
            {
                tracing::warn!(%error, "can't roll back a copy of a job's files");
            }
        }
        let Ok(top) = self.storage.top() else { return };
        for path in self.ensured.drain(..).rev() {
            // Keep non-empty directories and log files: another program may have started to use them.
            let is_log = |status: rustix::fs::Stat| {
                rustix::fs::FileType::from_raw_mode(status.st_mode).is_file() && status.st_size > 0
            };
            if !kept.contains(&top.shown(&path)) && !top.status(&path).is_ok_and(|it| it.is_some_and(is_log)) {
                let _ = replica::remove_entry(&top, &path);
            }
        }
    }
}

fn replicas(trees: &mut [Tree]) -> Replicas<'_> {
    let accepted = trees.iter_mut().enumerate().filter_map(|(id, tree)| match tree {
        Tree::Accepted(replica) => Some((id, &mut **replica)),
        Tree::Examined(_) | Tree::Failed => None,
    });
    accepted.collect()
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

fn failure(error: &StorageError) -> Failure {
    let is_transient = error.is_transient();
    match error {
        StorageError::File { path, source, .. } => {
            Failure { path: path.as_os_str().as_bytes().to_vec().into(), message: source.to_string(), is_transient }
        }
        error => Failure { path: Vec::new().into(), message: error.to_string(), is_transient },
    }
}
