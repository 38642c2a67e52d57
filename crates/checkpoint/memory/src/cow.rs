//! Preserves copy-on-write sharing between a parent and its forked children, so that shared pages are sent once.
//!
//! On the target, each stub is forked from its parent's stub, and inherits the memory that the parent has by then. The
//! source therefore announces such a child in a separate layout, after the parent's pages
//! ([`checkpoint_model::image::layout::ProcessLayout::begins_as_parent`]), and sends only the pages that the child no longer shares.

use std::io;

use checkpoint_model::image::layout::{AreaFlags, ProcessLayout};
use checkpoint_model::ranges::{Span, SpanSet};
use sys::memory::pagemap::{Category, Entry, Pagemap, Query};

use crate::PAGE;
use crate::clean_ranges::NO_ADDRESS_SPACE;

/// Minimum shared memory for which a child starts as a copy of its parent.
const MIN_SHARED_BYTES: u64 = 1 << 20;
/// Bytes of pagemap entries per read. Small, because most runs of pages are short.
const BUFFER_BYTES: usize = 4 << 10;

/// Runs that are at most this far apart share one read of pagemap entries.
const GAP_MAX_BYTES: u64 = 16 * PAGE;

/// A parent process whose memory has been sent, for comparison with a child.
#[derive(Debug)]
pub(crate) struct Parent {
    pub pagemap: Pagemap,
    /// The pages that the target has, unless they have been dirtied since.
    pub sent: SpanSet,
    /// Whether the parent has been frozen since its pages were sent, so that none is dirty.
    pub is_frozen: bool,
}

impl Parent {
    /// Reduces `spans` to the pages that the child must send: those not shared with the parent, and those that the
    /// parent dirtied between sending them and the fork.
    pub fn without_shared(&self, child: &Pagemap, spans: &SpanSet) -> io::Result<SpanSet> {
        let mut shared = SpanSet::new();
        let is_sent = |entry: Entry| self.is_frozen || !entry.is_written();
        for span in spans.spans().iter().flat_map(|span| self.sent.within(*span).spans().to_vec()) {
            visit_shared(&self.pagemap, child, span, &mut |page, entry| {
                if is_sent(entry) {
                    shared.push(page);
                }
                true
            })?;
        }
        Ok(spans.difference(&shared))
    }
}

/// Calls `visit` with each run of `pages`, and whether that run may be shared with other processes.
pub(crate) fn split_shared(
    pagemap: &Pagemap,
    pages: &SpanSet,
    mut visit: impl FnMut(Span, bool) -> io::Result<()>,
) -> io::Result<()> {
    let mut room = [0; BUFFER_BYTES];
    let mut shared = SpanSet::new();
    for Span { start, end } in pages.clusters(GAP_MAX_BYTES) {
        for at in (start..end).step_by(BUFFER_BYTES / Entry::BYTES * PAGE as usize) {
            let length = usize::try_from((end - at) / PAGE * Entry::BYTES as u64).unwrap_or(usize::MAX);
            // Entries are missing only if the address space is gone.
            let entries = pagemap.entries(at, &mut room[..length.min(BUFFER_BYTES)])?;
            for (_, page) in entries.zip((at..).step_by(PAGE as usize)).filter(|(entry, _)| entry.is_shared()) {
                shared.push(Span { start: page, end: page + PAGE });
            }
        }
    }
    for &Span { mut start, end } in pages.spans() {
        while start < end {
            let (is_shared, change) = shared.run_from(start);
            visit(Span { start, end: end.min(change) }, is_shared)?;
            start = change;
        }
    }
    Ok(())
}

/// The sent pages of a parent that a child inherits on the target.
pub(crate) fn inherited(parent: &ProcessLayout, sent: &SpanSet, child: &ProcessLayout) -> SpanSet {
    let forked = parent.forked();
    let wiped = forked.areas.iter().filter(|area| area.flags.contains(AreaFlags::WIPE_ON_FORK));
    sent.intersection(&forked.kept(child)).difference(&wiped.map(|area| area.span()).collect())
}

/// Whether a child shares enough memory with its parent. After execve(2) it doesn't.
pub(crate) fn is_worthwhile(parent: (&Pagemap, &ProcessLayout), child: (&Pagemap, &ProcessLayout)) -> io::Result<bool> {
    let own = child.1.areas.iter().filter(|area| area.has_own_pages()).map(|area| area.span()).collect();
    let mut pagemap = child.0.try_clone()?;
    let present = Query { any_of: Category::PRESENT, ..Query::default() };
    let mut common = 0;
    for span in parent.1.forked().kept(child.1).intersection(&own).spans() {
        // Scan only present pages, because programs may reserve terabytes.
        let mut runs = Vec::new();
        match pagemap.scan(span.start, span.end, &present, |run| runs.push(Span { start: run.start, end: run.end })) {
            Err(error) if error.raw_os_error() == Some(NO_ADDRESS_SPACE) => return Ok(false),
            other => other?,
        }
        for run in runs {
            visit_shared(parent.0, &pagemap, run, &mut |page, _| {
                common += page.length();
                common < MIN_SHARED_BYTES
            })?;
            if common >= MIN_SHARED_BYTES {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Calls `visit` with each page that parent and child share, and the parent's pagemap entry, until it returns false.
fn visit_shared(
    parent: &Pagemap,
    child: &Pagemap,
    span: Span,
    visit: &mut dyn FnMut(Span, Entry) -> bool,
) -> io::Result<()> {
    let (mut room, mut other_room) = ([0; BUFFER_BYTES], [0; BUFFER_BYTES]);
    let mut at = span.start;
    while at < span.end {
        let pages = usize::try_from((span.end - at) / PAGE).unwrap_or(usize::MAX).min(BUFFER_BYTES / Entry::BYTES);
        let length = pages * Entry::BYTES;
        let both = parent.entries(at, &mut room[..length])?.zip(child.entries(at, &mut other_room[..length])?);
        for (index, (parents, own)) in both.enumerate() {
            let page = at + index as u64 * PAGE;
            let is_shared = parents.private_pfn().is_some_and(|frame| own.private_pfn() == Some(frame));
            if is_shared && !visit(Span { start: page, end: page + PAGE }, parents) {
                return Ok(());
            }
        }
        at += pages as u64 * PAGE;
    }
    Ok(())
}
