//! The source side of the memory transfer: pre-copy rounds while the job runs, and the final pass during the pause.

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{io, thread};

use checkpoint_model::error::Error;
use checkpoint_model::image::layout::{Layout, ObjectKind, ProcessLayout};
use checkpoint_model::image::namespaces::Namespaces;
use checkpoint_model::job::{INIT, TrackedProcess};
use checkpoint_model::parallel;
use checkpoint_model::ranges::SpanSet;
use checkpoint_sandbox::files::hard_links::LinkFinder;
use checkpoint_sandbox::mounts::tmpfs;
use sys::Pid;
use sys::memory::vma;

use crate::PAGE;
use crate::address_space::AddressSpace;
use crate::cow::Parent;
use crate::excerpt::Excerpt;
use crate::listing::Listing;
use crate::shared_objects::{Mapper, Objects};
use crate::sink::reader::Reader;
use crate::sink::{MemorySink, RoundStats, Sample, Untracked};
use crate::stop::StopProcess;
use crate::vdso::VdsoRanges;

/// Maximum wait for a burst of writes to end before a round starts.
const SETTLE_TIME: Duration = Duration::from_millis(40);
/// The polling interval of that wait.
const SETTLE_STEP: Duration = Duration::from_millis(2);
/// A burst has ended when less than this is dirtied in one interval.
const SETTLE_BYTES: u64 = 1 << 20;

/// Maximum length of a fork chain that keeps its copy-on-write sharing. Each generation needs a separate layout.
const GENERATIONS_MAX: u32 = 8;

/// Creates a userfaultfd *inside* the process (flags [`sys::memory::uffd::CREATE_FLAGS`]), duplicates it, and closes
/// the original. All its threads must be stopped meanwhile, so that no child inherits the fd. `None` means that creation
/// isn't possible, and all its memory is sent during the pause.
pub type Inject<'a> = &'a mut dyn FnMut(TrackedProcess) -> io::Result<Option<OwnedFd>>;

/// Copies a job's memory while it runs.
///
/// Call [`round`](Tracker::round) until [`crate::policy::Policy`] says to stop, freeze the job, then call
/// [`finish`](Tracker::finish). Dropping the tracker ends all tracking without a trace. On an abort, resume the job
/// before dropping it: removing write protection takes about 16 ms per GB.
#[derive(Debug, Default)]
pub struct Tracker {
    spaces: BTreeMap<u32, AddressSpace>,
    objects: Objects,
    /// See [`Tracker::announce_together`].
    together: std::collections::HashSet<u32>,
    reader: Reader,
    stop: StopProcess,
    /// The layout that was last sent.
    last_layout: Option<Layout>,
    /// Whether the target can fork a stub from its filled parent: see [`crate::cow`].
    copies_parents: bool,
    /// See [`Tracker::postpone`].
    postpones: bool,
    /// Whether the job is writing in a burst that may soon end.
    writes: Writes,
    /// Loaded by the first round, because that takes too long for the pause.
    structures: OnceCell<Option<vma::Reader>>,
}

/// What is known about the pattern of the job's writes.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Writes {
    /// The last round left few dirty pages.
    #[default]
    Few,
    /// The last round left many.
    Many,
    /// A wait for the end of a burst has timed out.
    Steady,
}

impl Tracker {
    /// Creates a tracker that treats the `/dev/shm` and tmpfs mounts of `init` as the job's own.
    #[must_use]
    pub fn in_namespace_of(init: Pid) -> Tracker {
        let mut tracker = Tracker::default();
        tracker.objects.shm = tmpfs::devices(init);
        tracker
    }

    /// Sets the callback that stops a process, which pre-copy needs before Linux 6.7.
    #[must_use]
    pub fn stopping_with(self, stop: StopProcess) -> Tracker {
        Tracker { stop, ..self }
    }

