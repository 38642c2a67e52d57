//! Tracks one address space on the source: its mappings, the pages that the target has, and the pages dirtied since.
//!
//! `rounds` sends pages while the process runs, `final_pass` sends the rest, and `pages` has what both need.
//! `registration` starts the tracking of mappings, and `seams` keeps them in one piece on the target.

mod final_pass;
mod pages;
mod registration;
mod rounds;
mod seams;

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use checkpoint_model::error::Error;
use checkpoint_model::image::layout::{Area, AreaFlags, Backing, ProcessLayout};
use checkpoint_model::job::TrackedProcess;
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_model::ranges::{Span, SpanSet};
use sys::Pid;
use sys::memory::pagemap::{self, Pagemap};
use sys::memory::uffd::WriteTracker;
use sys::memory::vm::{self, DetailedMapping, Mapping, Memory};

use crate::PAGE;
use crate::areas::{NotAnArea, classify, describe, push_merged};
use crate::cow::{self, Parent};
use crate::files::{Files, JobFiles, KnownFiles};
use crate::flags::{MAPPING_COST_BYTES, SMAPS_MAX_BYTES, has_same_protection, is_protected, resident_bytes};
use crate::shared_objects::{Mapper, Objects};
use crate::vdso::VdsoRanges;

/// The number of write protection markers that take as long in smaps as one resident page.
const MARKERS_PER_PAGE: u64 = 8;
const SMAPS_MAX_AGE: Duration = Duration::from_millis(500);

/// The tracking state of one process.
#[derive(Debug)]
pub(crate) struct AddressSpace {
    process: TrackedProcess,
    /// `None` until a userfaultfd has been created for the current program; no writes are tracked until then.
    tracker: Option<WriteTracker>,
    pagemap: Pagemap,
    knows_guards: bool,
    memory: Arc<Memory>,
    /// The cached smaps entries.
    details: HashMap<Mapping, DetailedMapping>,
    /// When smaps was last read.
    details_read: Option<Instant>,
    /// The `/proc/PID/maps` text from which `mappings` and `layout` were built, if they can be reused for the same
    /// text: all entries were converted.
    surveyed: Option<Vec<u8>>,
    /// Whether `mappings` covers every listed mapping, and depends only on the list.
    is_complete: bool,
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

/// The mappings of a process as the kernel lists them.
pub(crate) struct Listing {
    text: Vec<u8>,
    resident_bytes: u64,
}

impl Listing {
    pub fn read(pid: Pid) -> io::Result<Listing> {
        Ok(Listing { text: vm::maps_text(pid)?, resident_bytes: resident_bytes(pid) })
    }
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
            details: HashMap::new(),
            details_read: None,
            surveyed: None,
            is_complete: false,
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
            self.details_read = None;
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

    /// Reads the mappings while the process runs.
    pub fn survey(&mut self, objects: &mut Objects) -> io::Result<()> {
        let text = vm::maps_text(self.process.pid)?;
        let mut mappings = vm::parse_maps(&text)?;
        let is_new = mappings.iter().any(|mapping| !self.details.contains_key(mapping));
        let is_recent = self.details_read.is_some_and(|read| read.elapsed() < SMAPS_MAX_AGE);
        let reads = match (is_recent, is_new) {
            (true, false) => false,
            (false, true) => true,
            _ => resident_bytes(self.process.pid) + self.markers_cost(objects) <= SMAPS_MAX_BYTES,
        };
        let mut is_listed = true;
        if reads {
            // Use the list from smaps from here on, so that a mapping that has grown since the read of maps isn't
            // missed.
            let details = vm::detailed_maps(self.process.pid)?;
            is_listed = details.iter().map(|detailed| &detailed.mapping).eq(&mappings);
            mappings = details.iter().map(|detailed| detailed.mapping.clone()).collect();
            self.use_details(details);
        } else {
            self.assume_details(&mappings);
        }
        self.take_mappings(mappings, objects, false)?;
        self.surveyed = (is_listed && self.is_complete).then_some(text);
        Ok(())
    }

