//! Tracks which entries, inodes and byte ranges of a tree change, so that a round neither walks the tree nor reads
//! whole files.
//!
//! | module | contents |
//! | --- | --- |
//! | this one | the changes that a tree's copy lacks |
//! | `collector` | the kernel's events, by file system |
//! | `support` | whether those events are complete for a kernel, a file system and a file |
//!
//! # Invariants
//!
//! * The kernel reports a write only if the page was clean. So a range stays pending until it has been written back
//!   and then read, and every dirty page is pending or has an event that is not yet taken.
//! * A change that races with a round has an event in the next one. A round may therefore see any mixture of old and new.
//! * If an event may be missing, [`Tracker::take`] says so, and the round walks the tree and compares timestamps.

mod collector;
mod support;

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use crate::copies::root::{Root, is_marked};
use crate::files::leases::Leases;
use crate::files::mount_table::Mount;
use crate::files::ranges::Ranges;
use crate::files::scan::Item;
use crate::files::status::{FileId, Status};
use collector::{Collector, Events};

/// How often the kernel's queues are emptied. The smaller one holds 16,384 events by default.
const DRAIN_INTERVAL: Duration = Duration::from_millis(10);

/// Directory entries, each as its directory and its name.
pub(crate) type Entries = HashSet<(FileId, Vec<u8>)>;

/// Tracks a tree until it is dropped.
pub(crate) struct Tracker {
    collector: Arc<Mutex<Collector>>,
    /// Dropping it ends the collector's thread, which then waits for the kernel to release the watches.
    _stop: mpsc::Sender<()>,
    devices: HashSet<u64>,
    mounts: Vec<Mount>,
    /// The inodes that have changed since they were sent, with the ranges whose content may have.
    pending: HashMap<FileId, Ranges>,
    /// The write leases when events were last incomplete, and the inodes for which a lease was ever requested.
    leases: Leases,
    leasing: HashSet<FileId>,
    has_taken: bool,
    /// Whether the tree has a file whose changes the kernel doesn't report.
    is_unfit: bool,
}

impl Tracker {
    /// Starts tracking the file systems of `items`, the entries of `root`. `spare` is a directory outside the tree,
    /// for a test of the kernel.
    pub fn start(root: &Root, items: &[Item], spare: &Path) -> io::Result<Tracker> {
        let (mut collector, mut devices) = (Collector::default(), HashSet::new());
        for Item { path, status } in items.iter().filter(|item| is_marked(item)) {
            if devices.insert(status.device) {
                let directory = root.folder.descend(path)?;
                support::check_file_system(&directory)?;
                collector.watch(&directory)?;
            }
        }
        support::check_kernel(spare, &root.folder)?;
        let (collector, (stop, stopped)) = (Arc::new(Mutex::new(collector)), mpsc::channel());
        let shared = Arc::clone(&collector);
        std::thread::Builder::new().name("volume-changes".into()).spawn(move || {
            while stopped.recv_timeout(DRAIN_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                shared.lock().unwrap_or_else(PoisonError::into_inner).drain();
            }
        })?;
        Ok(Tracker {
            collector,
            _stop: stop,
            devices,
            mounts: Vec::new(),
            pending: HashMap::new(),
            leases: Leases::default(),
            leasing: HashSet::new(),
            has_taken: false,
            is_unfit: false,
        })
    }

    /// Makes the changes since the previous call pending, for the inodes that the target has a copy of. Returns the
    /// changed entries of the file systems, or `None` if the tree must be walked.
    pub fn take(&mut self, root: &Root, is_copied: impl Fn(FileId) -> bool) -> Option<Entries> {
        let events = self.collector.lock().map_or_else(|_| Events::lost(), |mut collector| collector.take());
        for (file, ranges) in events.inodes.into_iter().filter(|(file, _)| is_copied(*file)) {
            self.pending.entry(file).or_default().extend(ranges.iter());
        }
        self.leasing.extend(events.leasing);
        let has_same_mounts =
            root.mounts().is_ok_and(|mounts| std::mem::replace(&mut self.mounts, mounts) == self.mounts);
        if std::mem::replace(&mut self.has_taken, true) && has_same_mounts && !events.is_incomplete {
            return Some(events.entries);
        }
        self.leases = Leases::read();
        None
    }

    /// Whether the tracker reports all changes of this entry, and of the files that it has inspected.
    pub fn covers(&self, status: &Status) -> bool {
        !self.is_unfit && self.devices.contains(&status.device)
    }

    /// Whether anything was mounted in the tree at the last [`Tracker::take`].
    pub fn has_mounts(&self) -> bool {
        !self.mounts.is_empty()
    }

    /// The inodes that have changed since they were sent.
    pub fn pending(&self) -> impl Iterator<Item = FileId> {
        self.pending.keys().copied()
    }

    pub fn is_pending(&self, file: FileId) -> bool {
        self.pending.contains_key(&file)
    }

    /// Makes a range pending.
    pub fn add(&mut self, file: FileId, range: Range<u64>) {
        self.pending.entry(file).or_default().insert(range);
    }

    /// The pending ranges of an open file; `None` if all of it must be read.
    pub fn ranges(&mut self, file: &File, status: &Status) -> Option<&Ranges> {
        self.is_unfit |= !support::is_plain(file);
        self.pending.get(&status.id()).filter(|ranges| !self.is_unfit && !ranges.is_whole())
    }

    /// Records that a file's pending ranges were written back, and then read.
    pub fn clear(&mut self, file: FileId) {
        self.pending.remove(&file);
    }

    /// Forgets the changes of all inodes but those to `keep`.
    pub fn retain(&mut self, keep: impl Fn(FileId) -> bool) {
        self.pending.retain(|file, _| keep(*file));
    }

    /// Whether a file may have a write lease. Asking the kernel takes milliseconds.
    pub fn may_be_leased(&self, status: &Status) -> bool {
        self.leasing.contains(&status.id()) || self.leases.check(status).is_err()
    }
}