    /// Copies the content of these files wherever they are mapped, because they differ on the target. The paths are those
    /// that the processes see.
    pub fn send_names(&mut self, paths: HashSet<Vec<u8>>) {
        self.objects.copied_files = Arc::new(paths);
    }

    /// Enables the search for other hard links of mapped files whose names are unreachable.
    pub fn with_names(mut self, names: LinkFinder) -> Tracker {
        self.objects.names = Some(names);
        self
    }

    /// Copies a file as a shared object although no process maps it.
    pub fn keep(&mut self, kind: ObjectKind, file: File) -> io::Result<()> {
        self.objects.keep(kind, file)
    }

    /// The device and inode of every file that has been copied as a shared object.
    pub fn objects(&self) -> HashSet<((u32, u32), u64)> {
        self.objects.identities().collect()
    }

    /// Sets the devices of the job's other private in-memory file systems.
    pub fn know_memory_devices(&mut self, devices: HashSet<u64>) {
        self.objects.memory_devices = Arc::new(devices);
    }

    /// Enables sending pages that are shared copy-on-write only once.
    pub fn copy_parents(&mut self) {
        self.copies_parents = true;
    }

    /// Runs a pre-copy round: the first sends all pages, and later ones the dirty pages. `inject` is called, parents
    /// first, for each process that is new or has called execve(2), and again when the tracking of its shared memory
    /// starts.
    ///
    /// # Errors
    /// An error of the sink, an unsupported mapping, or a kernel error that isn't due to a process exiting or changing
    /// its mappings.
    pub fn round(
        &mut self,
        processes: &[TrackedProcess],
        inject: Inject<'_>,
        sink: &mut dyn MemorySink,
    ) -> io::Result<RoundStats> {
        self.follow(processes, Some(&mut *inject))?;
        self.settle()?;
        self.survey()?;
        self.track_objects(inject)?;
        let bytes = self.copy(processes, sink, false)?;
        self.objects.confirm(&mappers(&self.spaces));
        let dirty_left = self.sum("scan for dirty pages", AddressSpace::dirty)?;
        if self.writes != Writes::Steady {
            self.writes = if dirty_left > SETTLE_BYTES { Writes::Many } else { Writes::Few };
        }
        Ok(RoundStats { bytes, pages: bytes / PAGE, dirty_left })
    }

    /// Measures the job's memory and how much of it is dirtied in `interval`, without reading any page. `inject` is
    /// called as in [`round`](Tracker::round). A round that follows sends all pages.
    ///
    /// # Errors
    /// As [`round`](Tracker::round).
    pub fn sample(
        &mut self,
        processes: &[TrackedProcess],
        inject: Inject<'_>,
        interval: Duration,
    ) -> io::Result<Sample> {
        self.follow(processes, Some(&mut *inject))?;
        self.survey()?;
        self.track_objects(inject)?;
        let resident_bytes = self.sum("scan its memory", AddressSpace::populated)? + self.objects.allocated()?;
        let started = Instant::now();
        self.sum("track its memory", |space| space.start_sample().map(|()| 0))?;
        self.objects.start_sample();
        let protected = Instant::now();
        thread::sleep(interval);
        let slept = protected.elapsed();
        let dirty_bytes = self.dirty()?;
        // On average, a page was protected and counted halfway through the respective scan.
        let interval = (started.elapsed() + slept) / 2;
        Ok(Sample { resident_bytes, dirty_bytes, interval, untracked: self.untracked()? })
    }

    /// Reads one in every `stride` pages.
    pub fn read_spread_pages(&mut self, stride: usize) -> io::Result<Vec<u8>> {
        let mut excerpt = Excerpt::new(stride);
        for space in self.spaces.values_mut() {
            unless_exited(space.process(), "scan its memory", space.add_to(&mut excerpt))?;
        }
        self.objects.add_to(&mut excerpt)?;
        Ok(excerpt.pages)
    }

    /// The number of mappings in all processes.
    pub fn mapping_count(&self) -> usize {
        self.spaces.values().map(|space| space.layout().areas.len()).sum()
    }

