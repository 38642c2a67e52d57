//! The source's steps of a [post-copy](checkpoint_memory::postcopy) migration.

use std::io;

use checkpoint_memory::postcopy::notice::{Notice, Subject};
use checkpoint_memory::postcopy::{PageRequest, PageStore, selection};
use checkpoint_memory::sink::{MemoryChunk, MemorySink};
use checkpoint_model::error::{Error, Result};
use checkpoint_model::ranges::{Span, SpanSet};
use checkpoint_sandbox::freeze::Frozen;
use sys::memory::vm::Memory;

use super::{DumpedMemory, Source};
use crate::process::accounting;

impl Source {
    /// Switches to post-copy after at least one round: [`Source::dump_memory`] then leaves the dirty pages behind, and
    /// [`Source::leave_pages`] must follow it.
    ///
    /// The messages are for [`crate::Target::take_post_copy`], which frees the stale copies of the pages. That takes time,
    /// so the job should run until it is done. Returns the bytes given up; a further call gives up those dirtied since.
    pub fn begin_post_copy(&mut self, send: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> Result<u64> {
        let failed = |error| Error::system("switching to post-copy", error);
        self.tracker.postpone();
        let mut stale = Vec::new();
        for (layout, dirty) in self.tracker.dirty_pages().map_err(failed)? {
            let known = self.given_up.entry(layout.process).or_default();
            let pages = selection::stale(&layout, &dirty.difference(known));
            self.tracker.forget(layout.process, &pages);
            let new = pages.difference(known);
            *known = known.union(&pages);
            stale.push((layout.process, new));
        }
        Notice::send(Subject::Stale, stale.iter().map(|(process, pages)| (*process, pages)), send).map_err(failed)?;
        Ok(stale.iter().map(|(_, pages)| pages.length()).sum())
    }

    /// Sends those pages that [`Source::dump_memory`] left behind but that the job can't resume without. Returns the
    /// others. After the commit, the `Source` must be kept until the target needs no more of them.
    pub fn leave_pages(&mut self, memory: &DumpedMemory, sink: &mut dyn MemorySink) -> Result<PageStore> {
        let mut store = PageStore::new(self.frozen.len() > 1);
        for (process, postponed) in self.tracker.take_postponed().into_iter().filter(|(_, pages)| !pages.is_empty()) {
            let failed = |error| Error::process(process, "sending the pages that it needs to resume", error);
            let held = self.frozen.iter_mut().find(|held| held.frozen.process == process);
            let living = memory.living.iter().find(|living| living.process == process);
            let (Some(held), Some(living), Some(layout)) = (held, living, memory.layout.process(process)) else {
                return Err(Error::Gone);
            };
            let needed = needed_at_once(&mut held.frozen).map_err(failed)?;
            let missing = postponed.intersection(&selection::areas(layout).collect()).difference(&needed);
            let (now, reader) = (postponed.difference(&missing), Memory::open(living.pid).map_err(failed)?);
            // A chunk must not span several areas.
            for area in layout.areas.iter().filter(|area| area.has_own_pages()) {
                send_pages(process, &reader, &now.within(area.span()), sink).map_err(failed)?;
            }
            store.add(process, living.pid, reader, missing);
        }
        Ok(store)
    }
}

fn needed_at_once(frozen: &mut Frozen) -> io::Result<SpanSet> {
    // The target rewrites this mapping, and may shorten it.
    let mut spans = vec![Span { start: accounting::MAPPING.start, end: accounting::MAPPING.end }];
    for thread in frozen.threads.values_mut() {
        let (registers, rseq) = (thread.registers()?, thread.saved_rseq()?);
        spans.extend(selection::needed_at_once(&registers, rseq.map(|rseq| rseq.address)));
    }
    Ok(spans.into_iter().collect())
}

fn send_pages(process: u32, memory: &Memory, pages: &SpanSet, sink: &mut dyn MemorySink) -> io::Result<()> {
    let mut data = Vec::new();
    for span in pages.spans() {
        for address in (span.start..span.end).step_by(PageRequest::MAX_BYTES as usize) {
            data.resize((span.end - address).min(PageRequest::MAX_BYTES) as usize, 0);
            memory.read(address, &mut data)?;
            sink.pages(MemoryChunk { process, address, data: &data })?;
        }
    }
    Ok(())
}
