//! Tracks one address space on the source: its mappings, the pages that the target has, and the pages dirtied since.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use sys::Pid;
use sys::memory::pagemap::{self, Category, Pagemap, Query, Region};
use sys::memory::uffd::WriteTracker;
use sys::memory::vm::{self, DetailedMapping, Mapping, Memory};

use crate::process::vdso::VdsoRanges;

use super::areas::{NotAnArea, classify, describe, push_merged};
use super::clean_ranges::{self, NOT_TRACKED};
use super::cow::{self, Parent};
use super::direct_io;
use super::files::{Files, KnownFiles};
use super::layout::{Area, Backing, ProcessLayout, Protection};
use super::pte_markers;
use super::ranges::{Span, SpanSet};
use super::reader::{Reader, Reading, RunTraits};
use super::shared_objects::Objects;
use super::stop::StopProcess;
use super::{MemorySink, PAGE, TrackedProcess};
use crate::error::Error;
use crate::obstacles::blocker::Blocker;
use crate::obstacles::cause::Cause;

/// The largest process, by resident size, whose smaps is read regularly.
///
/// Only smaps shows a mapping's `VmFlags` (set by mmap, madvise, mlock and mseal) and protection key. Reading it walks
/// every page: 20 ms per GB, and 10 us per mapping. It is therefore cached:
///
/// - In the first pre-copy round it is always read. Later rounds reread it if the cache is older than [`SMAPS_MAX_AGE`]
///   or a mapping is new or changed; above this size, only if both are true.
/// - During the pause ([`super::Tracker::finish`]) it is read for processes that have no cache. Other processes qualify
///   if their resident size plus [`MAPPING_COST_BYTES`] per mapping is within this size. At most one of those is
///   certain to be read, and the rest only until the last pages have been copied.
///
/// **Limit:** for a process that isn't reread during the pause, flags set or cleared since the last read are silently
/// lost. A mapping created or resized since then gets the flags of the mapping that it overlaps in the cache, or
/// otherwise none (see [`assume`]). The target may thus lack a recent mlock(2), MADV_DONTFORK or MADV_WIPEONFORK.
pub(super) const SMAPS_MAX_BYTES: u64 = 128 << 20;
/// The cost of one mapping in smaps, in resident bytes that take as long. Beyond 2,000 mappings, smaps isn't reread
/// during the pause.
const MAPPING_COST_BYTES: u64 = SMAPS_MAX_BYTES / 2000;
const SMAPS_MAX_AGE: Duration = Duration::from_millis(500);

/// The tracking state of one process.
#[derive(Debug)]
pub(super) struct AddressSpace {
    process: TrackedProcess,
    /// `None` until a userfaultfd has been created for the current program; no writes are tracked until then.
    tracker: Option<WriteTracker>,
    pagemap: Pagemap,
    knows_guards: bool,
    memory: Memory,
    /// The cached smaps entries.
    details: HashMap<Mapping, DetailedMapping>,
    /// When smaps was last read.
    details_read: Option<Instant>,
    /// The `/proc/PID/maps` text from which `mappings` and `layout` were built, if they can be reused for the same
    /// text: all entries were converted, and none is a shared object.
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
    /// Whether the process uses `O_DIRECT`: see [`super::direct_io`].
    bypasses_faults: bool,
    /// Whether the job has other processes, with which it may share pages since a fork.
    pub may_share_pages: bool,
    /// Pages that have been sent to the target.
    sent: SpanSet,
    /// Pages that were zero when last read. Those that are also in `sent` are discarded in the final layout.
    zeros: SpanSet,
    /// Addresses at which the target can't hold a page: see [`AddressSpace::note_sizes`].
    beyond_end: SpanSet,
}

/// Statistics of one pass over a process.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct Pass {
    pub bytes: u64,
}

/// The mappings of a process as the kernel lists them.
pub(super) struct Listing {
    text: Vec<u8>,
    resident_bytes: u64,
}

