//! Notices the changes that other programs make to a tree while a transfer writes to it.
//!
//! The source sends only what differs from its model of the target's tree, so such a change would stay, and reach the job.
//! On ext4, fanotify reports them at once. The guard also walks the tree: elsewhere, after lost events, and now and then
//! for the changes that have no event. A migration's pause waits for a walk only after lost events, or if it is very short.
//!
//! During a migration, the job's shim adds entries to the tree, and after the last round it replaces some. So the guard
//! is only as strict as the [`Scrutiny`] says.

use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use sys::fs::fanotify::{Fanotify, Notification};

use super::protocol::TreeSpec;
use crate::copies::root::Root;
use crate::copies::seal::Seal;
use crate::copies::storage::{Location, Storage};
use crate::error::{At, Result, busy};
use crate::files::by_inode;
use crate::files::listing::Listing;
use crate::files::status::{Class, FileId, FileKind, Status};

/// How often the kernel's queue is emptied. It holds 16,384 events by default.
const DRAIN_INTERVAL: Duration = Duration::from_millis(20);
/// The time between two walks as a multiple of a walk's duration, if the events are complete and if they aren't.
const WALK_SPACING: (u32, u32) = (100, 4);
/// A walk that is no longer than this may be part of a pause.
const SHORT_WALK: Duration = Duration::from_millis(2);

/// Called on the guard's thread when it notices a change.
pub(super) type Alarm = Arc<dyn Fn() + Send + Sync>;

/// The tree's directories, regular files and symbolic links, each with its class and the number of its names.
#[derive(Default)]
pub(super) struct Inodes(HashMap<FileId, (Class, u32)>);

impl Inodes {
    pub fn add(&mut self, status: &Status) {
        if matches!(status.kind, FileKind::Directory | FileKind::Regular | FileKind::Symlink) {
            self.0.entry(status.id()).or_insert((status.class(), 0)).1 += 1;
        }
    }

    fn remove(&mut self, status: &Status) {
        match self.0.get_mut(&status.id()) {
            Some((_, names @ 2..)) => *names -= 1,
            _ => drop(self.0.remove(&status.id())),
        }
    }
}

/// Which changes of other programs count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scrutiny {
    /// The job may be running on the tree.
    None,
    /// Changing a file, or renaming or removing any entry.
    Losses,
    All,
}

/// What follows a verification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Occasion {
    Round,
    Point,
    /// The job is paused, and is about to get the tree.
    Pause,
}

pub(super) struct Guard {
    watch: Arc<Mutex<Watch>>,
    /// Dropping it ends the thread, which then waits for the kernel to release the watches.
    _stop: Option<mpsc::Sender<()>>,
    /// The inode that the tree's path must lead to.
    place: Option<FileId>,
    /// The tree's state after the transfer's last change to it; `None` while the transfer changes it.
    pub seal: Option<Seal>,
    /// When the last walk has ended, and its duration.
    walked: Option<(Instant, Duration)>,
}

struct Watch {
    /// By device. Empty unless all of the tree is watched.
    groups: HashMap<u64, Fanotify>,
    inodes: Inodes,
    scrutiny: Scrutiny,
    is_altered: bool,
    /// Whether events were lost since the last walk.
    is_incomplete: bool,
}

impl Guard {
    /// Guards a tree that has these `inodes`, and the file systems mounted at the paths `marked`.
    pub fn start(
        (storage, spec): (&Storage, &TreeSpec),
        (root, marked): (&Root, &[Vec<u8>]),
        mut inodes: Inodes,
        alarm: Option<Alarm>,
    ) -> Result<Guard> {
        root.status(&[])?.iter().for_each(|top| inodes.add(top));
        let groups = watch(root, marked);
        let is_watched = !groups.is_empty();
        let watch = Watch { groups, inodes, scrutiny: Scrutiny::Losses, is_altered: false, is_incomplete: false };
        let (watch, (stop, stopped)) = (Arc::new(Mutex::new(watch)), mpsc::channel());
        let shared = Arc::clone(&watch);
        let drain = move || {
            let mut alarm = alarm;
            while stopped.recv_timeout(DRAIN_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if drained(&shared).is_altered {
                    alarm.take().inspect(|alarm| alarm());
                }
            }
        };
        if is_watched {
            std::thread::Builder::new().name("copy-guard".into()).spawn(drain).at(|| root.shown(&[]))?;
        }
        Ok(Guard { watch, _stop: is_watched.then_some(stop), place: place(storage, spec)?, seal: None, walked: None })
    }

    /// Watches an image again after it was unmounted.
    pub fn rewatch(&self, root: &Root, marked: &[Vec<u8>]) {
        self.watch().groups = watch(root, marked);
    }

    /// Applies to the changes from now on.
    pub fn set_scrutiny(&self, scrutiny: Scrutiny) {
        self.watch().scrutiny = scrutiny;
    }

    pub fn scrutiny(&self) -> Scrutiny {
        self.watch().scrutiny
    }