    /// Updates the mappings of a frozen process without reading smaps. Flags are cached or assumed until
    /// [`AddressSpace::correct`]. Returns the cost of reading smaps in equivalent bytes, or 0 if it must be read.
    pub fn survey_frozen(&mut self, listing: Listing, objects: &mut Objects) -> io::Result<u64> {
        let Listing { text, resident_bytes } = listing;
        if self.surveyed.as_ref() != Some(&text) {
            let mappings = vm::parse_maps(&text)?;
            self.assume_details(&mappings);
            self.take_mappings(mappings, objects, true)?;
        }
        let cost = resident_bytes + self.markers_cost(objects) + self.mappings.len() as u64 * MAPPING_COST_BYTES;
        let is_required = cost <= SMAPS_MAX_BYTES && self.details.values().any(is_protected);
        Ok(if is_required || self.details_read.is_none() { 0 } else { cost.max(1) })
    }

    /// Whether the final layout misses a change of a mapping's protection. This reads smaps.
    pub fn has_missed_protection(&self) -> bool {
        self.differs_from_cache(has_same_protection)
    }

    /// Whether a mapping has other flags than the cached ones. This reads smaps.
    pub fn has_stale_flags(&self) -> bool {
        self.differs_from_cache(has_same_details)
    }

    fn differs_from_cache(&self, is_same: fn(&DetailedMapping, &DetailedMapping) -> bool) -> bool {
        let differs = |new: &DetailedMapping| self.details.get(&new.mapping).is_some_and(|old| !is_same(old, new));
        vm::detailed_maps(self.process.pid).is_ok_and(|all| all.iter().any(differs))
    }

    /// Marks the cached smaps as outdated.
    pub fn forget_flags(&mut self) {
        self.details_read = None;
    }

    /// The cost in smaps of the markers that track shared objects, in resident bytes that take as long.
    fn markers_cost(&self, objects: &Objects) -> u64 {
        objects.protected(self.process.pid).bytes / MARKERS_PER_PAGE
    }

    fn assume_details(&mut self, mappings: &[Mapping]) {
        let unknown = (0..mappings.len()).filter(|index| !self.details.contains_key(&mappings[*index]));
        let assumptions: Vec<DetailedMapping> = unknown.map(|index| assume(mappings, index, &self.details)).collect();
        self.details.extend(assumptions.into_iter().map(|detailed| (detailed.mapping.clone(), detailed)));
    }

    /// Replaces cached and assumed flags with `details`. Returns whether the target loses pages as a result, so that
    /// [`AddressSpace::copy_rest`] must run again.
    pub fn correct(&mut self, details: Vec<DetailedMapping>, objects: &mut Objects) -> io::Result<bool> {
        if details.iter().all(|new| self.details.get(&new.mapping).is_some_and(|old| has_same_details(old, new))) {
            return Ok(false);
        }
        let mappings = details.iter().map(|detailed| detailed.mapping.clone()).collect();
        self.use_details(details);
        self.take_mappings(mappings, objects, true)
    }

    fn use_details(&mut self, details: Vec<DetailedMapping>) {
        self.details = details.into_iter().map(|detailed| (detailed.mapping.clone(), detailed)).collect();
        self.details_read = Some(Instant::now());
    }

