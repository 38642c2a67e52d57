//! Collects the kernel's events for whole file systems: entries and attributes from fanotify, content from tracepoints.

use std::collections::{HashMap, HashSet};
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;

use sys::fs::fanotify::{Fanotify, Notification};
use sys::fs::tracepoints::{Operation, Tracepoints};

use crate::files::ranges::Ranges;
use crate::files::status::{FileId, Status};

/// Limits the memory for entries, inodes and ranges between two rounds. Beyond it the events count as lost.
const EVENTS_MAX: usize = 500_000;

/// The changes in a period.
#[derive(Debug, Default)]
pub(super) struct Events {
    /// Entries that were created, removed or replaced, each as its directory and its name.
    pub entries: HashSet<(FileId, Vec<u8>)>,
    /// Changed inodes, with the ranges whose content may have changed.
    pub inodes: HashMap<FileId, Ranges>,
    /// Inodes for which a lease was requested.
    pub leasing: HashSet<FileId>,
    pub is_incomplete: bool,
    /// The number of ranges in `inodes`.
    ranges: usize,
}

impl Events {
    pub fn lost() -> Events {
        Events { is_incomplete: true, ..Events::default() }
    }

    fn add(&mut self, file: FileId, range: Range<u64>) {
        let ranges = self.inodes.entry(file).or_default();
        self.ranges -= ranges.count();
        ranges.insert(range);
        self.ranges += ranges.count();
    }
}

/// Performs one operation at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Actor {
    Cpu(u32),
    Thread(u32),
}

struct Watch {
    device: u64,
    fanotify: Fanotify,
    tracepoints: Tracepoints,
    /// [`Tracepoints::losses`] at the previous take.
    losses: u64,
}

#[derive(Default)]
pub(super) struct Collector {
    watches: Vec<Watch>,
    events: Events,
    /// Some operations are traced before they take effect, so a round could read too early. Each is reported again and
    /// again, until its actor's next one proves it complete.
    unfinished: HashMap<(u64, Actor), (FileId, Range<u64>)>,
}

impl Collector {
    /// Adds the file system of `file`.
    pub fn watch(&mut self, file: impl AsFd) -> io::Result<()> {
        let device = Status::of(&file)?.device;
        let (tracepoints, fanotify) = (Tracepoints::attach(device)?, Fanotify::watch(file.as_fd())?);
        self.watches.push(Watch { device, fanotify, tracepoints, losses: 0 });
        Ok(())
    }

    /// Empties the kernel's queues.
    pub fn drain(&mut self) {
        let Collector { watches, events, unfinished } = self;
        for Watch { device, fanotify, tracepoints, .. } in watches {
            let id = |inode| FileId { device: *device, inode };
            let is_complete = fanotify.drain(|notification| match notification {
                Notification::Entry { directory, name } => events.entries.extend([(id(directory), name.to_vec())]),
                Notification::Inode(inode) => events.add(id(inode), 0..0),
                _ => events.is_incomplete = true,
            });
            let drained = tracepoints.drain(|inode, operation| {
                let (actor, range) = match operation {
                    Operation::Dirtying { range, cpu } => (Actor::Cpu(cpu), range),
                    Operation::Reallocating { range, thread } => (Actor::Thread(thread), range),
                    Operation::Changed(range) => return events.add(id(inode), range),
                    Operation::Leasing => return events.leasing.extend([id(inode)]),
                };
                if let Some((file, range)) = unfinished.insert((*device, actor), (id(inode), range)) {
                    events.add(file, range);
                }
            });
            events.is_incomplete |= !is_complete || drained.is_err();
        }
        if events.entries.len() + events.inodes.len() + events.ranges + events.leasing.len() > EVENTS_MAX {
            *events = Events::lost();
        }
        if unfinished.len() > EVENTS_MAX {
            (*events, *unfinished) = (Events::lost(), HashMap::new());
        }
    }

    /// As [`Collector::take`], if all operations are known to be complete, so that none is reported again.
    pub fn take_finished(&mut self) -> Events {
        let events = self.take();
        self.unfinished.clear();
        events
    }

    /// Returns the changes since the previous call.
    pub fn take(&mut self) -> Events {
        self.drain();
        let mut events = std::mem::take(&mut self.events);
        self.unfinished.values().for_each(|(file, range)| events.add(*file, range.clone()));
        for watch in &mut self.watches {
            let losses = watch.tracepoints.losses();
            events.is_incomplete |= !losses.is_ok_and(|losses| std::mem::replace(&mut watch.losses, losses) == losses);
        }
        events
    }
}
