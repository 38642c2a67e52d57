//! `PAGEMAP_SCAN` on `/proc/PID/pagemap`: finds a process's populated pages and its dirty pages, those written since
//! they were write-protected.
//!
//! Before Linux 6.7 the file's entries are read instead, and dirty means soft-dirty
//! (Documentation/admin-guide/mm/soft-dirty.rst): written since [`Pagemap::clear_soft_dirty`], which applies to the
//! whole process.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::OnceLock;

use crate::Pid;
use crate::errno::check;
use crate::memory::uffd::{self, WriteTracker};
use crate::memory::zero_copy::{PAGE, Pages};
use crate::memory::zero_pages::{PFN_MASK, ZeroPages};

bitflags::bitflags! {
    /// The categories of pages (`PAGE_IS_*` of `linux/fs.h`) that are used here.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
    pub struct Category: u64 {
        /// Not write-protected: written since the last protecting scan, or never protected.
        const WRITTEN = 1 << 1;
        /// A page of a file or of shared memory, as opposed to the process's own copy.
        const FILE = 1 << 2;
        /// In memory.
        const PRESENT = 1 << 3;
        /// Swapped out (or a marker: write-protected while absent, guard, poison).
        const SWAPPED = 1 << 4;
        /// The shared zero page.
        const ZERO = 1 << 5;
        /// A guard page made with `MADV_GUARD_INSTALL` (Linux 6.15).
        const GUARD = 1 << 8;
    }
}

/// A run of pages of the same categories.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Region {
    /// First byte.
    pub start: u64,
    /// One past the last byte.
    pub end: u64,
    categories: u64,
}

impl Region {
    /// A run without known categories.
    #[must_use]
    pub fn new(start: u64, end: u64) -> Region {
        Region { start, end, categories: 0 }
    }

    /// The categories requested with [`Query::report`] that hold for every page of the run.
    #[must_use]
    pub fn categories(&self) -> Category {
        Category::from_bits_retain(self.categories)
    }
}

/// Which pages a scan reports. A page matches when, after flipping the categories in `inverted`, it has all of `all_of`
/// and at least one of `any_of` (if there are any).
#[derive(Debug, Clone, Copy, Default)]
pub struct Query {
    /// Categories whose meaning is flipped before the match.
    pub inverted: Category,
    /// Every one of these must hold.
    pub all_of: Category,
    /// At least one of these must hold; empty means no condition.
    pub any_of: Category,
    /// The categories to report; runs are split where these differ.
    pub report: Category,
    /// Write-protect each reported page in the same atomic step.
    pub protect: bool,
    /// Fail with `EPERM` on a mapping that isn't registered for asynchronous write protection.
    pub require_tracked: bool,
}

const PM_SCAN_WP_MATCHING: u64 = 1 << 0;
const PM_SCAN_CHECK_WPASYNC: u64 = 1 << 1;

#[repr(C)]
struct Argument {
    size: u64,
    flags: u64,
    start: u64,
    end: u64,
    walk_end: u64,
    vec: u64,
    vec_len: u64,
    max_pages: u64,
    category_inverted: u64,
    category_mask: u64,
    category_anyof_mask: u64,
    return_mask: u64,
}

const PAGEMAP_SCAN: u64 = (3 << 30) | ((size_of::<Argument>() as u64) << 16) | ((b'f' as u64) << 8) | 16;

/// Regions fetched by one system call.
const BATCH_REGIONS: usize = 1024;
/// Entries read by one system call, without `PAGEMAP_SCAN`.
const BATCH_ENTRIES: usize = 8192;

/// The page table of one process. It stays bound to one address space, so it appears empty after an execve.
#[derive(Debug)]
pub struct Pagemap {
    pid: Pid,
    file: File,
    buffer: Vec<Region>,
}

impl Pagemap {
    /// Opens `/proc/PID/pagemap`.
    ///
    /// # Errors
    /// The error of open(2): `ENOENT` when there is no such process.
    pub fn open(pid: Pid) -> io::Result<Pagemap> {
        Ok(Pagemap {
            pid,
            file: File::open(format!("/proc/{pid}/pagemap"))?,
            buffer: vec![Region { start: 0, end: 0, categories: 0 }; BATCH_REGIONS],
        })
    }