    /// Starts or resumes the tracking of shared objects.
    fn track_objects(&mut self, inject: Inject<'_>) -> io::Result<()> {
        let inject = &mut |pid| {
            let Some(process) = self.spaces.values().map(AddressSpace::process).find(|own| own.pid == pid) else {
                return Ok(None);
            };
            unless_exited(process, "create a userfaultfd in it", inject(process)).map(Option::flatten)
        };
        self.objects.track(&mappers(&self.spaces), &self.stop, inject)
    }

    /// Reads the mappings of all running processes.
    fn survey(&mut self) -> io::Result<()> {
        let log = |error: &io::Error| tracing::info!(%error, "can't read the kernel's mappings; the pause reads smaps");
        let reader = self.structures.get_or_init(|| vma::Reader::new().inspect_err(log).ok()).as_ref();
        let mut exited = Vec::new();
        for (number, space) in &mut self.spaces {
            let process = space.process();
            let listing = Listing::read(reader, process.pid);
            let surveyed = listing.and_then(|listing| space.survey(listing, &mut self.objects, false));
            let surveyed = unless_exited(process, "list its mappings", surveyed)?;
            // Older kernels report no error for a zombie, only an empty list.
            if surveyed.is_none() || (space.layout().areas.is_empty() && has_exited(process.pid)) {
                exited.push(*number);
            }
        }
        self.spaces.retain(|number, _| !exited.contains(number));
        self.forget_orphans();
        Ok(())
    }

    /// Waits briefly for a burst of writes to end. A round that starts after a burst can finish before the next, while
    /// one that starts in its middle sends half of it twice. A steady writer only dirties more pages meanwhile.
    fn settle(&mut self) -> io::Result<()> {
        if self.writes != Writes::Many {
            return Ok(());
        }
        let deadline = Instant::now() + SETTLE_TIME;
        let mut before = self.sum("scan for dirty pages", AddressSpace::dirty)?;
        while Instant::now() < deadline {
            thread::sleep(SETTLE_STEP);
            let now = self.sum("scan for dirty pages", AddressSpace::dirty)?;
            if now.saturating_sub(before) < SETTLE_BYTES {
                return Ok(());
            }
            before = now;
        }
        self.writes = Writes::Steady;
        Ok(())
    }

    /// The number of bytes dirtied since the last round. It takes about a millisecond per GB, and shared memory
    /// counts once for each process that maps it.
    ///
    /// # Errors
    /// As [`round`](Tracker::round).
    pub fn dirty(&mut self) -> io::Result<u64> {
        Ok(self.sum("scan for dirty pages", AddressSpace::dirty)? + self.objects.dirty())
    }

    /// The memory that [`finish`](Tracker::finish) would read besides the [`dirty`](Tracker::dirty) pages, judging by
    /// the processes and mappings of the last round.
    ///
    /// # Errors
    /// As [`round`](Tracker::round).
    pub fn untracked(&mut self) -> io::Result<Untracked> {
        let private_bytes = self.sum("scan its memory", AddressSpace::untracked)?;
        Ok(Untracked { private_bytes, ..self.objects.untracked()? })
    }

    /// Adds up a measure over the processes that haven't exited.
    fn sum(&mut self, what: &str, measure: fn(&mut AddressSpace) -> io::Result<u64>) -> io::Result<u64> {
        let each = self.spaces.values_mut().map(|space| unless_exited(space.process(), what, measure(space)));
        each.map(|bytes| Ok(bytes?.unwrap_or(0))).sum()
    }

    /// Lists each running process's layout with the dirty pages of its private anonymous memory, which stay dirty.
    pub fn dirty_pages(&mut self) -> io::Result<Vec<(ProcessLayout, SpanSet)>> {
        let mut all = Vec::new();
        for space in self.spaces.values_mut() {
            if let Some(pages) = unless_exited(space.process(), "scan for dirty pages", space.dirty_anonymous())? {
                all.push((space.layout().clone(), pages));
            }
        }
        Ok(all)
    }

