//! Distinguishes swapped pages of a private file mapping from userfaultfd PTE markers.
//!
//! Dropping a write-protected page, by `MADV_DONTNEED` or by truncating the file, leaves a marker in the page table
//! that looks like a swapped page. It must not be sent: the process sees the file's content there, and beyond the end
//! of the file the page can't be read.

use std::{fs, io};

use checkpoint_model::image::layout::{Area, Backing};
use checkpoint_model::ranges::{Span, SpanSet};
use sys::Pid;
use sys::memory::pagemap::{Pagemap, Query};
use sys::memory::vm::Memory;

use crate::PAGE;

/// Returns the private pages in `span` of a frozen process. `mappings` are the kernel's mappings, and `own` is the
/// query that matches private pages.
pub(crate) fn own_pages(
    (pid, memory, pagemap): (Pid, &Memory, &mut Pagemap),
    mappings: &[Area],
    span: Span,
    own: &Query,
) -> io::Result<SpanSet> {
    let mut pages = SpanSet::new();
    for area in mappings {
        let Some(Span { start, mut end }) = area.span().overlap(span) else { continue };
        if let Backing::File { offset, .. } | Backing::Object { offset, .. } = area.backing {
            let file = fs::metadata(format!("/proc/{pid}/map_files/{:x}-{:x}", area.start, area.end))?;
            end = end.min(area.start.saturating_add(file.len().next_multiple_of(PAGE).saturating_sub(offset)));
        }
        if start >= end {
            continue;
        }
        // A fault replaces a marker by the file's page. A page that can't be read stays, and is reported when it is
        // copied.
        for address in (start..end).step_by(PAGE as usize) {
            let _ = memory.read(address, &mut [0]);
        }
        pagemap.scan(start, end, own, |run| pages.push(Span { start: run.start, end: run.end }))?;
    }
    Ok(pages)
}