    /// Returns another handle to the same address space, even if that is gone.
    ///
    /// # Errors
    /// The error of dup(2).
    pub fn try_clone(&self) -> io::Result<Pagemap> {
        Ok(Pagemap { pid: self.pid, file: self.file.try_clone()?, buffer: self.buffer.clone() })
    }

    /// Whether the kernel reports guard pages ([`Category::GUARD`]).
    #[must_use]
    pub fn knows_guard_pages(&mut self) -> bool {
        let query = Query { all_of: Category::GUARD, report: Category::GUARD, ..Query::default() };
        // The range is empty, so the kernel only checks the arguments.
        self.scan(4096, 4096, &query, |_| ()).is_ok()
    }

    /// Walks `start..end` and calls `visit` for each matching run, in ascending order. Adjacent runs of equal
    /// categories may be reported separately.
    ///
    /// # Errors
    /// `EPERM` when `require_tracked` is set and a mapping isn't tracked (runs below it may have been protected
    /// without being visited); `ESRCH` when the address space is gone; `EINVAL` for a category the kernel doesn't know.
    pub fn scan(&mut self, start: u64, end: u64, query: &Query, mut visit: impl FnMut(Region)) -> io::Result<()> {
        if !has_scan() {
            return self.read_entries(start, end, query, visit);
        }
        let mut at = start;
        loop {
            let (count, walk_end) = self.scan_once(at, end, query, 0)?;
            // After more than 512 runs, `walk_end` may be where the kernel last flushed its buffer, not where it
            // stopped.
            let mut reached = walk_end;
            for region in self.buffer.iter().take(count) {
                reached = reached.max(region.end);
                visit(*region);
            }
            if reached >= end || reached <= at {
                return Ok(());
            }
            at = reached;
        }
    }

    /// The address of the first matching page in `start..end`. It protects nothing.
    ///
    /// # Errors
    /// As [`Pagemap::scan`]; `ENOTTY` before Linux 6.7.
    pub fn find(&mut self, start: u64, end: u64, query: &Query) -> io::Result<Option<u64>> {
        let (count, _) = self.scan_once(start, end, &Query { protect: false, ..*query }, 1)?;
        Ok(self.buffer.first().filter(|_| count > 0).map(|region| region.start))
    }

    /// Fills the buffer with runs of at most `max_pages` pages in all; 0 is no limit. Returns the number of runs, and
    /// the address at which the kernel stopped.
    fn scan_once(&mut self, start: u64, end: u64, query: &Query, max_pages: u64) -> io::Result<(usize, u64)> {
        let pages = if max_pages == 0 { (end - start).div_ceil(PAGE as u64) } else { max_pages };
        loop {
            let mut argument = Argument {
                size: size_of::<Argument>() as u64,
                flags: if query.protect { PM_SCAN_WP_MATCHING } else { 0 }
                    | if query.require_tracked { PM_SCAN_CHECK_WPASYNC } else { 0 },
                start,
                end,
                walk_end: 0,
                vec: self.buffer.as_mut_ptr() as u64,
                // The kernel allocates room for this many runs, and there are no more runs than pages.
                vec_len: pages.clamp(1, self.buffer.len() as u64),
                max_pages,
                category_inverted: query.inverted.bits(),
                category_mask: query.all_of.bits(),
                category_anyof_mask: query.any_of.bits(),
                return_mask: query.report.bits(),
            };
            // SAFETY: PAGEMAP_SCAN reads and writes one `struct pm_scan_arg`, which `Argument` mirrors, and writes at
            // most `vec_len` regions into our buffer, which outlives the call. It changes no content of the scanned
            // memory.
            let count = unsafe { libc::ioctl(self.file.as_raw_fd(), PAGEMAP_SCAN, &raw mut argument) };
            match check(count) {
                Ok(count) => return Ok((usize::try_from(count).unwrap_or_default(), argument.walk_end)),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }
}

impl Pagemap {
    /// Reads the entries of the pages from `start` on, as many as fit into `buffer`. Returns fewer, or none, at the end
    /// of the address space.
    ///
    /// # Errors
    /// The error of read(2).
    pub fn entries<'a>(&self, start: u64, buffer: &'a mut [u8]) -> io::Result<impl Iterator<Item = Entry> + use<'a>> {
        Ok(self.read(start, buffer)?.iter().map(Entry::decode))
    }

