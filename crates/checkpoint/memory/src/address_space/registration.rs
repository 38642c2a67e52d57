//! Registers private mappings for write tracking.
//!
//! Registering a part of a mapping splits it, and mremap(2) of the whole then fails with EFAULT. The bounds of a mapping
//! are certain only while its process is stopped.

use std::io;

use checkpoint_model::ranges::{Span, SpanSet};
use sys::memory::pagemap::{Category, Query};
use sys::memory::vm;
use sys::proc::Proc;

use super::AddressSpace;
use crate::PAGE;
use crate::clean_ranges::{NO_ADDRESS_SPACE, NOT_TRACKED};
use crate::stop::StopProcess;

/// The pause copies this much in the time that it takes to stop a thread. New mappings with less data aren't worth a
/// stop.
const BYTES_PER_THREAD: u64 = 32 << 10;
const UNREGISTERED_MAX_BYTES: u64 = 1 << 20;

impl AddressSpace {
    /// Registers the mappings that were created or moved since the last call, or leaves them to the pause.
    pub fn register_new(&mut self, stop: &StopProcess) -> io::Result<()> {
        let own_pages = Query {
            inverted: Category::FILE | Category::ZERO,
            all_of: Category::FILE | Category::ZERO,
            any_of: Category::PRESENT | Category::SWAPPED,
            ..Query::default()
        };
        let mut bytes = 0;
        for span in self.find_unregistered()?.into_iter().filter(|span| !self.unregistrable.contains(span)) {
            match self.pagemap.scan(span.start, span.end, &own_pages, |run| bytes += run.end - run.start) {
                Err(error) if error.raw_os_error() == Some(NO_ADDRESS_SPACE) => return Ok(()),
                other => other?,
            }
        }
        let threads = Proc::own().thread_count(self.process.pid.as_raw().cast_unsigned())? as u64;
        if stop.is_complete() && bytes < (threads * BYTES_PER_THREAD).min(UNREGISTERED_MAX_BYTES) {
            return Ok(());
        }
        let _stopped = stop.hold(self.process.process)?;
        self.register_all()
    }

    /// Registers all private mappings of the stopped process.
    pub(super) fn register_all(&mut self) -> io::Result<()> {
        let mut spans = self.find_unregistered()?;
        if let Some(tracker) = &self.tracker {
            spans.retain(|span| tracker.register(span.start, span.end).is_err());
        }
        self.unregistrable = spans;
        Ok(())
    }

    /// Lists the private mappings that aren't registered. They count as unread, because their protection bits are
    /// unreliable: on some kernels mremap(2) preserves the old ones.
    fn find_unregistered(&mut self) -> io::Result<Vec<Span>> {
        if !self.is_write_tracked() || self.uses_soft_dirty() {
            return Ok(Vec::new());
        }
        let tracked = Query { require_tracked: true, ..Query::default() };
        let mut spans = Vec::new();
        // The names are those of the vDSO, its data and the vsyscall page.
        for mapping in vm::maps(self.process.pid)?.iter().filter(|own| !own.shared && !own.name.starts_with(b"[v")) {
            let scanned = self.pagemap.scan(mapping.start, mapping.start + PAGE, &tracked, |_| ());
            if scanned.is_err_and(|error| error.raw_os_error() == Some(NOT_TRACKED)) {
                spans.push(Span { start: mapping.start, end: mapping.end });
            }
        }
        self.unread = self.unread.union(&SpanSet::from_iter(spans.iter().copied()));
        Ok(spans)
    }
}