impl Listing {
    pub fn read(pid: Pid) -> io::Result<Listing> {
        Ok(Listing { text: vm::maps_text(pid)?, resident_bytes: resident_bytes(pid) })
    }
}

fn resident_bytes(pid: Pid) -> u64 {
    let text = std::fs::read_to_string(format!("/proc/{pid}/statm")).unwrap_or_default();
    text.split(' ').nth(1).and_then(|pages| pages.parse::<u64>().ok()).unwrap_or(0) * PAGE
}

impl AddressSpace {
    pub fn new(process: TrackedProcess) -> io::Result<AddressSpace> {
        let mut pagemap = Pagemap::open(process.pid)?;
        Ok(AddressSpace {
            process,
            tracker: None,
            knows_guards: pagemap.knows_guard_pages(),
            pagemap,
            memory: Memory::open(process.pid)?,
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
            bypasses_faults: false,
            may_share_pages: false,
            sent: SpanSet::new(),
            zeros: SpanSet::new(),
            beyond_end: SpanSet::new(),
        })
    }

    pub fn process(&self) -> TrackedProcess {
        self.process
    }

    pub fn layout(&self) -> &ProcessLayout {
        &self.layout
    }

    pub fn code(&self) -> VdsoRanges {
        self.code
    }

    /// Whether `child` should start on the target as a copy of this process. `is_frozen` means that both are frozen.
    pub fn is_worth_copying(&self, child: &AddressSpace, is_frozen: bool) -> io::Result<bool> {
        let is_sent = is_frozen || self.is_write_tracked();
        Ok(is_sent && cow::is_worthwhile((&self.pagemap, &self.layout), (child.process.pid, &child.layout))?)
    }

