//! Memory that a process still shares with its parent since the fork: it is sent once, and at the target they share it again until one of them
//! writes.
//!
//! At the target each process is forked from its parent's stub. If the stub has the parent's memory by then, the child begins with it, as it
//! did at the source. So the source tells of such a child in a layout of its own, after the parent's pages
//! ([`super::ProcessLayout::begins_as_parent`]), and sends those pages of the child that aren't the parent's any more.

use std::io;

use sys::Pid;
use sys::pagemap::{Category, Entry, Pagemap, Query};

use super::PAGE;
use super::layout::{AreaFlags, ProcessLayout};
use super::ranges::{Span, SpanSet};

/// With less than this in common, a child is as well off with its own pages as with a copy of all that its parent has.
const WORTHWHILE_BYTES: u64 = 1 << 20;
/// Bytes of page table entries read at once. Little, since most runs of pages are short.
const ROOM: usize = 4 << 10;

/// A process whose memory the target has, as a child of its sees it.
#[derive(Debug)]
pub(super) struct Parent {
    pub pagemap: Pagemap,
    /// Pages whose content is at the target, as far as they weren't written since.
    pub sent: SpanSet,
    /// It stands still since they were sent, so that none was written since.
    pub stands: bool,
}

impl Parent {
    /// The part of these spans that the child has to send: pages that aren't the parent's, or that the parent had written before the fork and
    /// after they were sent.
    pub fn without_shared(&self, child: &Pagemap, spans: impl IntoIterator<Item = Span>) -> io::Result<SpanSet> {
        let spans: SpanSet = spans.into_iter().collect();
        let mut shared = SpanSet::new();
        let is_sent = |entry: Entry| self.stands || !entry.is_written();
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

/// Calls `visit` with the pages of a span in runs, and whether others may have them as well.
pub(super) fn split_shared(
    pagemap: &Pagemap,
    span: Span,
    mut visit: impl FnMut(Span, bool) -> io::Result<()>,
) -> io::Result<()> {
    let mut room = [0; ROOM];
    let mut run = (Span { start: span.start, end: span.start }, false);
    while run.0.end < span.end {
        let pages = usize::try_from((span.end - run.0.end) / PAGE).unwrap_or(usize::MAX).min(ROOM / Entry::BYTES);
        let entries = pagemap.entries(run.0.end, &mut room[..pages * Entry::BYTES])?;
        // Of an address space that is gone it doesn't matter.
        for is_shared in entries.map(Entry::is_shared).chain(std::iter::repeat(false)).take(pages) {
            if is_shared != run.1 && run.0.start < run.0.end {
                visit(run.0, run.1)?;
                run.0.start = run.0.end;
            }
            run = (Span { end: run.0.end + PAGE, ..run.0 }, is_shared);
        }
    }
    visit(run.0, run.1)
}

/// What of a parent's content a child begins with at the target.
pub(super) fn inherited(parent: &ProcessLayout, sent: &SpanSet, child: &ProcessLayout) -> SpanSet {
    let forked = parent.forked();
    let wiped = forked.areas.iter().filter(|area| area.flags.contains(AreaFlags::WIPE_ON_FORK));
    sent.intersection(&forked.kept(child)).difference(&wiped.map(|area| area.span()).collect())
}

/// Whether a child has much of its parent's memory: not if it runs another program by now.
pub(super) fn is_worthwhile(parent: (&Pagemap, &ProcessLayout), child: (Pid, &ProcessLayout)) -> io::Result<bool> {
    let own = child.1.areas.iter().filter(|area| area.has_own_pages()).map(|area| area.span()).collect();
    let mut pagemap = Pagemap::open(child.0)?;
    let present = Query { any_of: Category::PRESENT, ..Query::default() };
    let mut common = 0;
    for span in parent.1.forked().kept(child.1).intersection(&own).spans() {
        // Programs reserve terabytes of which they use little.
        let mut runs = Vec::new();
        pagemap.scan(span.start, span.end, &present, |run| runs.push(Span { start: run.start, end: run.end }))?;
        for run in runs {
            visit_shared(parent.0, &pagemap, run, &mut |page, _| {
                common += page.length();
                common < WORTHWHILE_BYTES
            })?;
            if common >= WORTHWHILE_BYTES {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

/// Calls `visit` with each page that is the same for both, and what the parent's page table says of it, until it returns false.
fn visit_shared(
    parent: &Pagemap,
    child: &Pagemap,
    span: Span,
    visit: &mut dyn FnMut(Span, Entry) -> bool,
) -> io::Result<()> {
    let (mut room, mut other_room) = ([0; ROOM], [0; ROOM]);
    let mut at = span.start;
    while at < span.end {
        let pages = usize::try_from((span.end - at) / PAGE).unwrap_or(usize::MAX).min(ROOM / Entry::BYTES);
        let length = pages * Entry::BYTES;
        let both = parent.entries(at, &mut room[..length])?.zip(child.entries(at, &mut other_room[..length])?);
        for (index, (parents, own)) in both.enumerate() {
            let page = at + index as u64 * PAGE;
            let is_shared = parents.own_frame().is_some_and(|frame| own.own_frame() == Some(frame));
            if is_shared && !visit(Span { start: page, end: page + PAGE }, parents) {
                return Ok(());
            }
        }
        at += pages as u64 * PAGE;
    }
    Ok(())
}