    fn read<'a>(&self, start: u64, buffer: &'a mut [u8]) -> io::Result<&'a [[u8; Entry::BYTES]]> {
        let read = self.file.read_at(buffer, start / PAGE as u64 * Entry::BYTES as u64)?;
        Ok(buffer[..read].as_chunks().0)
    }

    /// Clears all soft-dirty bits, for kernels without `PAGEMAP_SCAN`. The process must stay stopped between the last
    /// scan and this call, or writes in between are lost.
    ///
    /// # Errors
    /// The error of writing to `/proc/PID/clear_refs`.
    pub fn clear_soft_dirty(&self) -> io::Result<()> {
        std::fs::write(format!("/proc/{}/clear_refs", self.pid), "4")
    }

    /// Emulates [`Pagemap::scan`] on a kernel without `PAGEMAP_SCAN`.
    fn read_entries(&self, start: u64, end: u64, query: &Query, mut visit: impl FnMut(Region)) -> io::Result<()> {
        let used = query.inverted | query.all_of | query.any_of | query.report;
        if query.protect || used.contains(Category::GUARD) {
            return Err(io::Error::from_raw_os_error(libc::EINVAL));
        }
        let mut buffer = vec![0; BATCH_ENTRIES * Entry::BYTES];
        let mut at = start;
        let mut run: Option<Region> = None;
        let mut zero_pages = used.contains(Category::ZERO).then(ZeroPages::new).flatten();
        while at < end {
            let wanted =
                usize::try_from((end - at) / PAGE as u64).unwrap_or(usize::MAX).min(BATCH_ENTRIES) * Entry::BYTES;
            let batch = self.read(at, &mut buffer[..wanted])?;
            let Some((_, rest)) = batch.split_first() else {
                // The address space is gone.
                return Err(io::Error::from_raw_os_error(libc::ESRCH));
            };
            // Runtimes reserve gigabytes that they never touch, so a batch of equal entries is decoded only once.
            let pages = if batch.starts_with(rest) { batch.len() } else { 1 };
            for entry in batch.iter().step_by(pages).map(Entry::decode) {
                let after = at + (pages * PAGE) as u64;
                let mut categories = entry.categories();
                if let (Some(zero_pages), Some(pfn)) = (&mut zero_pages, entry.shared_pfn()) {
                    categories.set(Category::ZERO, zero_pages.contains(pfn, at)?);
                }
                let effective = categories ^ query.inverted;
                let matches =
                    effective.contains(query.all_of) && (query.any_of.is_empty() || effective.intersects(query.any_of));
                let reported = (categories & query.report).bits();
                match &mut run {
                    Some(run) if matches && run.end == at && run.categories == reported => run.end = after,
                    _ if matches => {
                        let next = Region { start: at, end: after, categories: reported };
                        run.replace(next).into_iter().for_each(&mut visit);
                    }
                    _ => {}
                }
                at = after;
            }
        }
        run.into_iter().for_each(visit);
        Ok(())
    }
}

/// The entry of one page in `/proc/PID/pagemap` (Documentation/admin-guide/mm/pagemap.rst).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Entry(u64);

impl Entry {
    /// Size of an entry in the file.
    pub const BYTES: usize = 8;

    fn decode(bytes: &[u8; Entry::BYTES]) -> Entry {
        Entry(u64::from_ne_bytes(*bytes))
    }

    /// Whether the page is resident.
    #[must_use]
    pub fn is_present(self) -> bool {
        self.categories().contains(Category::PRESENT)
    }

    /// The page frame number (PFN) of a private page; processes with the same PFN share the page. `None` if the page is
    /// file-backed or not present, or if the caller may not see PFNs.
    #[must_use]
    pub fn private_pfn(self) -> Option<u64> {
        let is_own = self.categories() & (Category::PRESENT | Category::FILE) == Category::PRESENT;
        Some(self.0 & PFN_MASK).filter(|number| is_own && *number != 0)
    }