    /// Records that the target forks this process from its parent, whose memory it already has.
    pub fn begin_as(&mut self, parent: &AddressSpace, is_frozen: bool) -> io::Result<Parent> {
        self.layout.begins_as_parent = true;
        self.sent = cow::inherited(&parent.layout, &parent.sent, &self.layout);
        let sent = self.sent.difference(&parent.zeros);
        Ok(Parent { pagemap: Pagemap::open(parent.process.pid)?, sent, is_frozen })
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
            self.memory = Memory::open(process.pid)?;
        }
        Ok(!same)
    }

    /// Starts tracking with a userfaultfd that was created in the process.
    pub fn track(&mut self, userfaultfd: OwnedFd) -> io::Result<()> {
        // The process may have called execve(2) since `follow`. A later call invalidates the userfaultfd, which
        // `follow` detects, so files opened now never outlive their address space unnoticed.
        self.pagemap = Pagemap::open(self.process.pid)?;
        self.memory = Memory::open(self.process.pid)?;
        self.tracker = Some(WriteTracker::new(userfaultfd)?);
        self.has_copied = false;
        Ok(())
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
            _ => resident_bytes(self.process.pid) <= SMAPS_MAX_BYTES,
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
        let is_plain = |area: &Area| !matches!(area.backing, Backing::Object { .. });
        let is_whole = is_listed && self.is_complete && self.mappings.iter().all(is_plain);
        self.surveyed = is_whole.then_some(text);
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
        let cost = resident_bytes + self.mappings.len() as u64 * MAPPING_COST_BYTES;
        Ok(if self.details_read.is_none() { 0 } else { cost.max(1) })
    }

    fn assume_details(&mut self, mappings: &[Mapping]) {
        let unknown = mappings.iter().filter(|mapping| !self.details.contains_key(mapping));
        let assumptions: Vec<DetailedMapping> = unknown.map(|mapping| assume(mapping, &self.details)).collect();
        self.details.extend(assumptions.into_iter().map(|detailed| (detailed.mapping.clone(), detailed)));
    }

    /// Replaces cached and assumed flags with `details`. Returns whether the target loses pages as a result, so that
    /// [`AddressSpace::copy_rest`] must run again.
    pub fn correct(&mut self, details: Vec<DetailedMapping>, objects: &mut Objects) -> io::Result<bool> {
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
        let mut files = Files::new(self.process.pid, objects.shm.clone(), known)
            .with_names(objects.names.clone())
            .with_copied_files(Arc::clone(&objects.copied_files))
            .with_memory_devices(Arc::clone(&objects.memory_devices));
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
                Err(NotAnArea::Obstacle(kind)) => {
                    let blocker = Blocker::new(self.process.process, describe(&mapping), Cause::Memory(kind));
                    return Err(io::Error::other(Error::Blocked(vec![blocker])));
                }
            };
            if let (Some(found), Backing::Object { id, .. }) = (&classified.object, &mut classified.area.backing) {
                match objects.number(found, frozen) {
                    Ok(number) => *id = number,
                    Err(error) if frozen => return Err(error),
                    Err(_) => {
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
        let (sent, zeros) = (self.sent.intersection(&kept), self.zeros.intersection(&kept));
        let loses = sent != self.sent;
        (self.sent, self.zeros) = (sent, zeros);
        self.mappings = areas;
        self.layout = next;
        Ok(loses)
    }

    /// Records the sizes that a layout gives to the target's copies of shared objects.
    ///
    /// A private mapping can't have pages beyond the end of its file, and truncation drops them. The source's file may
    /// have regrown already, so such pages aren't sent, and no longer count as sent. The final pass finds them missing.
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

    /// Sends the pages dirtied since the last pass, while the process runs. If writes can't be tracked, nothing is sent
    /// until the pause.
    ///
    /// `stop` stops the process until its result is dropped; see [`AddressSpace::uses_soft_dirty`]. Pages that a new
    /// process shares with `parent` aren't sent.
    pub fn copy(
        &mut self,
        reader: &mut Reader,
        stop: &StopProcess,
        parent: Option<&Parent>,
        sink: &mut dyn MemorySink,
    ) -> io::Result<Pass> {
        if !self.is_write_tracked() {
            return Ok(Pass::default());
        }
        if self.uses_soft_dirty() {
            return self.copy_soft_dirty(reader, stop, parent, sink);
        }
        let mut reading = reader.start(sink, self.process.process, self.process.pid, &self.memory, false);
        let mut runs: Vec<Region> = Vec::new();
        for area in self.mappings.iter().filter(|area| area.has_own_pages()) {
            runs.clear();
            match collect_dirty(&mut self.pagemap, self.tracker.as_ref(), self.knows_guards, area, &mut runs) {
                // The process has just called execve(2); the next round handles that.
                Err(error) if error.raw_os_error() == Some(NO_ADDRESS_SPACE) => break,
                other => other?,
            }
            let spans: SpanSet = runs.iter().map(|run| Span { start: run.start, end: run.end }).collect();
            let spans = Vec::from(spans.difference(&self.beyond_end)).into_iter();
            add_own(&mut reading, &self.pagemap, (parent, self.may_share_pages), spans, traits(area))?;
        }
        let (sent, zeros) = reading.finish()?;
        self.zeros = self.zeros.union(&zeros).difference(&sent);
        self.sent = self.sent.union(&sent);
        // Check after the scan: any read that was in flight during the scan had its fd open.
        self.bypasses_faults = direct_io::is_used_by(self.process.pid);
        Ok(Pass { bytes: sent.length() })
    }

    fn copy_soft_dirty(
        &mut self,
        reader: &mut Reader,
        stop: &StopProcess,
        parent: Option<&Parent>,
        sink: &mut dyn MemorySink,
    ) -> io::Result<Pass> {
        let stopped = stop.stop(self.process.process)?;
        let mut written = Vec::new();
        for (index, area) in self.mappings.iter().enumerate().filter(|(_, area)| area.has_own_pages()) {
            let mut query = content_query(area, self.knows_guards);
            // On the first pass send everything, because an earlier tracker may have cleared the soft-dirty bits.
            if self.has_copied {
                query.all_of |= Category::WRITTEN;
            }
            let visit = |run: Region| written.push((index, Span { start: run.start, end: run.end }));
            match self.pagemap.scan(area.start, area.end, &query, visit) {
                Err(error) if error.raw_os_error() == Some(NO_ADDRESS_SPACE) => return Ok(Pass::default()),
                other => other?,
            }
        }
        // Clear the bits only if the mappings are unchanged, so that writes to newer mappings aren't lost.
        if vm::maps(self.process.pid)? == self.listed {
            self.pagemap.clear_soft_dirty()?;
            self.has_copied = true;
        }
        drop(stopped);
        let mut reading = reader.start(sink, self.process.process, self.process.pid, &self.memory, false);
        for part in written.chunk_by(|(one, _), (other, _)| one == other) {
            let spans: SpanSet = part.iter().map(|(_, span)| *span).collect();
            let spans = Vec::from(spans.difference(&self.beyond_end)).into_iter();
            add_own(
                &mut reading,
                &self.pagemap,
                (parent, self.may_share_pages),
                spans,
                traits(&self.mappings[part[0].0]),
            )?;
        }
        let (sent, zeros) = reading.finish()?;
        self.zeros = self.zeros.union(&zeros).difference(&sent);
        self.sent = self.sent.union(&sent);
        self.bypasses_faults = direct_io::is_used_by(self.process.pid);
        Ok(Pass { bytes: sent.length() })
    }

    /// Sends every page that is missing or stale on the target. The process must be frozen, and isn't modified. For
    /// `parent`, see [`AddressSpace::copy`].
    pub fn copy_rest(
        &mut self,
        reader: &mut Reader,
        parent: Option<&Parent>,
        sink: &mut dyn MemorySink,
    ) -> io::Result<Pass> {
        let known = self.sent.union(&self.zeros);
        let mut reading = reader.start(sink, self.process.process, self.process.pid, &self.memory, true);
        let mut populated = SpanSet::new();
        let mut guards = SpanSet::new();
        let guard = if self.knows_guards { Category::GUARD } else { Category::empty() };
        let is_write_tracked = self.is_write_tracked();
        let mut stretches: Vec<&[Area]> = stretches(&self.mappings).collect();
        stretches.reverse();
        while let Some(stretch) = stretches.pop() {
            let (Some(first), Some(whole)) = (stretch.first(), span_of(stretch)) else { continue };
            let known = known.within(whole);
            let content = content_query(first, self.knows_guards);
            let query = Query {
                report: Category::WRITTEN | Category::SWAPPED | guard,
                // Include guard pages, to find them in the same scan.
                inverted: content.inverted - guard,
                all_of: content.all_of - guard,
                ..content
            };
            let mut runs: Vec<Region> = Vec::new();
            let tracked = Query { require_tracked: true, ..query };
            let mut clean = SpanSet::new();
            if is_write_tracked && matches!(first.backing, Backing::Anonymous) {
                clean = clean_ranges::find(&mut self.pagemap, self.process.pid, whole, &known)?;
            }
            let scanned = SpanSet::from_iter([whole])
                .difference(&clean)
                .spans()
                .iter()
                .try_for_each(|span| self.pagemap.scan(span.start, span.end, &tracked, |run| runs.push(run)));
            let is_fresh = match scanned {
                Ok(()) => !is_write_tracked,
                // Some of the mappings are untracked; bisect to find them.
                Err(error) if error.raw_os_error() == Some(NOT_TRACKED) && stretch.len() > 1 => {
                    let (one, other) = stretch.split_at(stretch.len() / 2);
                    stretches.extend([other, one]);
                    continue;
                }
                Err(error) if error.raw_os_error() == Some(NOT_TRACKED) => {
                    runs.clear();
                    clean = SpanSet::new();
                    self.pagemap.scan(whole.start, whole.end, &query, |run| runs.push(run))?;
                    true
                }
                Err(error) => return Err(error),
            };
            let (mut content, mut wanted) = (SpanSet::new(), SpanSet::new());
            for run in &runs {
                let span = Span { start: run.start, end: run.end };
                if run.categories().intersects(guard) {
                    guards.push(span);
                    continue;
                }
                if run.categories().contains(Category::SWAPPED) && !first.is_zero_when_absent() {
                    let process = (self.process.pid, &self.memory, &mut self.pagemap);
                    for own in pte_markers::own_pages(process, stretch, span, &query)?.spans() {
                        content.push(*own);
                        wanted.push(*own);
                    }
                    continue;
                }
                content.push(span);
                if is_fresh || run.categories().contains(Category::WRITTEN) {
                    wanted.push(span);
                }
            }
            // A page can be clean although the target lacks it. This happens if its mapping was replaced by another
            // kind between listing and scanning, so that the target dropped what it received.
            wanted = wanted.union(&content.difference(&known));
            // A chunk must not span several areas.
            for span in wanted.spans() {
                let mut rest = *span;
                while let Some(area) = self.layout.area_at(rest.start).filter(|_| rest.start < rest.end) {
                    let part = Span { end: rest.end.min(area.end), ..rest };
                    let from = (parent, self.may_share_pages);
                    add_own(&mut reading, &self.pagemap, from, std::iter::once(part), traits(area))?;
                    rest.start = part.end;
                }
            }
            content.union(&clean).spans().iter().for_each(|span| populated.push(*span));
        }
        let (sent, zeros) = reading.finish()?;
        self.sent = self.sent.union(&sent);
        self.zeros = self.zeros.union(&zeros).difference(&sent);
        // Shared mappings can have guard pages as well.
        let others = self.mappings.iter().filter(|area| !area.has_own_pages() && !area.is_kernel_provided());
        for area in others.filter(|_| self.knows_guards) {
            let query = Query { all_of: Category::GUARD, ..Query::default() };
            let visit = |run: Region| guards.push(Span { start: run.start, end: run.end });
            self.pagemap.scan(area.start, area.end, &query, visit)?;
        }
        let gone = self.sent.difference(&populated);
        self.layout.discards = gone.union(&self.zeros.intersection(&self.sent));
        self.layout.guards = guards;
        Ok(Pass { bytes: sent.length() })
    }

    /// The number of dirty bytes that another pass would send.
    pub fn dirty(&mut self) -> io::Result<u64> {
        let mut bytes = 0;
        if !self.is_write_tracked() {
            return Ok(0);
        }
        for stretch in stretches(&self.mappings) {
            let (Some(first), Some(whole)) = (stretch.first(), span_of(stretch)) else { continue };
            let mut query = content_query(first, self.knows_guards);
            query.all_of |= Category::WRITTEN;
            match self.pagemap.scan(whole.start, whole.end, &query, |run| bytes += run.end - run.start) {
                Err(error) if error.raw_os_error() == Some(NO_ADDRESS_SPACE) => break,
                other => other?,
            }
        }
        Ok(bytes)
    }
}

/// Groups adjacent areas with private pages that use the same pagemap query. A process can have 65,000 mappings, and
/// each scan takes a microsecond.
fn stretches(areas: &[Area]) -> impl Iterator<Item = &[Area]> {
    let is_one = |one: &Area, other: &Area| {
        let method = |area: &Area| (area.is_zero_when_absent(), matches!(area.backing, Backing::HugePages { .. }));
        one.end == other.start && one.has_own_pages() == other.has_own_pages() && method(one) == method(other)
    };
    areas.chunk_by(is_one).filter(|stretch| stretch.iter().all(Area::has_own_pages))
}

fn span_of(stretch: &[Area]) -> Option<Span> {
    Some(Span { start: stretch.first()?.start, end: stretch.last()?.end })
}

/// Queues these pages for reading, except those that the target inherits from the parent.
fn add_own(
    reading: &mut Reading<'_>,
    pagemap: &Pagemap,
    (parent, may_share_pages): (Option<&Parent>, bool),
    spans: impl Iterator<Item = Span>,
    traits: RunTraits,
) -> io::Result<()> {
    let mut add = |span| match may_share_pages {
        true => cow::split_shared(pagemap, span, |run, shared| reading.add(run, RunTraits { shared, ..traits })),
        false => reading.add(span, traits),
    };
    match parent {
        Some(parent) => parent.without_shared(pagemap, spans)?.spans().iter().copied().try_for_each(&mut add),
        None => spans.into_iter().try_for_each(&mut add),
    }
}

/// Guesses the smaps entry of a mapping that isn't cached. It copies the flags of an overlapping cached mapping of the
/// same file, which is usually the same mapping resized. Otherwise it derives them from the name and permissions alone.
fn assume(mapping: &Mapping, known: &HashMap<Mapping, DetailedMapping>) -> DetailedMapping {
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
    }
    assumed
}

