//! Tracks one address space on the source: its mappings, the pages that the target has, and the pages dirtied since.
//!
//! `rounds` sends pages while the process runs, `final_pass` sends the rest, and `pages` has what both need.
//! `registration` starts the tracking of mappings, and `seams` keeps them in one piece on the target.

mod final_pass;
mod pages;
mod registration;
mod rounds;
mod seams;

use std::collections::BTreeSet;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use checkpoint_model::error::Error;
use checkpoint_model::image::layout::{Area, AreaFlags, Backing, ProcessLayout};
use checkpoint_model::job::TrackedProcess;
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_model::ranges::{Span, SpanSet};
use sys::memory::pagemap::{self, Pagemap};
use sys::memory::uffd::WriteTracker;
use sys::memory::vm::{Mapping, Memory};

use crate::PAGE;
use crate::areas::{NotAnArea, classify, describe, push_merged};
use crate::cow::{self, Parent};
use crate::files::{Files, JobFiles, KnownFiles};
use crate::listing::Listing;
use crate::shared_objects::{Mapper, Objects};
use crate::vdso::VdsoRanges;

/// The tracking state of one process.
#[derive(Debug)]
pub(crate) struct AddressSpace {
    process: TrackedProcess,
    /// `None` until a userfaultfd has been created for the current program; no writes are tracked until then.
    tracker: Option<WriteTracker>,
    pagemap: Pagemap,
    knows_guards: bool,
    memory: Arc<Memory>,
    /// The listing from which `mappings` and `layout` were built, if they depend on nothing else and cover all of it.
    surveyed: Option<Listing>,
    /// The files that the process maps, as last looked up.
    files: KnownFiles,
    /// The kernel's mappings, unmerged, because tracking is per mapping.
    mappings: Vec<Area>,
    /// With soft-dirty tracking: whether this tracker has cleared the bits, so that they mean "dirty since the last
    /// pass".
    has_copied: bool,
    /// The list from which `mappings` was built; kept only for soft-dirty tracking.
    listed: Vec<Mapping>,
    /// The mappings as the target sees them, with adjacent ones merged.
    layout: ProcessLayout,
    /// The location of the process's vDSO code.
    code: VdsoRanges,
    /// Whether a round must wait for the process's reads: see [`crate::direct_io`].
    reads_directly: bool,
    /// Whether the process uses `O_DIRECT`, and the tracker can't wait for its reads.
    bypasses_faults: bool,
    /// The mappings that the kernel has refused to track.
    unregistrable: Vec<Span>,
    /// Whether the job has other processes, with which it may share pages since a fork.
    pub may_share_pages: bool,
    /// Pages that have been sent to the target.
    sent: SpanSet,
    /// Pages that were zero when last read. Those that are also in `sent` are discarded in the final layout.
    zeros: SpanSet,
    /// Addresses at which the target can't hold a page: see [`AddressSpace::note_sizes`].
    beyond_end: SpanSet,
    /// Addresses at which a page may be clean although the target lacks its content. The next pass reads all their
    /// pages.
    unread: SpanSet,
    /// See [`seams`].
    seams: BTreeSet<u64>,
    holes: SpanSet,
    /// Whether the final pass skips private anonymous pages, and lists them in `postponed`.
    pub postpones: bool,
    postponed: SpanSet,
    /// The result of [`AddressSpace::scan_ahead`].
    scanned: Option<final_pass::Found>,
}

impl AddressSpace {
    pub fn new(process: TrackedProcess) -> io::Result<AddressSpace> {
        let mut pagemap = Pagemap::open(process.pid)?;
        Ok(AddressSpace {
            process,
            tracker: None,
            knows_guards: pagemap.knows_guard_pages(),
            pagemap,
            memory: Arc::new(Memory::open(process.pid)?),
            surveyed: None,
            files: KnownFiles::new(),
            mappings: Vec::new(),
            has_copied: false,
            listed: Vec::new(),
            layout: ProcessLayout {
                process: process.process,
                parent: process.parent,
                session: process.session,
                terminal: process.terminal,
                ..ProcessLayout::default()
            },
            code: VdsoRanges::default(),
            reads_directly: false,
            bypasses_faults: false,
            unregistrable: Vec::new(),
            may_share_pages: false,
            sent: SpanSet::new(),
            zeros: SpanSet::new(),
            beyond_end: SpanSet::new(),
            unread: SpanSet::new(),
            seams: BTreeSet::new(),
            holes: SpanSet::new(),
            postpones: false,
            postponed: SpanSet::new(),
            scanned: None,
        })
    }

    pub fn process(&self) -> TrackedProcess {
        self.process
    }

    pub fn layout(&self) -> &ProcessLayout {
        &self.layout
    }

