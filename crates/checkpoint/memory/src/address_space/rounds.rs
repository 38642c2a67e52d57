//! Finds and sends the dirty pages of a running process.
//!
//! # The problem
//!
//! The pause sends only the pages that count as dirty, so a page that counts as clean must be equal on both nodes. The
//! process keeps writing during a round. If a round read a page and then marked it as clean, a write between the two
//! steps would be in neither this round nor the next, and the job would resume with the old bytes.
//!
//! # The rule
//!
//! A page is marked as clean *before* it is read. One `PAGEMAP_SCAN` both reports the dirty pages and write-protects
//! them, and any later write makes the page dirty again. At worst the page is sent twice, so a round protects only
//! [`WINDOW_BYTES`] ahead of its reading.
//!
//! There are three cases in which that isn't enough:
//!
//! * **A page is protected but not sent**, because its mapping has changed during the scan or the read has failed. Its
//!   address is added to `unread`, and the next pass reads all pages there, whatever their protection says. New
//!   mappings start in that set too.
//! * **A device writes without a fault.** A database starts an `O_DIRECT` read, the round protects and reads the
//!   buffer, and then the disk fills it. So in a process that may read directly, a round waits between protecting and
//!   reading until the reads in progress have ended. When it first notices such a process, it sends that round's pages
//!   again.
//! * **The kernel has only soft-dirty bits** (before Linux 6.7). Listing and clearing them are separate calls, and the
//!   second clears all bits of the process. The process is therefore stopped from before the listing until after the
//!   clearing, and its pages are read once it runs again.

use std::io;
use std::os::fd::AsFd;

use checkpoint_model::image::layout::{Area, Backing};
use checkpoint_model::ranges::{Span, SpanSet};
use sys::memory::pagemap::{Pagemap, Query};
use sys::memory::vm;

use super::pages::{content_query, extent, not_inherited, only_dirty, queue, span_of, stretches};
use super::{AddressSpace, is_anonymous};
use crate::clean_ranges::{NO_ADDRESS_SPACE, NOT_TRACKED, TABLE};
use crate::cow::Parent;
use crate::direct_io;
use crate::excerpt::Excerpt;
use crate::sink::MemorySink;
use crate::sink::reader::{Outcome, Reader};
use crate::stop::StopProcess;

/// The addresses that are write-protected at once, right before they are read. A page that is written between the two
/// steps is sent twice.
const WINDOW_BYTES: u64 = 4 * TABLE;
/// The pages that are protected for each wait for a process's direct reads.
const BATCH_BYTES: u64 = 64 << 20;

impl AddressSpace {
    /// Sends the pages dirtied since the last pass, and returns their size in bytes. If writes can't be tracked,
    /// nothing is sent until the pause.
    ///
    /// `stop` stops the process until its result is dropped; see [`AddressSpace::uses_soft_dirty`]. Pages that a new
    /// process shares with `parent` aren't sent.
    pub fn copy(
        &mut self,
        reader: &mut Reader,
        stop: &StopProcess,
        parent: Option<&Parent>,
        sink: &mut dyn MemorySink,
    ) -> io::Result<u64> {
        if !self.is_write_tracked() {
            return Ok(0);
        }
        let (has_waited, mut sent) = (self.reads_directly, self.copy_dirty(reader, stop, parent, sink)?);
        self.note_direct_io(stop);
        if self.reads_directly && !has_waited {
            // The process's first read may have been in progress in any of these pages.
            self.unread = self.unread.union(&sent).union(&self.zeros);
            sent = sent.union(&self.copy_dirty(reader, stop, None, sink)?);
        }
        Ok(sent.length())
    }

    /// Checks whether a device may write to the process's memory.
    pub fn note_direct_io(&mut self, stop: &StopProcess) {
        if !stop.is_complete() {
            self.bypasses_faults |= direct_io::is_used_by(self.process.pid);
        } else if !self.reads_directly && !self.uses_soft_dirty() {
            self.reads_directly = direct_io::may_have_read(self.process.pid);
        }
    }

