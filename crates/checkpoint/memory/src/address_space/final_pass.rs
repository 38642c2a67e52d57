//! Finds and sends the pages of a frozen process that are missing or stale on the target.

use std::io;

use checkpoint_model::image::layout::Area;
use checkpoint_model::ranges::{Span, SpanSet};
use sys::memory::pagemap::{Category, Query, Region};

use super::pages::{content_query, extent, not_inherited, queue, span_of, stretches};
use super::{AddressSpace, is_anonymous};
use crate::clean_ranges::{self, NOT_TRACKED};
use crate::cow::Parent;
use crate::pte_markers;
use crate::shared_objects::Objects;
use crate::sink::MemorySink;
use crate::sink::reader::{Outcome, Reader};

/// The pages that a scan has found.
#[derive(Debug, Default)]
pub(super) struct Found {
    /// All private pages.
    populated: SpanSet,
    /// The private pages that aren't write-protected.
    dirty: SpanSet,
    guards: SpanSet,
    /// Swapped pages of a file mapping, which may be [markers](pte_markers).
    swapped: SpanSet,
}

impl AddressSpace {
    /// Sends every page that is missing or stale on the target, and returns their size in bytes. The process must be
    /// frozen, and isn't modified. For `parent`, see [`AddressSpace::copy`].
    pub fn copy_rest(
        &mut self,
        reader: &mut Reader,
        objects: &Objects,
        parent: Option<&Parent>,
        sink: &mut dyn MemorySink,
    ) -> io::Result<u64> {
        let Found { populated, dirty, guards, .. } = self.scanned.take().map_or_else(|| self.scan_frozen(), Ok)?;
        self.unread = SpanSet::new();
        let wanted = not_inherited(dirty, &self.pagemap, parent)?;
        let mut reading = reader.start(sink, self.process.process, self.process.pid, &self.memory, true);
        let mut postponed = SpanSet::new();
        // A chunk must not span several areas.
        for area in &self.layout.areas {
            let pages = wanted.within(area.span());
            if self.postpones && is_anonymous(area) {
                postponed.append(&pages);
            } else {
                queue(&mut reading, &self.pagemap, self.may_share_pages, area, &pages)?;
            }
        }
        let Outcome { sent, zeros, .. } = reading.finish()?;
        self.sent = self.sent.union(&sent);
        self.zeros = self.zeros.union(&zeros).difference(&sent).difference(&postponed);
        self.postponed = postponed;
        self.layout.discards = self.sent.difference(&populated).union(&self.zeros.intersection(&self.sent));
        self.layout.guards = guards.union(&self.shared_guards(objects)?);
        Ok(sent.length())
    }

    /// Scans the page tables for the next [`AddressSpace::copy_rest`], which repeats a scan that fails.
    pub fn scan_ahead(&mut self) {
        self.scanned = self.scan_frozen().ok();
    }

    /// Scans all mappings that can have private pages. Those that the target lacks count as dirty.
    fn scan_frozen(&mut self) -> io::Result<Found> {
        let missed: SpanSet = self.mappings.iter().filter(|area| self.misses_writes(area)).map(Area::span).collect();
        let known = &self.sent.union(&self.zeros).difference(&self.unread.union(&missed));
        let guard = if self.knows_guards { Category::GUARD } else { Category::empty() };
        let is_write_tracked = self.is_write_tracked();
        let mut all = Found::default();
        let mut stretches: Vec<&[Area]> = stretches(&self.mappings).collect();
        stretches.reverse();
        while let Some(stretch) = stretches.pop() {
            let (Some(first), Some(whole)) = (stretch.first(), extent(stretch)) else { continue };
            let content = content_query(first, self.knows_guards);
            let query = Query {
                report: Category::WRITTEN | Category::SWAPPED | guard,
                // Include guard pages, to find them in the same scan.
                inverted: content.inverted - guard,
                all_of: content.all_of - guard,
                ..content
            };
            let mut found = Found::default();
            let tracked = Query { require_tracked: true, ..query };
            let mut clean = SpanSet::new();
            if is_write_tracked && is_anonymous(first) {
                clean = clean_ranges::find(&mut self.pagemap, self.process.pid, whole, known)?;
            }
            let scanned = SpanSet::from_iter([whole]).difference(&clean).spans().iter().try_for_each(|span| {
                self.pagemap.scan(span.start, span.end, &tracked, |run| found.add(first, run, !is_write_tracked))
            });
            match scanned {
                Ok(()) => {}
                // Some of the mappings are untracked; bisect to find them.
                Err(error) if error.raw_os_error() == Some(NOT_TRACKED) && stretch.len() > 1 => {
                    let (one, other) = stretch.split_at(stretch.len() / 2);
                    stretches.extend([other, one]);
                    continue;
                }
                Err(error) if error.raw_os_error() == Some(NOT_TRACKED) => {
                    (found, clean) = (Found::default(), SpanSet::new());
                    self.pagemap.scan(whole.start, whole.end, &query, |run| found.add(first, run, true))?;
                }
                Err(error) => return Err(error),
            }
            let mut swapped = SpanSet::new();
            for span in found.swapped.spans() {
                let process = (self.process.pid, &*self.memory, &mut self.pagemap);
                swapped.append(&pte_markers::own_pages(process, stretch, *span, &query)?);
            }
            all.populated.append(&found.populated.union(&clean.union(&swapped)));
            all.dirty.append(&found.dirty.union(&swapped));
            all.guards.append(&found.guards);
        }
        all.dirty = all.dirty.union(&all.populated.difference(known));
        Ok(all)
    }

    /// Finds the guard pages of mappings without private pages.
    fn shared_guards(&mut self, objects: &Objects) -> io::Result<SpanSet> {
        let others = self.mappings.iter().filter(|area| !area.has_own_pages() && !area.is_kernel_provided());
        let mut guards = SpanSet::new();
        let query = Query { all_of: Category::GUARD, ..Query::default() };
        let addresses: SpanSet = others.filter(|_| self.knows_guards).map(Area::span).collect();
        for &Span { start, end } in addresses.difference(&objects.without_guards(self.process.pid)).spans() {
            self.pagemap.scan(start, end, &query, |run| guards.push(span_of(run)))?;
        }
        Ok(guards)
    }
}

impl Found {
    /// Adds a run in an area like `area`. Every page of an untracked mapping counts as dirty.
    fn add(&mut self, area: &Area, run: Region, is_untracked: bool) {
        if run.categories().contains(Category::GUARD) {
            self.guards.push(span_of(run));
        } else if run.categories().contains(Category::SWAPPED) && !area.is_zero_when_absent() {
            self.swapped.push(span_of(run));
        } else {
            self.populated.push(span_of(run));
            if is_untracked || run.categories().contains(Category::WRITTEN) {
                self.dirty.push(span_of(run));
            }
        }
    }
}