    pub fn as_mapper(&self) -> Mapper<'_> {
        Mapper {
            process: self.process.process,
            pid: self.process.pid,
            layout: &self.layout,
            bypasses_faults: self.bypasses_faults,
        }
    }

    pub fn code(&self) -> VdsoRanges {
        self.code
    }

    /// Whether `child` should start on the target as a copy of this process. `is_frozen` means that both are frozen.
    pub fn is_worth_copying(&self, child: &AddressSpace, is_frozen: bool) -> io::Result<bool> {
        let is_sent = is_frozen || self.is_write_tracked();
        Ok(is_sent && cow::is_worthwhile((&self.pagemap, &self.layout), (&child.pagemap, &child.layout))?)
    }

    /// Records that the target forks this process from its parent, whose memory it already has.
    pub fn begin_as(&mut self, parent: &AddressSpace, is_frozen: bool) -> io::Result<Parent> {
        self.layout.begins_as_parent = true;
        self.sent = cow::inherited(&parent.layout, &parent.sent, &self.layout);
        self.inherit_seams(parent);
        let kept = self.avoid_seams(&parent.layout.forked().kept(&self.layout));
        self.sent = self.sent.intersection(&kept);
        let sent = self.sent.difference(&parent.zeros.union(&parent.unread).union(&parent.postponed));
        // The parent may have exited since its pages were sent. It then shares none.
        Ok(Parent { pagemap: parent.pagemap.try_clone()?, sent, is_frozen })
    }

    /// Reopens the process's memory if it has called execve(2). Returns whether it needs a new userfaultfd.
    pub fn follow(&mut self, process: TrackedProcess) -> io::Result<bool> {
        let same = self.process.pid == process.pid
            && self.tracker.as_ref().is_some_and(|tracker| tracker.is_alive().unwrap_or(false));
        self.process = process;
        self.layout.parent = process.parent;
        self.layout.session = process.session;
        self.layout.terminal = process.terminal;
        if !same {
            // The process is untracked or has called execve(2). Keep `sent`, because the target still has those pages.
            self.tracker = None;
            self.surveyed = None;
            self.code = VdsoRanges::default();
            self.pagemap = Pagemap::open(process.pid)?;
            self.memory = Arc::new(Memory::open(process.pid)?);
        }
        Ok(!same)
    }

    /// Starts tracking with a userfaultfd that was created in the process, which should still be stopped.
    pub fn track(&mut self, userfaultfd: OwnedFd) -> io::Result<()> {
        // The process may have called execve(2) since `follow`. A later call invalidates the userfaultfd, which
        // `follow` detects, so files opened now never outlive their address space unnoticed.
        self.pagemap = Pagemap::open(self.process.pid)?;
        self.memory = Arc::new(Memory::open(self.process.pid)?);
        self.tracker = Some(WriteTracker::new(userfaultfd)?);
        self.has_copied = false;
        self.register_all()
    }

    /// Converts the listed mappings to areas. Pages that the target loses by the new layout no longer count as sent.
    pub fn survey(&mut self, listing: Listing, objects: &mut Objects, frozen: bool) -> io::Result<()> {
        if self.surveyed.take().is_some_and(|surveyed| frozen && surveyed == listing) {
            return Ok(());
        }
        let mappings = listing.mappings()?;
        // During the pause, reuse the file states from the last pre-copy round.
        let known = if frozen { std::mem::take(&mut self.files) } else { KnownFiles::new() };
        let job = JobFiles {
            shm: objects.shm.clone(),
            memory_devices: Arc::clone(&objects.memory_devices),
            copied_files: Arc::clone(&objects.copied_files),
            names: objects.names.clone(),
        };
        let mut files = Files::new(self.process.pid, job, known);
        self.code = VdsoRanges::find(self.process.pid, &mappings, self.code);
        let mut is_complete = true;
        let listed = if self.uses_soft_dirty() { mappings.clone() } else { Vec::new() };
        let mut areas = Vec::with_capacity(mappings.len());
        let mut merged: Vec<Area> = Vec::with_capacity(mappings.len());
        // This page is the same in all processes, and isn't a real mapping.
        for mapping in mappings.into_iter().filter(|mapping| mapping.name != b"[vsyscall]") {
            let vanished = || io::Error::other(format!("can't inspect {}", describe(&mapping)));
            let detailed = listing.describe(self.process.pid, &mapping).ok_or(NotAnArea::Vanished);
            let mut classified = match detailed.and_then(|detailed| classify(&detailed, &mut files)) {
                Ok(classified) => classified,
                Err(NotAnArea::Nothing) => continue,
                Err(NotAnArea::Vanished) if frozen => return Err(vanished()),
                Err(NotAnArea::Vanished) => {
                    is_complete = false;
                    continue;
                }
                Err(NotAnArea::MappingObstacle(kind)) => {
                    let blocker = Blocker::new(self.process.process, describe(&mapping), Cause::Memory(kind));
                    return Err(io::Error::other(Error::Blocked(vec![blocker])));
                }
            };
            if let (Some(found), Backing::Object { id, .. }) = (&classified.object, &mut classified.area.backing) {
                match objects.number(found, frozen) {
                    Ok(number) => *id = number,
                    Err(error) if frozen => return Err(error),
                    Err(_) => {
                        files.forget(&mapping);
                        is_complete = false;
                        continue;
                    }
                }
            }
            // If the vDSO is a stand-in from an earlier migration, skip the kernel's mappings: the target has its own.
            if classified.area.is_kernel_provided() && self.code.stand_in.is_some() {
                continue;
            }
            // The list of a running process isn't an atomic snapshot. Skip overlaps; the next round reads it again.
            if areas.last().is_some_and(|last: &Area| last.end > mapping.start) {
                is_complete = false;
                continue;
            }
            push_merged(&mut merged, classified.area.clone());
            areas.push(classified.area);
        }
        is_complete &= !files.is_volatile();
        self.files = files.into_known();
        if self.uses_soft_dirty() {
            self.listed = listed;
        }
        let next = ProcessLayout { areas: merged, ..self.layout.clone() };
        let kept = self.layout.kept(&next);
        (self.mappings, self.layout) = (areas, next);
        let kept = self.avoid_seams(&kept);
        let kept = self.avoid_seams_between_parts(&kept);
        let kept = self.avoid_seams_at_splits(&kept, &listing.splits());
        (self.sent, self.zeros) = (self.sent.intersection(&kept), self.zeros.intersection(&kept));
        let mapped: SpanSet = self.layout.areas.iter().map(Area::span).collect();
        self.unread = self.unread.intersection(&kept).union(&mapped.difference(&kept));
        self.surveyed = is_complete.then_some(listing);
        Ok(())
    }

    /// Records the sizes that a layout gives to the target's copies of shared objects.
    ///
    /// A private mapping can't have pages beyond the end of its file, and truncation drops them. The source's file may
    /// have regrown already, so such pages aren't sent until a layout has room for them, and no longer count as sent.
    pub fn note_sizes(&mut self, objects: &Objects) {
        let beyond_end = |area: &Area| match area.backing {
            Backing::Object { id, offset, .. } if area.has_own_pages() => {
                let within = objects.size(id).next_multiple_of(PAGE).saturating_sub(offset);
                Some(Span { start: area.start.saturating_add(within), end: area.end })
            }
            _ => None,
        };
        self.beyond_end = self.layout.areas.iter().filter_map(beyond_end).collect();
        if !self.beyond_end.is_empty() {
            self.sent = self.sent.difference(&self.beyond_end);
            self.unread = self.unread.union(&self.beyond_end);
        }
    }

    /// Whether the process's writes can be tracked.
    fn is_write_tracked(&self) -> bool {
        let is_tracked = |tracker: &WriteTracker| tracker.protects() || pagemap::has_soft_dirty();
        self.tracker.as_ref().is_some_and(is_tracked) && !self.bypasses_faults
    }

    /// Whether soft-dirty tracking is used. It can't read and clear the bits atomically, so the process must be stopped
    /// for each scan.
    pub fn uses_soft_dirty(&self) -> bool {
        self.is_write_tracked() && self.tracker.as_ref().is_some_and(|tracker| !tracker.protects())
    }

    /// Whether soft-dirty tracking is used and can miss a write to an area: hugetlb pages have no soft-dirty bit, and a
    /// page loses it when KSM merges it.
    fn misses_writes(&self, area: &Area) -> bool {
        self.uses_soft_dirty()
            && (matches!(area.backing, Backing::HugePages { .. }) || area.flags.contains(AreaFlags::MERGEABLE))
    }

    /// Records that the target has dropped these pages.
    pub fn forget(&mut self, pages: &SpanSet) {
        self.sent = self.sent.difference(pages);
        self.zeros = self.zeros.difference(pages);
    }

    /// Returns the pages that the final pass has postponed.
    pub fn take_postponed(&mut self) -> SpanSet {
        let anonymous = self.layout.areas.iter().filter(|area| is_anonymous(area)).map(Area::span).collect();
        std::mem::take(&mut self.postponed).intersection(&anonymous)
    }
}

/// Whether an area is private anonymous memory in ordinary pages.
fn is_anonymous(area: &Area) -> bool {
    area.has_own_pages() && area.backing == Backing::Anonymous
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

    use sys::Pid;

    use super::*;

    /// An address space is gone after execve(2) as after an exit, but only an exit excuses an error.
    #[test]
    fn a_child_whose_address_space_is_gone_shares_nothing() {
        let mut cat = Command::new("cat").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        cat.stdin.as_ref().unwrap().write_all(b"\n").unwrap();
        cat.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        let pid = Pid::from_raw(cat.id().cast_signed());
        let process = TrackedProcess { process: 2, parent: 1, session: 2, terminal: None, pid };
        let mut space = AddressSpace::new(process).unwrap();
        space.survey(Listing::read(None, pid).unwrap(), &mut Objects::default(), false).unwrap();
        cat.wait().unwrap();
        assert!(space.layout.areas.iter().any(Area::has_own_pages));
        assert!(!space.is_worth_copying(&space, true).unwrap());
    }
}
