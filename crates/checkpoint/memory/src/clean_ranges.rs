//! Finds clean memory ranges that the final scan can skip.
//!
//! The final pass must know which pages are still present, and scanning for that costs 4 ms per GB. Scanning for pages
//! that aren't write-protected costs a tenth of that, and suffices for private anonymous memory, because a dropped page
//! (MADV_DONTNEED) loses its protection. Only a freed page table goes unreported, so one page per table is checked for
//! presence.

use std::io;

use checkpoint_model::ranges::{Span, SpanSet};
use sys::Pid;
use sys::memory::pagemap::{self, Category, Pagemap, Query};

use crate::PAGE;

/// EPERM: `PM_SCAN_CHECK_WPASYNC` found a mapping that isn't registered with userfaultfd.
pub(crate) const NOT_TRACKED: i32 = 1;
/// ESRCH: the address space that was opened is gone.
pub(crate) const NO_ADDRESS_SPACE: i32 = 3;

/// Bytes that one page table maps.
pub(crate) const TABLE: u64 = 2 << 20;
/// Smaller areas are just as fast to scan in full.
const MIN_BYTES: u64 = 16 * TABLE;

/// Returns the page-table-sized ranges of private anonymous `memory` whose pages are all `known`, present and clean.
/// The process must be frozen, and the memory tracked.
pub(crate) fn find(pagemap: &mut Pagemap, pid: Pid, memory: Span, known: &SpanSet) -> io::Result<SpanSet> {
    let mut clean = SpanSet::new();
    if memory.length() < MIN_BYTES || !pagemap::written_scan_reports_absent_pages() {
        return Ok(clean);
    }
    let mut changed = SpanSet::new();
    let written =
        Query { all_of: Category::WRITTEN, report: Category::WRITTEN, require_tracked: true, ..Query::default() };
    let visit = |run: pagemap::Region| changed.push(Span { start: run.start, end: run.end });
    if let Err(error) = pagemap.scan(memory.start, memory.end, &written, visit) {
        // In an untracked mapping, every page counts as dirty.
        return if error.raw_os_error() == Some(NOT_TRACKED) { Ok(clean) } else { Err(error) };
    }
    // Some kernels report the wrong bit for swapped pages. Check after the scan, because the kernel can swap at any
    // time.
    if has_swapped(pid) {
        return Ok(clean);
    }
    let untouched = known.within(memory).difference(&changed);
    for span in untouched.spans() {
        let mut table = span.start.next_multiple_of(TABLE);
        while table + TABLE <= span.end {
            let mut is_present = false;
            let present = Query { any_of: Category::PRESENT | Category::SWAPPED, ..Query::default() };
            pagemap.scan(table, table + PAGE, &present, |_| is_present = true)?;
            if is_present {
                clean.push(Span { start: table, end: table + TABLE });
            }
            table += TABLE;
        }
    }
    Ok(clean)
}

/// Whether the process has swapped pages, or that can't be determined.
fn has_swapped(pid: Pid) -> bool {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let swapped = status.lines().find_map(|line| line.strip_prefix("VmSwap:")?.split_ascii_whitespace().next());
    swapped != Some("0")
}