    /// One pass of [`AddressSpace::copy`]. Returns the pages sent.
    fn copy_dirty(
        &mut self,
        reader: &mut Reader,
        stop: &StopProcess,
        parent: Option<&Parent>,
        sink: &mut dyn MemorySink,
    ) -> io::Result<SpanSet> {
        let soft_dirty = if self.uses_soft_dirty() { Some(self.take_soft_dirty(stop)?) } else { None };
        let mut reading = reader.start(sink, self.process.process, self.process.pid, &self.memory, false);
        let mut read = |pagemap: &Pagemap, batch: Vec<(&Area, SpanSet)>| {
            if self.reads_directly && !batch.is_empty() {
                stop.await_reads(self.process.process)?;
            }
            batch.into_iter().try_for_each(|(area, pages)| {
                queue(&mut reading, pagemap, self.may_share_pages, area, &not_inherited(pages, pagemap, parent)?)
            })
        };
        let (mut unread, mut batch, mut batch_bytes) = (SpanSet::new(), Vec::new(), 0);
        for area in self.mappings.iter().filter(|area| area.has_own_pages()) {
            let end = self.beyond_end.within(area.span()).spans().first().map_or(area.end, |beyond| beyond.start);
            let mut send = |pagemap: &Pagemap, pages: SpanSet| {
                batch_bytes += pages.length();
                batch.extend((!pages.is_empty()).then_some((area, pages)));
                if self.reads_directly && batch_bytes < BATCH_BYTES {
                    return Ok(());
                }
                batch_bytes = 0;
                read(pagemap, std::mem::take(&mut batch))
            };
            match &soft_dirty {
                Some(Some(dirty)) => send(&self.pagemap, dirty.within(Span { end, ..area.span() }))?,
                Some(None) => unread.push(Span { end, ..area.span() }),
                None => {
                    let walk = Walk { area, end, content: content_query(area, self.knows_guards) };
                    unread.append(&walk.protect(&mut self.pagemap, &self.unread.within(area.span()), &mut send)?);
                }
            }
            unread.push(Span { start: end, end: area.end });
        }
        read(&self.pagemap, batch)?;
        let Outcome { sent, zeros, unreadable } = reading.finish()?;
        self.unread = unread.union(&unreadable);
        self.zeros = self.zeros.union(&zeros).difference(&sent);
        self.sent = self.sent.union(&sent);
        Ok(sent)
    }

    /// Lists the pages to send and clears their soft-dirty bits. `None` means that the address space is gone.
    fn take_soft_dirty(&mut self, stop: &StopProcess) -> io::Result<Option<SpanSet>> {
        if self.has_copied {
            self.split_dirty_huge_pages()?;
        }
        let _stopped = stop.stop(self.process.process)?;
        let (mut dirty, mut unread) = (SpanSet::new(), SpanSet::new());
        for area in self.mappings.iter().filter(|area| area.has_own_pages()) {
            let content = content_query(area, self.knows_guards);
            // On the first pass send everything, because an earlier tracker may have cleared the soft-dirty bits.
            let query = if self.has_copied { only_dirty(content) } else { content };
            let mut scanned = self.pagemap.scan(area.start, area.end, &query, |run| dirty.push(span_of(run)));
            for span in self.unread.within(area.span()).spans().iter().filter(|_| self.has_copied) {
                scanned = scanned
                    .and_then(|()| self.pagemap.scan(span.start, span.end, &content, |run| unread.push(span_of(run))));
            }
            match scanned {
                Err(error) if error.raw_os_error() == Some(NO_ADDRESS_SPACE) => return Ok(None),
                other => other?,
            }
        }
        // Clear the bits only if the mappings are unchanged, so that writes to newer mappings aren't lost.
        if vm::maps(self.process.pid)? == self.listed {
            self.pagemap.clear_soft_dirty()?;
            self.has_copied = true;
        }
        Ok(Some(dirty.union(&unread)))
    }

    /// A transparent huge page has one soft-dirty bit. Unless it is split, each write dirties 2 MiB, with only one fault
    /// for the throttle to count. Under write protection by userfaultfd, the kernel splits it on the first write.
    fn split_dirty_huge_pages(&mut self) -> io::Result<()> {
        // The scan that follows notices a process that has exited.
        let Ok(pidfd) = sys::process::pidfd_open(self.process.pid) else { return Ok(()) };
        for span in self.dirty_anonymous()?.spans() {
            for table in span.start.div_ceil(TABLE)..span.end / TABLE {
                // A page that stays whole is still tracked.
                let _ = vm::split_huge_page(pidfd.as_fd(), table * TABLE);
            }
        }
        Ok(())
    }

    /// Marks every page as clean without sending it, so that [`AddressSpace::dirty`] counts from now.
    pub fn start_sample(&mut self) -> io::Result<()> {
        self.unread = self.layout.areas.iter().map(Area::span).collect();
        if self.uses_soft_dirty() {
            return self.pagemap.clear_soft_dirty();
        }
        if !self.is_write_tracked() {
            return Ok(());
        }
        for area in self.mappings.iter().filter(|area| area.has_own_pages()) {
            let walk = Walk { area, end: area.end, content: content_query(area, self.knows_guards) };
            walk.protect(&mut self.pagemap, &SpanSet::new(), &mut |_, _| Ok(()))?;
        }
        Ok(())
    }

    /// The number of dirty bytes that another round would send.
    pub fn dirty(&mut self) -> io::Result<u64> {
        if self.is_write_tracked() { self.count(only_dirty) } else { Ok(0) }
    }

