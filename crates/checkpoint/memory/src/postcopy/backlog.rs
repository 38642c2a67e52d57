//! Decides which pages to request next. It makes no system calls.
//!
//! Each missing page is requested in the background exactly once, unless it has arrived or no process needs it any
//! more. A fault requests its page again, so that it never waits behind the background requests.

use std::collections::{BTreeMap, VecDeque};

use checkpoint_model::ranges::{Span, SpanSet};

use super::intervals::Intervals;

/// The most bytes that a fault requests. Programs tend to access the following pages next.
const FAULT_BYTES: u64 = 32 << 10;

/// Consecutive pages that the target wants from the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageRequest {
    /// The PID in the job at the time of the pause.
    pub process: u32,
    /// The addresses at the time of the pause.
    pub span: Span,
}

impl PageRequest {
    /// The most bytes in a request.
    pub const MAX_BYTES: u64 = 128 << 10;

    /// A request for `length` bytes at `address`; `None` if they are too many.
    #[must_use]
    pub fn new(process: u32, address: u64, length: u64) -> Option<PageRequest> {
        let end = address.checked_add(length).filter(|_| length <= PageRequest::MAX_BYTES)?;
        Some(PageRequest { process, span: Span { start: address, end } })
    }
}

/// How urgent a request is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Priority {
    /// A thread waits for the first page.
    Fault,
    /// No thread waits for the pages yet.
    Background,
}

/// See the module documentation.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    /// By process, the pages that are still to be requested in the background.
    unrequested: BTreeMap<u32, Intervals>,
    /// The process and address at which the background requests continue: behind the latest fault.
    cursor: (u32, u64),
    /// The requests of faults that haven't been handed out.
    urgent: VecDeque<PageRequest>,
    /// By process, the pages that faults have requested and that haven't arrived.
    awaited: BTreeMap<u32, Intervals>,
}

impl Backlog {
    pub fn add(&mut self, process: u32, missing: &SpanSet) {
        self.unrequested.insert(process, Intervals::of(missing.spans()));
    }

    /// Records a fault on the first of these missing pages. Returns whether that caused a request.
    pub fn add_fault(&mut self, process: u32, missing: Span) -> bool {
        let mut span = Span { end: missing.end.min(missing.start + FAULT_BYTES), ..missing };
        let awaited = self.awaited.entry(process).or_default();
        span.end = awaited.spans(span).next().map_or(span.end, |requested| requested.start);
        if span.start == span.end {
            return false;
        }
        awaited.insert(span, ());
        self.unrequested.entry(process).or_default().cut(span);
        self.urgent.push_back(PageRequest { process, span });
        self.cursor = (process, span.end);
        true
    }

    pub fn next_fault(&mut self) -> Option<PageRequest> {
        self.urgent.pop_front()
    }

    pub fn next_in_background(&mut self) -> Option<PageRequest> {
        let first_from = |(from, address): (u32, u64)| {
            self.unrequested.range(from..).find_map(|(&process, pages)| {
                let start = if process == from { address } else { 0 };
                Some((process, pages.spans(Span { start, end: u64::MAX }).next()?))
            })
        };
        let (process, run) = first_from(self.cursor).or_else(|| first_from((0, 0)))?;
        let span = Span { end: run.end.min(run.start + PageRequest::MAX_BYTES), ..run };
        self.unrequested.entry(process).or_default().cut(span);
        self.cursor = (process, span.end);
        Some(PageRequest { process, span })
    }

    /// Records that the pages of a request have been supplied to every process.
    pub fn arrived(&mut self, request: PageRequest) {
        self.awaited.entry(request.process).or_default().cut(request.span);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_page_is_requested_once_and_the_background_follows_a_fault() {
        let all = Span { start: 0, end: 4 << 20 };
        let mut backlog = Backlog::default();
        backlog.add(2, &SpanSet::from_iter([all]));
        assert!(backlog.add_fault(2, Span { start: 1 << 20, ..all }));
        assert!(!backlog.add_fault(2, Span { start: (1 << 20) + 4096, ..all }));
        let mut spans = vec![backlog.next_fault().unwrap().span];
        assert_eq!(backlog.next_fault(), None);
        spans.extend(std::iter::from_fn(|| backlog.next_in_background()).map(|request| request.span));
        assert_eq!(spans[1].start, spans[0].end);
        assert_eq!(spans.iter().map(|span| span.length()).sum::<u64>(), all.length());
        assert_eq!(SpanSet::from_iter(spans).spans(), [all]);
    }
}
