//! Tracks the writes to one shared object in the page tables of all processes that map it.
//!
//! Every page of the blocks that have data is write-protected in every [`View`]. An absent page gets a marker, so that
//! an entry without protection means "possibly written" even if the kernel has reclaimed the page since. A write to any
//! other block shows as new data.
//!
//! That is complete while the set of views and their page tables persist, and no other write occurs. Anything else
//! *interrupts* the tracking, permanently:
//!
//! | cause | detected by |
//! | --- | --- |
//! | write(2), truncate(2), fallocate(2), open(2), mmap(2) or shmat(2), in any process | the [`Tripwire`] |
//! | fork(2), munmap(2), mremap(2), `MADV_DONTNEED`, exit or execve(2) in a process with a view | its [`Watch`] |
//! | shmdt(2), or growing a view in place | [`Tracking::has_views`] |
//!
//! An object isn't tracked if it is mapped outside the job, or if the job has a descriptor of it whose mappings don't
//! update the access time. The caller must reopen the file when the job sets `O_NOATIME` later, as the net plane does.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use checkpoint_model::parallel;
use checkpoint_model::ranges::{Span, SpanSet};
use sys::memory::memfd;
use sys::memory::pagemap::{self, Category, Entry, Pagemap, Query};
use sys::{Pid, libc};

use super::content::data_within;
use super::tripwire::{self, Tripwire};
use super::views::{self, View};
use super::watchers::{Watch, Watchers, lock};
use crate::PAGE;
use crate::clean_ranges::TABLE;
use crate::direct_io::{self, OpenFile};
use crate::stop::StopProcess;

/// The most views per page of data, on average. Each takes 2 MB of page tables and 0.8 ms per scan for a GB, so that
/// with more of them, comparing hashes is hardly slower.
const VIEWS_MAX: u64 = 128;
/// The page tables may take one in this many bytes of the machine's available memory.
const MEMORY_SHARE: u64 = 8;
/// The part of an object that is scanned in one process at a time.
const PIECE_BYTES: u64 = 128 << 20;
/// Pages that are at most this far apart are checked for guards in one scan.
const GUARD_GAP_BYTES: u64 = 64 * PAGE;

/// The views of an object, by process. Processes without one aren't listed.
pub(crate) type Views = BTreeMap<Pid, Vec<View>>;

/// The tracking of one object.
#[derive(Debug)]
pub(super) struct Tracking {
    tripwire: Tripwire,
    writers: BTreeMap<Pid, Writer>,
    /// The offsets that are write-protected in all views.
    covered: SpanSet,
}

/// A process that can write to the object.
#[derive(Debug)]
struct Writer {
    watch: Watch,
    views: Vec<View>,
    /// Whether a scan has found a guard page at a covered offset.
    has_guards: AtomicBool,
}

/// What a scan does besides reporting pages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scan {
    /// Nothing.
    Estimate,
    /// It starts the next interval.
    Round,
    /// It looks for guard pages; the job is frozen.
    Last,
}

/// Whether the kernel has what tracking needs (Linux 6.7).
pub(super) fn is_supported() -> bool {
    pagemap::written_scan_reports_absent_pages() && tripwire::works()
}

/// Starts tracking these files in the `job`'s processes, where possible. `inject` is as [`crate::tracker::Inject`]. The
/// first scan reports all data. Each process is given by its host PID and its PID in the job.
pub(super) fn start(
    files: &[&File],
    job: &[(Pid, u32)],
    watchers: &mut Watchers,
    stop: &StopProcess,
    inject: &mut dyn FnMut(Pid) -> io::Result<Option<OwnedFd>>,
) -> io::Result<Vec<Option<Tracking>>> {
    let opens = watchers.opens();
    let tripwires: Vec<Option<Tripwire>> = files.iter().map(|file| Tripwire::set(file, opens?).ok()).collect();
    let (files, set): (Vec<&File>, Vec<&Tripwire>) =
        files.iter().zip(&tripwires).filter_map(|(file, tripwire)| Some((*file, tripwire.as_ref()?))).unzip();
    let writers = if set.is_empty() { Vec::new() } else { find_writers(&files, &set, job, watchers, stop, inject)? };
    let mut writers = writers.into_iter();
    let track = |tripwire: Option<Tripwire>| {
        Some(Tracking { tripwire: tripwire?, writers: writers.next()??, covered: SpanSet::new() })
    };
    Ok(tripwires.into_iter().map(track).collect())
}