    /// Records that the target has dropped these pages of a process.
    pub fn forget(&mut self, process: u32, pages: &SpanSet) {
        if let Some(space) = self.spaces.get_mut(&process) {
            space.forget(pages);
        }
    }

    /// Makes [`finish`](Tracker::finish) skip the pages of private anonymous memory. The final layout doesn't discard
    /// the target's stale copies of them.
    pub fn postpone(&mut self) {
        self.postpones = true;
    }

    /// Returns the pages that [`finish`](Tracker::finish) has skipped, by job PID.
    pub fn take_postponed(&mut self) -> Vec<(u32, SpanSet)> {
        self.spaces.iter_mut().map(|(number, space)| (*number, space.take_postponed())).collect()
    }

    /// The location of the process's vDSO code, as of the last scan.
    pub fn code(&self, process: u32) -> Option<VdsoRanges> {
        self.spaces.get(&process).map(AddressSpace::code)
    }

    /// Sends the remaining pages and the final layout, which is also returned for the image. All processes must be
    /// frozen; none is modified. No round may follow.
    ///
    /// # Errors
    /// As [`round`](Tracker::round), but a process or mapping that disappears is now an error.
    pub fn finish(
        &mut self,
        processes: &[TrackedProcess],
        sink: &mut dyn MemorySink,
    ) -> io::Result<(Layout, RoundStats)> {
        self.follow(processes, None)?;
        let reader = self.structures.get().and_then(Option::as_ref);
        let pids: Vec<Pid> = self.spaces.values().map(|space| space.process().pid).collect();
        for (space, listing) in self.spaces.values_mut().zip(parallel::map(&pids, |pid| Listing::read(reader, *pid))) {
            sink.check_deadline()?;
            let surveyed = listing.and_then(|listing| space.survey(listing, &mut self.objects, true));
            surveyed.map_err(|error| explain(space.process(), "list its mappings", error))?;
        }
        self.objects.confirm(&mappers(&self.spaces));
        let bytes = self.copy(processes, sink, true)?;
        self.objects.end_tracking();
        let layout = self.send_layout(processes, sink, |_| true, true)?;
        Ok((layout, RoundStats { bytes, pages: bytes / PAGE, dirty_left: 0 }))
    }

    /// Adds and removes entries of `spaces` to match `processes`.
    fn follow(&mut self, processes: &[TrackedProcess], mut inject: Option<Inject<'_>>) -> io::Result<()> {
        self.spaces.retain(|number, _| processes.iter().any(|process| process.process == *number));
        for process in processes {
            let followed = match self.spaces.get_mut(&process.process) {
                Some(space) => space.follow(*process),
                None => AddressSpace::new(*process).map(|space| {
                    self.spaces.insert(process.process, space);
                    true
                }),
            };
            let Some(needs_tracker) = unless_exited(*process, "open its memory", followed)? else {
                self.spaces.remove(&process.process);
                continue;
            };
            let (Some(inject), Some(space)) = (inject.as_mut(), self.spaces.get_mut(&process.process)) else {
                continue;
            };
            let tracked =
                if needs_tracker { start_tracking(space, &self.stop, inject) } else { space.register_new(&self.stop) };
            unless_exited(*process, "track its memory", tracked)?;
        }
        Ok(())
    }

    /// Drops processes whose parent is exiting: the parent has no memory left, and they haven't been reparented yet. A
    /// later round adds them again.
    fn forget_orphans(&mut self) {
        loop {
            let present: HashSet<u32> = self.spaces.keys().copied().collect();
            let has_parent = |parent| parent == INIT || present.contains(&parent);
            self.spaces.retain(|_, space| has_parent(space.layout().parent));
            if self.spaces.len() == present.len() {
                return;
            }
        }
    }