    pub fn is_altered(&self) -> bool {
        self.watch().is_altered
    }

    /// Notes a name that the transfer has just created.
    pub fn add(&self, status: &Status) {
        self.watch().inodes.add(status);
    }

    /// Notes that the transfer is about to remove a name of this inode, whose number any file may get afterwards.
    pub fn remove(&self, status: &Status) {
        self.watch().inodes.remove(status);
    }

    /// Fails if another program has changed the tree, or has taken it from its path.
    pub fn verify(&mut self, storage: &Storage, spec: &TreeSpec, root: &Root, occasion: Occasion) -> Result<()> {
        let mut path = Vec::new();
        if place(storage, spec)? != self.place {
            self.watch().is_altered = true;
        } else if self.is_walk_due(occasion) {
            let begun = Instant::now();
            self.watch().is_incomplete = false;
            if let Some(breach) = self.first_breach(root, &root.scan(&spec.selection)?)? {
                (path, self.watch().is_altered) = (breach, true);
            }
            self.walked = Some((Instant::now(), begun.elapsed()));
        }
        self.require_unaltered().at(|| root.shown(&path))
    }

    /// As [`Guard::verify`], by what is known without looking at the tree.
    pub fn require_unaltered(&self) -> io::Result<()> {
        if self.is_altered() { Err(busy("another program has changed this copy")) } else { Ok(()) }
    }

    fn is_walk_due(&self, occasion: Occasion) -> bool {
        let watch = self.watch();
        let is_blind = watch.is_incomplete || watch.groups.is_empty();
        let has_rested = |spacing| self.walked.is_none_or(|(ended, took)| ended.elapsed() >= took * spacing);
        match occasion {
            _ if watch.scrutiny == Scrutiny::None => false,
            Occasion::Round => is_blind && has_rested(WALK_SPACING.1),
            Occasion::Point => is_blind || has_rested(WALK_SPACING.0),
            Occasion::Pause => watch.is_incomplete || is_blind && self.walked.is_some_and(|it| it.1 <= SHORT_WALK),
        }
    }

    fn first_breach(&self, root: &Root, items: &Listing) -> Result<Option<Vec<u8>>> {
        let is_file = |kind: FileKind| matches!(kind, FileKind::Regular | FileKind::Symlink);
        let breach = match (&self.seal, self.scrutiny()) {
            (Some(seal), Scrutiny::All) => seal.first_breach(root, items)?,
            (Some(seal), _) => {
                items.iter().find(|it| is_file(it.status.kind) && seal.is_broken_by(&it.status)).map(|it| it.path)
            }
            (None, _) => None,
        };
        let present = HashSet::<_>::from_iter(items.iter().map(|item| item.status.id()));
        let lacks_file =
            self.watch().inodes.0.iter().any(|(id, (class, _))| *class != Class::Directory && !present.contains(id));
        Ok(breach.or(lacks_file.then(Vec::new)))
    }

    /// The state after all operations that are complete.
    fn watch(&self) -> MutexGuard<'_, Watch> {
        drained(&self.watch)
    }
}

fn drained(watch: &Mutex<Watch>) -> MutexGuard<'_, Watch> {
    let mut watch = watch.lock().unwrap_or_else(PoisonError::into_inner);
    let Watch { groups, inodes, scrutiny, is_altered, is_incomplete } = &mut *watch;
    for (device, group) in groups {
        let kind = |inode| inodes.0.get(&FileId { device: *device, inode }).map(|(kind, _)| kind);
        let is_complete = group.drain(|notification| {
            *is_altered |= match (notification, *scrutiny) {
                (_, Scrutiny::None) => false,
                (Notification::Moved(inode), _) => kind(inode).is_some(),
                (Notification::Inode(inode), Scrutiny::Losses) => kind(inode).is_some_and(|it| *it != Class::Directory),
                (
                    Notification::Inode(inode)
                    | Notification::Closed(inode)
                    | Notification::Entry { directory: inode, .. },
                    Scrutiny::All,
                ) => kind(inode).is_some(),
                _ => false,
            }
        });
        *is_incomplete |= !is_complete;
    }
    watch
}

fn watch(root: &Root, marked: &[Vec<u8>]) -> HashMap<u64, Fanotify> {
    let group = |path: &Vec<u8>| {
        let directory = root.folder.descend(path).ok().filter(|it| by_inode::is_ext4(it))?;
        Some((Status::of(&directory).ok()?.device, Fanotify::watch_others(directory.as_fd()).ok()?))
    };
    marked.iter().map(group).collect::<Option<_>>().unwrap_or_default()
}

/// The inode of the image or the directory that is at the tree's path now.
fn place(storage: &Storage, spec: &TreeSpec) -> Result<Option<FileId>> {
    let path = storage.path(&spec.location)?;
    match spec.location {
        Location::Directory(_) => Ok(storage.look_up(&path)?.status.map(|status| status.id())),
        _ => Ok(path.metadata().ok().map(|found| FileId { device: found.dev(), inode: found.ino() })),
    }
}