/// Watches the job's processes that have views of each file. A file that other processes can write to gets `None`.
fn find_writers(
    files: &[&File],
    tripwires: &[&Tripwire],
    job: &[(Pid, u32)],
    watchers: &mut Watchers,
    stop: &StopProcess,
    inject: &mut dyn FnMut(Pid) -> io::Result<Option<OwnedFd>>,
) -> io::Result<Vec<Option<BTreeMap<Pid, Writer>>>> {
    let listed: Vec<(Pid, Vec<Vec<View>>)> = job.iter().map(|(pid, _)| (*pid, list_views(*pid, tripwires))).collect();
    let open: Vec<Vec<OpenFile>> = job.iter().map(|(pid, _)| direct_io::open_files(*pid)).collect();
    let mut all = Vec::new();
    for (index, file) in files.iter().enumerate() {
        let data = data_within(file, Span { start: 0, end: file.metadata()?.len() }, TABLE)?;
        let views = listed.iter().flat_map(|(_, views)| &views[index]);
        let hides_mappings = open.iter().flatten().any(|open| hides_mappings(open, tripwires[index]));
        all.push((!hides_mappings && is_affordable(file, &data, views)?).then(BTreeMap::new));
    }
    for ((pid, views), (_, process)) in listed.iter().zip(job) {
        let wanted = views.iter().zip(&all).filter(|(_, writers)| writers.is_some());
        let addresses: SpanSet = wanted.flat_map(|(views, _)| views).map(|view| view.addresses).collect();
        if addresses.is_empty() {
            continue;
        }
        let is_unchanged = || views::of_process(*pid, tripwires) == *views;
        // Registering outdated addresses would split a mapping, which mremap(2) then refuses.
        let watch = match stop.hold(*process) {
            Ok(stopped) if is_unchanged() => {
                watchers.watch(*pid, &addresses, stopped.is_some(), &mut || inject(*pid), &is_unchanged)?
            }
            _ => None,
        };
        for (views, writers) in views.iter().zip(&mut all).filter(|(views, _)| !views.is_empty()) {
            *writers = writers.take().zip(watch.clone()).map(|(mut writers, watch)| {
                writers.insert(*pid, Writer { watch, views: views.clone(), has_guards: AtomicBool::new(false) });
                writers
            });
        }
    }
    // This finds processes outside the job, and children that were forked before their parent was watched.
    let is_complete = all.iter().any(Option::is_some)
        && views::of_all_processes(tripwires, |pid, views| {
            for (views, writers) in views.iter().zip(&mut all) {
                writers.take_if(|writers| writers.get(&pid).map_or(&[][..], |writer| &writer.views) != views);
            }
        });
    Ok(all.into_iter().map(|writers| writers.filter(|_| is_complete)).collect())
}

/// Whether a mapping of this descriptor could write to the tripwire's file without setting the tripwire off.
fn hides_mappings(open: &OpenFile, tripwire: &Tripwire) -> bool {
    // Unlike a real open(2), `O_PATH` doesn't set the tripwire off.
    let path = || File::options().read(true).custom_flags(libc::O_PATH).open(&open.link);
    let is_on_noatime_mount = || path().and_then(memfd::has_access_times).is_ok_and(|has| !has);
    open.inode == tripwire.identity().1 && (open.flags & direct_io::O_NOATIME != 0 || is_on_noatime_mount())
}

/// Lists a process's views, including one whose mmap(2) has updated the access time but not yet returned.
fn list_views(pid: Pid, tripwires: &[&Tripwire]) -> Vec<Vec<View>> {
    // Reading the page table waits for the lock that mmap(2) holds. It fails only if the process has exited.
    let _ = Pagemap::open(pid).and_then(|pagemap| pagemap.entries(0, &mut [0; Entry::BYTES]).map(drop));
    views::of_process(pid, tripwires)
}

/// Whether write-protecting these offsets of a file in all views is worth their page tables.
fn is_affordable<'a>(file: &File, offsets: &SpanSet, views: impl Iterator<Item = &'a View>) -> io::Result<bool> {
    let mapped: u64 = views.flat_map(|view| addresses_of(*view, offsets)).map(Span::length).sum();
    let table_bytes = mapped / (TABLE / PAGE);
    Ok(mapped / VIEWS_MAX <= file.metadata()?.blocks() * 512
        && table_bytes <= sys::proc::available_memory() / MEMORY_SHARE)
}

fn addresses_of(view: View, offsets: &SpanSet) -> impl Iterator<Item = Span> {
    offsets.spans().iter().filter_map(move |span| view.addresses_of(*span))
}

impl Tracking {
    /// Whether nothing has interrupted the tracking, as far as that shows without listing the job's mappings.
    pub fn is_intact(&self) -> bool {
        self.writers.values().all(|writer| writer.watch.is_quiet()) && self.tripwire.is_intact()
    }

    /// The processes that can write to the object.
    pub fn writers(&self) -> impl Iterator<Item = Pid> {
        self.writers.keys().copied()
    }

    /// Whether the tracked views are exactly these.
    pub fn has_views(&self, views: &Views) -> bool {
        self.writers.iter().map(|(pid, writer)| (pid, &writer.views)).eq(views)
    }