    /// Sends the layout and each process's dirty pages. A process that inherits its parent's memory is sent after the
    /// parent.
    fn copy(&mut self, processes: &[TrackedProcess], sink: &mut dyn MemorySink, is_frozen: bool) -> io::Result<u64> {
        let may_share_pages = self.spaces.len() > 1;
        for space in self.spaces.values_mut() {
            (space.may_share_pages, space.postpones) = (may_share_pages, self.postpones);
        }
        let generations = self.generations(processes, is_frozen)?;
        let last = generations.values().map(|(generation, _)| *generation).max().unwrap_or(0);
        let mut bytes = 0;
        for now in 0..=last {
            let due: Vec<(u32, bool)> = generations
                .iter()
                .filter(|(_, (generation, _))| *generation == now)
                .map(|(number, (_, begins_as_parent))| (*number, *begins_as_parent))
                .collect();
            let mut parents = HashMap::new();
            for number in due.iter().filter(|(_, begins_as_parent)| *begins_as_parent).map(|(number, _)| *number) {
                let Some(mut space) = self.spaces.remove(&number) else { continue };
                let begun = match self.spaces.get(&space.layout().parent) {
                    Some(parent) => space.begin_as(parent, is_frozen).map(Some),
                    None => Ok(None),
                };
                let process = space.process();
                self.spaces.insert(number, space);
                parents.insert(number, unless_exited(process, "compare it with its parent", begun)?.flatten());
            }
            self.send_layout(
                processes,
                sink,
                |number| generations.get(&number).is_some_and(|(of, _)| *of <= now),
                false,
            )?;
            if now == 0 {
                let await_reads = |pid| {
                    let process = processes.iter().find(|process| process.pid == pid && !is_frozen);
                    process.map_or(Ok(()), |process| self.stop.await_reads(process.process))
                };
                bytes += self.objects.round(sink, is_frozen, &await_reads)?;
            }
            if is_frozen {
                let is_due = |number| generations.get(number).is_some_and(|(of, _)| *of == now);
                let spaces = self.spaces.iter_mut().filter_map(|(number, space)| is_due(number).then_some(space));
                parallel::update(spaces, AddressSpace::scan_ahead);
            }
            for (number, _) in due {
                let Some(space) = self.spaces.get_mut(&number) else { continue };
                let parent = parents.get(&number).and_then(Option::as_ref);
                if is_frozen {
                    bytes += copy_rest(space, &mut self.reader, &self.objects, parent, sink)?;
                } else {
                    let copied = space.copy(&mut self.reader, &self.stop, parent, sink);
                    bytes += unless_exited(space.process(), "copy its memory", copied)?.unwrap_or(0);
                }
            }
        }
        Ok(bytes)
    }

    /// Sets the processes that must be in a round's first layout, and therefore can't start as copies of their parents.
    pub fn announce_together(&mut self, processes: std::collections::HashSet<u32>) {
        self.together = processes;
    }

    /// Assigns each process its generation within a round, and whether it starts as a copy of its parent. If so, it is
    /// one generation later.
    fn generations(&self, processes: &[TrackedProcess], is_frozen: bool) -> io::Result<BTreeMap<u32, (u32, bool)>> {
        let mut generations = BTreeMap::new();
        for process in processes {
            let Some(space) = self.spaces.get(&process.process) else { continue };
            let parent = self.spaces.get(&process.parent);
            let (before, _) = generations.get(&process.parent).copied().unwrap_or_default();
            let is_new =
                self.last_layout.as_ref().is_none_or(|last_layout| last_layout.process(process.process).is_none());
            // On the target, a process in another session isn't forked by its parent, or is forked early to set up the
            // session.
            let is_parents = |parent: &&AddressSpace| {
                [process.process, parent.process().session].contains(&process.session)
                    && !self.together.contains(&process.process)
            };
            let begins_as_parent = match parent.filter(is_parents) {
                Some(parent) if self.copies_parents && is_new && before < GENERATIONS_MAX => {
                    let compared = parent.is_worth_copying(space, is_frozen);
                    unless_exited(*process, "compare it with its parent", compared)?.unwrap_or(false)
                }
                _ => false,
            };
            generations.insert(process.process, (before + u32::from(begins_as_parent), begins_as_parent));
        }
        Ok(generations)
    }