    /// Converts mappings to areas. Pages that the target loses by the new layout no longer count as sent. Returns
    /// whether there were any.
    fn take_mappings(&mut self, mappings: Vec<Mapping>, objects: &mut Objects, frozen: bool) -> io::Result<bool> {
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
        self.is_complete = true;
        let listed = if self.uses_soft_dirty() { mappings.clone() } else { Vec::new() };
        let mut areas = Vec::with_capacity(mappings.len());
        let mut merged: Vec<Area> = Vec::with_capacity(mappings.len());
        for mapping in mappings {
            let Some(detailed) = self.details.get(&mapping) else {
                self.is_complete = false;
                continue;
            };
            let vanished = || io::Error::other(format!("can't inspect {}", describe(&mapping)));
            let mut classified = match classify(detailed, &mut files) {
                Ok(classified) => classified,
                Err(NotAnArea::Nothing) => continue,
                Err(NotAnArea::Vanished) if frozen => return Err(vanished()),
                Err(NotAnArea::Vanished) => {
                    self.is_complete = false;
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
                        self.is_complete = false;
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
                self.is_complete = false;
                continue;
            }
            push_merged(&mut merged, classified.area.clone());
            areas.push(classified.area);
        }
        self.is_complete &= !files.is_volatile();
        self.files = files.into_known();
        if self.uses_soft_dirty() {
            self.listed = listed;
        }
        let next = ProcessLayout { areas: merged, ..self.layout.clone() };
        let kept = self.layout.kept(&next);
        (self.mappings, self.layout) = (areas, next);
        let kept = self.avoid_seams(&kept);
        let kept = self.avoid_seams_between_parts(&kept);
        let (sent, zeros) = (self.sent.intersection(&kept), self.zeros.intersection(&kept));
        let loses = sent != self.sent;
        (self.sent, self.zeros) = (sent, zeros);
        let mapped: SpanSet = self.layout.areas.iter().map(Area::span).collect();
        self.unread = self.unread.intersection(&kept).union(&mapped.difference(&kept));
        Ok(loses)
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

/// Whether two smaps entries of a mapping differ at most in the flags that tracking changes.
fn has_same_details(one: &DetailedMapping, other: &DetailedMapping) -> bool {
    let is_own = |code: &&[u8; 2]| ![b"uw", b"sd"].contains(code);
    (one.page_size, one.protection_key) == (other.page_size, other.protection_key)
        && one.flags.iter().filter(is_own).eq(other.flags.iter().filter(is_own))
}

/// Guesses the smaps entry of the mapping at `index`, which isn't cached. It copies the flags of an overlapping cached
/// mapping of the same file, which is usually the same mapping resized. Otherwise it derives them from the list alone.
fn assume(mappings: &[Mapping], index: usize, known: &HashMap<Mapping, DetailedMapping>) -> DetailedMapping {
    let mapping = &mappings[index];
    let before = known.values().find(|before| {
        let old = &before.mapping;
        old.start < mapping.end
            && mapping.start < old.end
            && (old.device, old.inode, old.shared) == (mapping.device, mapping.inode, mapping.shared)
    });
    let mut assumed =
        DetailedMapping { mapping: mapping.clone(), page_size: PAGE, protection_key: 0, flags: Vec::new() };
    if let Some(before) = before {
        assumed.page_size = before.page_size;
        assumed.protection_key = before.protection_key;
        assumed.flags.clone_from(&before.flags);
    } else if mapping.name == b"[stack]" {
        assumed.flags.push(*b"gd");
    } else if mapping.name.starts_with(b"/anon_hugepage") {
        assumed.flags.push(*b"ht");
        assumed.page_size = 2 << 20;
    }
    if mapping.write {
        assumed.flags.extend([*b"ac", *b"mw"]);
    } else if (before.is_none() || mapping.read) && may_be_split_from_writable(mappings, index) {
        assumed.flags.push(*b"ac");
    }
    assumed
}

/// Whether mprotect(2) may have split the mapping at `index` from private writable memory, whose accounting it keeps.
fn may_be_split_from_writable(mappings: &[Mapping], index: usize) -> bool {
    /// Larger mappings are more likely reservations of address space, for which accounting could fail.
    const MAX_BYTES: u64 = 16 << 20;
    let mapping = &mappings[index];
    let is_source = |other: &Mapping| {
        (other.end == mapping.start || other.start == mapping.end)
            && other.write
            && (other.device, other.inode, other.shared) == (mapping.device, mapping.inode, false)
    };
    !mapping.shared
        && !mapping.execute
        && mapping.end - mapping.start <= MAX_BYTES
        && mappings[index.saturating_sub(1)..].iter().take(3).any(is_source)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::process::{Command, Stdio};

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
        space.survey(&mut Objects::default()).unwrap();
        cat.wait().unwrap();
        assert!(space.layout.areas.iter().any(Area::has_own_pages));
        assert!(!space.is_worth_copying(&space, true).unwrap());
    }
}