    /// The number of bytes that only the final pass can send.
    pub fn untracked(&mut self) -> io::Result<u64> {
        if !self.is_write_tracked() {
            return self.populated();
        }
        let missed: Vec<&Area> =
            self.mappings.iter().filter(|area| area.has_own_pages() && self.misses_writes(area)).collect();
        let mut bytes = 0;
        for area in missed {
            let query = content_query(area, self.knows_guards);
            match self.pagemap.scan(area.start, area.end, &query, |run| bytes += span_of(run).length()) {
                Err(error) if error.raw_os_error() == Some(NO_ADDRESS_SPACE) => break,
                other => other?,
            }
        }
        Ok(bytes)
    }

    /// The size of all private pages in bytes.
    pub fn populated(&mut self) -> io::Result<u64> {
        self.count(|content| content)
    }

    /// Offers all private pages to `excerpt`.
    pub fn add_to(&mut self, excerpt: &mut Excerpt) -> io::Result<()> {
        let mut pages = SpanSet::new();
        self.visit(|_| true, |content| content, &mut |span| pages.push(span))?;
        excerpt.offer(&pages, |address, page| self.memory.read(address, page));
        Ok(())
    }

    /// The dirty pages of private anonymous memory.
    pub fn dirty_anonymous(&mut self) -> io::Result<SpanSet> {
        let mut pages = SpanSet::new();
        if self.is_write_tracked() {
            self.visit(is_anonymous, only_dirty, &mut |span| pages.push(span))?;
        }
        Ok(pages)
    }

    fn count(&mut self, restrict: fn(Query) -> Query) -> io::Result<u64> {
        let mut bytes = 0;
        self.visit(|_| true, restrict, &mut |span| bytes += span.length())?;
        Ok(bytes)
    }

    /// Visits the private pages that match a restricted query, in the areas that `select` accepts.
    fn visit(
        &mut self,
        select: fn(&Area) -> bool,
        restrict: fn(Query) -> Query,
        visit: &mut dyn FnMut(Span),
    ) -> io::Result<()> {
        for stretch in stretches(&self.mappings) {
            let (Some(first), Some(whole)) = (stretch.first().filter(|area| select(area)), extent(stretch)) else {
                continue;
            };
            let query = restrict(content_query(first, self.knows_guards));
            match self.pagemap.scan(whole.start, whole.end, &query, |run| visit(span_of(run))) {
                Err(error) if error.raw_os_error() == Some(NO_ADDRESS_SPACE) => break,
                other => other?,
            }
        }
        Ok(())
    }
}

/// One pass over a mapping, up to `end`, that write-protects it window by window.
struct Walk<'a> {
    area: &'a Area,
    end: u64,
    /// The query for all its private pages.
    content: Query,
}

impl Walk<'_> {
    /// Calls `send` with the dirty and the `unread` pages of each window. Returns the addresses that it has skipped, where
    /// pages may have been protected without being reported.
    fn protect(
        &self,
        pagemap: &mut Pagemap,
        unread: &SpanSet,
        send: &mut dyn FnMut(&Pagemap, SpanSet) -> io::Result<()>,
    ) -> io::Result<SpanSet> {
        let (mut at, mut skipped) = (self.area.start, SpanSet::new());
        while at < self.end {
            let (is_unread, end) = unread.run_from(at);
            let query = if is_unread { self.content } else { only_dirty(self.content) };
            let mut window = Span { start: at, end: end.min(self.end) };
            match self.protect_window(pagemap, &mut window, query) {
                Ok(pages) => send(pagemap, pages)?,
                // A mapping is new, or the process has just called execve(2). The next round or the pause handles that.
                Err(error) if matches!(error.raw_os_error(), Some(NOT_TRACKED | NO_ADDRESS_SPACE)) => {
                    skipped.push(window)
                }
                Err(error) => return Err(error),
            }
            at = window.end;
        }
        Ok(skipped)
    }

    /// Narrows `span` to its first window that has matching pages, and protects and returns them.
    fn protect_window(&self, pagemap: &mut Pagemap, span: &mut Span, query: Query) -> io::Result<SpanSet> {
        let mut pages = SpanSet::new();
        // Only whole huge pages can be protected, and they may be larger than a window.
        if span.length() > WINDOW_BYTES && !matches!(self.area.backing, Backing::HugePages { .. }) {
            let Some(first) = pagemap.find(span.start, span.end, &query)? else { return Ok(pages) };
            // An unaligned boundary would split a transparent huge page.
            let start = first - first % TABLE;
            *span = Span { start: span.start.max(start), end: span.end.min(start + WINDOW_BYTES) };
        }
        let query = Query { protect: true, require_tracked: true, ..query };
        pagemap.scan(span.start, span.end, &query, |run| pages.push(span_of(run)))?;
        Ok(pages)
    }
}
