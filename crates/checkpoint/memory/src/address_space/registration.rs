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
        let spans = self.find_unregistered()?;
        self.register(&spans);
        Ok(())
    }

    /// Registers all private mappings of the stopped process with a new tracker.
    pub(super) fn register_all(&mut self) -> io::Result<()> {
        let spans = self.private_mappings()?;
        self.mark_unread(&spans);
        self.register(&spans);
        Ok(())
    }

    fn register(&mut self, spans: &[Span]) {
        if let Some(tracker) = &self.tracker {
            self.unregistrable = register_adjacent(spans, |start, end| tracker.register(start, end).is_ok());
        }
    }

    /// Lists the private mappings that aren't registered, and marks them as unread.
    fn find_unregistered(&mut self) -> io::Result<Vec<Span>> {
        let tracked = Query { require_tracked: true, ..Query::default() };
        let mut spans = self.private_mappings()?;
        spans.retain(|span| {
            let scanned = self.pagemap.scan(span.start, span.start + PAGE, &tracked, |_| ());
            scanned.is_err_and(|error| error.raw_os_error() == Some(NOT_TRACKED))
        });
        self.mark_unread(&spans);
        Ok(spans)
    }

    /// The protection bits of unregistered mappings are unreliable: on some kernels mremap(2) preserves the old ones.
    fn mark_unread(&mut self, spans: &[Span]) {
        self.unread = self.unread.union(&SpanSet::from_iter(spans.iter().copied()));
    }

    /// Lists the private mappings, or none if the tracking needs no registration.
    fn private_mappings(&self) -> io::Result<Vec<Span>> {
        if !self.is_write_tracked() || self.uses_soft_dirty() {
            return Ok(Vec::new());
        }
        // The names are those of the vDSO, its data and the vsyscall page.
        let private = vm::maps(self.process.pid)?.into_iter().filter(|own| !own.shared && !own.name.starts_with(b"[v"));
        Ok(private.map(|mapping| Span { start: mapping.start, end: mapping.end }).collect())
    }
}

/// Registers adjacent mappings in one call, or one by one if that fails. Returns those that the kernel has refused.
fn register_adjacent(spans: &[Span], mut register: impl FnMut(u64, u64) -> bool) -> Vec<Span> {
    let mut refused = Vec::new();
    for adjacent in spans.chunk_by(|left, right| left.end == right.start) {
        if !matches!(adjacent, [first, .., last] if register(first.start, last.end)) {
            refused.extend(adjacent.iter().filter(|span| !register(span.start, span.end)));
        }
    }
    refused
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn adjacent_mappings_share_a_call_unless_one_is_refused() {
        let spans = [1, 2, 3, 5, 7, 8].map(|start| Span { start, end: start + 1 });
        let mut calls = Vec::new();
        let refused = register_adjacent(&spans, |start, end| {
            calls.push(start..end);
            !(start..end).contains(&7)
        });
        assert_eq!(calls, [1..4, 5..6, 7..9, 7..8, 8..9]);
        assert_eq!(refused, [Span { start: 7, end: 8 }]);
    }
}