    /// Sends a layout with the processes that are due, if it differs from the previous one.
    fn send_layout(
        &mut self,
        processes: &[TrackedProcess],
        sink: &mut dyn MemorySink,
        is_due: impl Fn(u32) -> bool,
        is_last: bool,
    ) -> io::Result<Layout> {
        sink.check_deadline()?;
        let mapped = self.spaces.values().flat_map(|space| space.layout().objects()).collect();
        self.objects.note_mapped(&mapped);
        let layout = Layout {
            processes: processes
                .iter()
                .filter(|process| is_due(process.process))
                .filter_map(|process| self.spaces.get(&process.process))
                .map(|space| match space.layout() {
                    layout if is_last => layout.clone(),
                    // Discards and guard pages are only certain in the final layout.
                    layout => ProcessLayout { discards: SpanSet::new(), guards: SpanSet::new(), ..layout.clone() },
                })
                .collect(),
            objects: self.objects.describe(is_last)?,
            // The caller's sink fills in these fields, and the exit signals.
            namespaces: Namespaces::default(),
            zombies: Vec::new(),
        };
        self.spaces.values_mut().for_each(|space| space.note_sizes(&self.objects));
        if self.spaces.values().any(AddressSpace::has_holes) {
            let mut with_holes = layout.clone();
            for process in &mut with_holes.processes {
                if let Some(space) = self.spaces.get_mut(&process.process) {
                    space.cut_holes(process);
                }
            }
            sink.layout(with_holes)?;
            self.last_layout = None;
        }
        if self.last_layout.as_ref() != Some(&layout) {
            sink.layout(layout.clone())?;
            self.last_layout = Some(layout.clone());
        }
        Ok(layout)
    }
}

/// Creates a userfaultfd in a process and registers its mappings, in one stop.
fn start_tracking(space: &mut AddressSpace, stop: &StopProcess, inject: Inject<'_>) -> io::Result<()> {
    let stopped = stop.hold(space.process().process)?;
    if let Some(userfaultfd) = inject(space.process())? {
        space.track(userfaultfd)?;
    }
    drop(stopped);
    space.note_direct_io(stop);
    Ok(())
}

fn copy_rest(
    space: &mut AddressSpace,
    reader: &mut Reader,
    objects: &Objects,
    parent: Option<&Parent>,
    sink: &mut dyn MemorySink,
) -> io::Result<u64> {
    sink.check_deadline()?;
    let process = space.process();
    space.copy_rest(reader, objects, parent, sink).map_err(|error| explain(process, "copy its memory", error))
}

fn mappers(spaces: &BTreeMap<u32, AddressSpace>) -> Vec<Mapper<'_>> {
    spaces.values().map(AddressSpace::as_mapper).collect()
}

/// Maps an error to `None` if the process has exited.
fn unless_exited<T>(process: TrackedProcess, what: &str, result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Ok(value) => Ok(Some(value)),
        Err(_) if has_exited(process.pid) => Ok(None),
        Err(error) => Err(explain(process, what, error)),
    }
}

fn explain(process: TrackedProcess, what: &str, error: io::Error) -> io::Error {
    // An obstacle names its process, and the caller needs its type.
    if error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()).is_some_and(|own| !own.blockers().is_empty()) {
        return error;
    }
    io::Error::new(error.kind(), format!("process {}: {what}: {error}", process.process))
}

/// Whether the process has no address space: it is a zombie or has been reaped.
fn has_exited(pid: Pid) -> bool {
    !std::fs::read(format!("/proc/{pid}/statm")).is_ok_and(|text| !text.starts_with(b"0 "))
}