    /// Whether this is a private page that may still be shared copy-on-write after a fork.
    #[must_use]
    pub fn is_shared(self) -> bool {
        self.private_pfn().is_some() && self.shared_pfn().is_some()
    }

    /// The PFN of a present page of any kind that isn't mapped exclusively.
    fn shared_pfn(self) -> Option<u64> {
        let is_exclusive = self.0 >> 56 & 1 == 1;
        (!is_exclusive && self.is_present()).then_some(self.0 & PFN_MASK)
    }

    /// Whether the page is dirty: written since it was write-protected or, on a kernel without `PAGEMAP_SCAN`, since
    /// [`Pagemap::clear_soft_dirty`].
    #[must_use]
    pub fn is_written(self) -> bool {
        if has_scan() { self.0 >> 57 & 1 == 0 } else { self.categories().contains(Category::WRITTEN) }
    }

    /// The categories that a scan would report, except that the zero page can't be recognised.
    fn categories(self) -> Category {
        const BITS: [(u32, Category); 4] =
            [(55, Category::WRITTEN), (61, Category::FILE), (62, Category::SWAPPED), (63, Category::PRESENT)];
        BITS.into_iter().filter(|(bit, _)| self.0 >> bit & 1 == 1).map(|(_, category)| category).collect()
    }
}

/// Whether the kernel has `PAGEMAP_SCAN` (Linux 6.7).
fn has_scan() -> bool {
    static KNOWN: OnceLock<bool> = OnceLock::new();
    *KNOWN.get_or_init(|| {
        let Ok(file) = File::open("/proc/self/pagemap") else { return true };
        // SAFETY: with a null argument the ioctl only fails: with EFAULT, or with ENOTTY if it is unsupported.
        let result = unsafe { libc::ioctl(file.as_raw_fd(), PAGEMAP_SCAN, std::ptr::null_mut::<Argument>()) };
        result >= 0 || io::Error::last_os_error().raw_os_error() != Some(libc::ENOTTY)
    })
}

/// Whether the kernel tracks soft-dirty pages. Some distribution and cloud kernels are built without this.
///
/// Also false if the caller can't recognize zero pages, which replace dropped pages without becoming soft-dirty. That
/// needs `CAP_SYS_ADMIN` and `/proc/kpageflags`.
pub fn has_soft_dirty() -> bool {
    static KNOWN: OnceLock<bool> = OnceLock::new();
    *KNOWN.get_or_init(|| {
        let written = Box::new([1u8; 2 * PAGE]);
        let address = std::hint::black_box(&written).as_ptr().addr().next_multiple_of(PAGE);
        let mut entry = [0; 8];
        let read = File::open("/proc/self/pagemap")
            .and_then(|file| file.read_exact_at(&mut entry, (address / PAGE * 8) as u64));
        read.is_ok() && Entry::decode(&entry).categories().contains(Category::WRITTEN) && ZeroPages::new().is_some()
    })
}

/// Whether a scan for [`Category::WRITTEN`] alone also reports private anonymous pages that were write-protected and
/// then dropped (`MADV_DONTNEED`). Such a scan is ten times faster, but misses pages whose page table has been freed.
/// Probed once, on this process's memory.
pub fn written_scan_reports_absent_pages() -> bool {
    static KNOWN: OnceLock<bool> = OnceLock::new();
    *KNOWN.get_or_init(|| try_absent_pages().unwrap_or(false))
}