/// ESRCH: the address space that was opened is gone.
const NO_ADDRESS_SPACE: i32 = 3;

/// Collects the dirty pages of one mapping, and write-protects them.
fn collect_dirty(
    pagemap: &mut Pagemap,
    tracker: Option<&WriteTracker>,
    knows_guards: bool,
    area: &Area,
    runs: &mut Vec<Region>,
) -> io::Result<()> {
    let Some(tracker) = tracker else { return Ok(()) };
    let content = Query { protect: true, require_tracked: true, ..content_query(area, knows_guards) };
    let written = Query { all_of: content.all_of | Category::WRITTEN, ..content };
    match pagemap.scan(area.start, area.end, &written, |run| runs.push(run)) {
        Ok(()) => return Ok(()),
        Err(error) if error.raw_os_error() == Some(NOT_TRACKED) => {}
        Err(error) => return Err(error),
    }
    // The mapping is new or was recreated at the same address. Treat all its pages as dirty, because their protection
    // bits are unreliable: on some kernels mremap(2) preserves the old ones.
    //
    // If registration fails because the mapping has just changed, it waits for the next round or for the pause, when
    // untracked mappings are sent in full.
    if tracker.register(area.start, area.end).is_err() {
        return Ok(());
    }
    let mut all = Vec::new();
    match pagemap.scan(area.start, area.end, &content, |run| all.push(run)) {
        Err(error) if error.raw_os_error() != Some(NOT_TRACKED) => return Err(error),
        // If the mapping changed again, the pages that have been protected so far must still be sent.
        _ => {}
    }
    // Pages that the first scan protected below the unregistered mapping appear in both.
    let both: SpanSet = runs.iter().chain(&all).map(|run| Span { start: run.start, end: run.end }).collect();
    runs.clear();
    runs.extend(both.spans().iter().map(|span| Region::new(span.start, span.end)));
    Ok(())
}

/// Builds a query for private pages, which differ from the mapping's backing and must be sent.
fn content_query(area: &Area, knows_guards: bool) -> Query {
    let mut absent = Category::ZERO;
    if knows_guards {
        absent |= Category::GUARD;
    }
    if !area.is_zero_when_absent() {
        // An unmodified page of a private file mapping belongs to the page cache.
        absent |= Category::FILE;
    }
    // hugetlb pages are never swapped, so a swap entry is the marker of a dropped page.
    let is_hugetlb = matches!(area.backing, Backing::HugePages { .. });
    Query {
        inverted: absent,
        all_of: absent,
        any_of: if is_hugetlb { Category::PRESENT } else { Category::PRESENT | Category::SWAPPED },
        report: Category::empty(),
        protect: false,
        require_tracked: false,
    }
}

fn traits(area: &Area) -> RunTraits {
    RunTraits {
        readable: area.protection.contains(Protection::READ),
        shared: false,
        zero_when_absent: area.is_zero_when_absent(),
    }
}