    /// The write-protected addresses of a process, and whether a scan has found guard pages among them.
    pub fn protected(&self, pid: Pid) -> Option<(SpanSet, bool)> {
        let writer = self.writers.get(&pid)?;
        let addresses = writer.views.iter().flat_map(|view| addresses_of(*view, &self.covered)).collect();
        Some((addresses, writer.has_guards.load(Ordering::Relaxed)))
    }

    /// The size of the write-protected addresses of all processes.
    pub fn protected_bytes(&self) -> u64 {
        let views = self.writers.values().flat_map(|writer| &writer.views);
        views.flat_map(|view| addresses_of(*view, &self.covered)).map(Span::length).sum()
    }

    /// The offsets at which `file` may have changed since the last [`Scan::Round`]. `None` means that the tracking has
    /// been interrupted.
    pub fn scan(&mut self, file: &File, scan: Scan) -> Option<SpanSet> {
        if !self.is_intact() {
            return None;
        }
        // The scans fail if a process has exited or changed its mappings.
        let changed = self.scan_covered(scan).and_then(|written| Ok(written.union(&self.scan_rest(file, scan)?)));
        changed.ok().filter(|_| self.is_intact())
    }

    fn scan_covered(&self, scan: Scan) -> io::Result<SpanSet> {
        let pieces: Vec<_> = self.covered.pieces(PIECE_BYTES).map(|piece| (piece, Mutex::default())).collect();
        // Neighbors are different processes, so that the threads rarely wait for the same page table.
        let work: Vec<_> =
            pieces.iter().flat_map(|piece| self.writers.values().map(move |writer| (piece, writer))).collect();
        let scanned = parallel::map(&work, |((piece, all), writer)| {
            let written = writer.scan(piece, scan)?;
            let mut all = lock::<SpanSet>(all);
            *all = all.union(&written);
            Ok(())
        });
        scanned.into_iter().collect::<io::Result<()>>()?;
        let mut written = SpanSet::new();
        pieces.iter().for_each(|(_, all)| written.append(&lock(all)));
        Ok(written)
    }

    /// Finds the blocks that have data but aren't covered. A round covers them.
    fn scan_rest(&mut self, file: &File, scan: Scan) -> io::Result<SpanSet> {
        let mut new = SpanSet::new();
        for gap in
            SpanSet::from_iter([Span { start: 0, end: file.metadata()?.len() }]).difference(&self.covered).spans()
        {
            new.append(&data_within(file, *gap, TABLE)?);
        }
        if scan != Scan::Round || new.is_empty() {
            return Ok(new);
        }
        self.covered = self.covered.union(&new);
        if !is_affordable(file, &self.covered, self.writers.values().flat_map(|writer| &writer.views))? {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        // Protect in pieces, because the process can't change its mappings meanwhile.
        for piece in new.pieces(PIECE_BYTES) {
            for writer in self.writers.values() {
                let addresses: SpanSet = writer.views.iter().flat_map(|view| addresses_of(*view, &piece)).collect();
                addresses.spans().iter().try_for_each(|span| writer.watch.watcher.protect(*span))?;
                writer.look_for_guards(&addresses)?;
            }
        }
        Ok(new)
    }
}

impl Writer {
    /// Those of `offsets` that aren't write-protected in some view.
    fn scan(&self, offsets: &SpanSet, scan: Scan) -> io::Result<SpanSet> {
        // The kernel has a fast path for exactly these categories.
        let query = Query {
            all_of: Category::WRITTEN,
            report: Category::WRITTEN,
            protect: scan == Scan::Round,
            require_tracked: true,
            ..Query::default()
        };
        let mut written = Vec::new();
        for view in &self.views {
            let mut addresses = SpanSet::new();
            for Span { start, end } in addresses_of(*view, offsets) {
                let visit = |run: pagemap::Region| addresses.push(Span { start: run.start, end: run.end });
                self.watch.watcher.pagemap().scan(start, end, &query, visit)?;
            }
            if scan != Scan::Estimate {
                self.look_for_guards(&addresses)?;
            }
            written.extend(addresses.spans().iter().map(|span| view.offsets_of(*span)));
        }
        Ok(written.into_iter().collect())
    }

    /// A new guard page isn't write-protected. Checking only such pages spares the final pass a slow scan of all views.
    fn look_for_guards(&self, addresses: &SpanSet) -> io::Result<()> {
        let query = Query { all_of: Category::GUARD, ..Query::default() };
        for Span { start, end } in addresses.clusters(GUARD_GAP_BYTES).filter(|_| self.watch.watcher.knows_guards()) {
            self.watch
                .watcher
                .pagemap()
                .scan(start, end, &query, |_| self.has_guards.store(true, Ordering::Relaxed))?;
        }
        Ok(())
    }
}