fn try_absent_pages() -> io::Result<bool> {
    const PAGES: usize = 8;
    const GONE: usize = 3;
    let mut scratch = Pages::new(PAGES)?;
    scratch.bytes_mut(0..PAGES).fill(1);
    let start = scratch.bytes(0..PAGES).as_ptr().addr();
    let page = |number: usize| (start + number * PAGE) as u64;
    let tracker = WriteTracker::new(uffd::create()?)?;
    if !tracker.protects() {
        return Ok(false);
    }
    tracker.register(page(0), page(PAGES))?;
    let mut pagemap = Pagemap::open(Pid::this())?;
    let protect = Query { any_of: Category::PRESENT, protect: true, require_tracked: true, ..Query::default() };
    pagemap.scan(page(0), page(PAGES), &protect, |_| ())?;
    scratch.discard(GONE..GONE + 1)?;
    let written =
        Query { all_of: Category::WRITTEN, report: Category::WRITTEN, require_tracked: true, ..Query::default() };
    let mut reported = Vec::new();
    pagemap.scan(page(0), page(PAGES), &written, |run| reported.push((run.start, run.end)))?;
    Ok(reported == [(page(GONE), page(GONE + 1))])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pagemap_entries_agree_with_a_scan() {
        const PAGES: usize = 40;
        let mut scratch = Pages::new(PAGES).expect("memory");
        scratch.bytes_mut(0..7).fill(1);
        scratch.bytes_mut(20..PAGES).fill(1);
        scratch.discard(25..27).expect("dropped pages");
        let start = scratch.bytes(0..PAGES).as_ptr().addr() as u64;
        let mut pagemap = Pagemap::open(Pid::this()).expect("our own pages");
        let own =
            Query { inverted: Category::FILE, all_of: Category::FILE, any_of: Category::PRESENT, ..Query::default() };
        let end = start + (PAGES * PAGE) as u64;
        let (mut read, mut scanned) = (Vec::new(), Vec::new());
        pagemap.read_entries(start, end, &own, |run| read.push((run.start - start, run.end - start))).expect("entries");
        let page = PAGE as u64;
        assert_eq!(read, [(0, 7 * page), (20 * page, 25 * page), (27 * page, 40 * page)]);
        if has_scan() {
            pagemap.scan(start, end, &own, |run| scanned.push((run.start - start, run.end - start))).expect("a scan");
            assert_eq!(read, scanned);
        }
    }

    #[test]
    fn the_entries_show_a_single_page_in_a_large_reservation() {
        const PAGES: usize = 3 * BATCH_ENTRIES + 5;
        let pagemap = Pagemap::open(Pid::this()).expect("our own pages");
        for page in [1, BATCH_ENTRIES, 2 * BATCH_ENTRIES - 1, PAGES - 2] {
            let mut scratch = Pages::new(PAGES).expect("memory");
            scratch.bytes_mut(page..page + 1).fill(1);
            // The write may have populated a huge page.
            scratch.discard(0..page).and(scratch.discard(page + 1..PAGES)).expect("dropped pages");
            let address = |page: usize| (scratch.bytes(0..1).as_ptr().addr() + page * PAGE) as u64;
            let query = Query { report: Category::PRESENT, ..Query::default() };
            let mut runs = Vec::new();
            pagemap.read_entries(address(0), address(PAGES), &query, |run| runs.push(run)).expect("entries");
            let run = |start, end| Region::new(address(start), address(end));
            let present = Region { categories: Category::PRESENT.bits(), ..run(page, page + 1) };
            assert_eq!(runs, [run(0, page), present, run(page + 1, PAGES)]);
        }
    }

    #[test]
    fn each_of_many_runs_is_reported_once() {
        for runs in [511, 700, BATCH_REGIONS, BATCH_REGIONS + 700] {
            let mut scratch = Pages::new(2 * runs).expect("memory");
            scratch.bytes_mut(0..2 * runs).fill(1);
            (0..runs).for_each(|run| scratch.discard(2 * run + 1..2 * run + 2).expect("a dropped page"));
            let start = scratch.bytes(0..1).as_ptr().addr() as u64;
            let end = start + (2 * runs * PAGE) as u64;
            let present = Query { any_of: Category::PRESENT, ..Query::default() };
            let mut starts = Vec::new();
            let mut pagemap = Pagemap::open(Pid::this()).expect("our own pages");
            pagemap.scan(start, end, &present, |run| starts.push(run.start)).expect("a scan");
            assert!(starts.iter().copied().eq((start..end).step_by(2 * PAGE)), "{} of {runs}", starts.len());
        }
    }

    #[test]
    fn dropped_pages_are_reported_wherever_write_protection_works() {
        let protects = uffd::create().is_ok_and(|fd| WriteTracker::new(fd).is_ok_and(|tracker| tracker.protects()));
        assert_eq!(written_scan_reports_absent_pages(), protects);
    }
}
