//! One address space on the target: its userfaultfd, its missing pages, and the faults that wait for them.
//!
//! The kernel accepts a page only while no event is unread. So if events are read and pages supplied under one lock,
//! every accepted page was placed according to an up-to-date map.

use std::collections::BTreeSet;
use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use checkpoint_model::ranges::{Span, SpanSet};
use sys::memory::missing::{Event, FaultHandler, Refusal};

use super::PAGE;
use super::page_map::PageMap;

/// The most events that are read in a row, so that a busy process can't starve the others.
const EVENTS_AT_ONCE: usize = 64;

/// See the module documentation.
#[derive(Debug)]
pub struct Space {
    /// The process on the source that has its pages.
    pub(super) process: u32,
    handler: FaultHandler,
    map: PageMap,
    /// The addresses of unresolved faults.
    waiting: BTreeSet<u64>,
    is_gone: bool,
}

impl Space {
    /// Takes over an address space whose `areas` are registered with `handler`, and lack the `missing` pages.
    pub fn new(process: u32, handler: FaultHandler, areas: &[Span], missing: &SpanSet) -> Space {
        Space { process, handler, map: PageMap::new(areas, missing), waiting: BTreeSet::new(), is_gone: false }
    }

    /// Whether its userfaultfd may be closed.
    pub(super) fn is_finished(&self) -> bool {
        self.is_gone || self.map.is_complete()
    }

    /// The missing pages among `origins`.
    pub(super) fn lacks(&self, origins: Span) -> impl Iterator<Item = Span> {
        self.map.lacks(origins).filter(|_| !self.is_gone)
    }

    /// Reads and applies the pending events. Adds the address spaces of new children to `children`, even on failure.
    pub(super) fn read_events(&mut self, children: &mut Vec<Space>) -> io::Result<()> {
        for _ in 0..EVENTS_AT_ONCE {
            match self.handler.next_event()? {
                None => break,
                Some(Event::Fault { address }) => _ = self.waiting.insert(address),
                Some(Event::Fork(handler)) => {
                    let mut child = Space { handler, map: self.map.fork(), waiting: BTreeSet::new(), ..*self };
                    let settled = child.try_settle();
                    children.push(child);
                    settled?;
                }
                Some(Event::Remap { from, to, length }) => self.map.remap(Span { start: from, end: from + length }, to),
                Some(Event::Remove { start, end }) => self.map.remove(Span { start, end }),
                Some(Event::Unmap { start, end }) => self.map.unmap(Span { start, end }),
            }
        }
        self.try_settle()
    }

    /// Resolves the faults on pages that aren't missing. Calls `fetch` with the origins from each other fault on.
    pub(super) fn resolve_faults(&mut self, mut fetch: impl FnMut(Span)) -> io::Result<()> {
        for address in std::mem::take(&mut self.waiting) {
            if let Some(origins) = self.map.origins_at(address) {
                self.waiting.insert(address);
                fetch(origins);
            } else if let Err(refusal) = self.handler.zero(address) {
                self.note(refusal)?;
                // If the page is still absent, the thread faults again.
                self.handler.wake(address)?;
            }
        }
        Ok(())
    }

    /// Supplies the missing pages among `origins`, whose content is `data`. If some still lack afterwards, the
    /// mappings are changing: read the events, and retry.
    pub(super) fn supply(&mut self, origins: Span, data: &[u8]) -> io::Result<()> {
        self.try_supply(origins, data).or_else(|refusal| self.note(refusal))
    }

    /// Detects an exit or execve(2), for which there is no event.
    pub(super) fn check_alive(&mut self) -> io::Result<()> {
        self.handler.check_settled().or_else(|refusal| self.note(refusal))
    }

    fn try_supply(&mut self, origins: Span, data: &[u8]) -> Result<(), Refusal> {
        self.settle()?;
        let mut most = origins.length();
        while let Some((run, address)) = self.map.first_place(origins) {
            let (offset, length) = (run.start - origins.start, run.length().min(most));
            let done = match self.handler.copy(address, &data[offset as usize..(offset + length) as usize]) {
                Ok(done) => done,
                // The run may span several mappings.
                Err(Refusal::Unregistered) if length > PAGE => {
                    most = length / PAGE / 2 * PAGE;
                    continue;
                }
                Err(Refusal::Unregistered) => self.handler.check_settled().map(|()| PAGE)?,
                Err(Refusal::Present) => PAGE,
                Err(refusal) => return Err(refusal),
            };
            self.map.remove(Span { start: address, end: address + done });
            most = (2 * most).min(origins.length());
        }
        Ok(())
    }

    fn try_settle(&mut self) -> io::Result<()> {
        self.settle().or_else(|refusal| self.note(refusal))
    }

    fn settle(&mut self) -> Result<(), Refusal> {
        if self.map.is_settled() {
            return Ok(());
        }
        let handler = &self.handler;
        handler.check_settled()?;
        // A range that has just been moved also counts as unregistered, so confirm that no event is due.
        self.map
            .settle(|span| Ok(handler.is_registered(span.start, span.end)? || handler.check_settled().map(|()| false)?))
    }

    fn note(&mut self, refusal: Refusal) -> io::Result<()> {
        match refusal {
            Refusal::Failed(error) => return Err(error),
            Refusal::Gone => self.is_gone = true,
            _ => {}
        }
        Ok(())
    }
}

impl AsFd for Space {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.handler.as_fd()
    }
}
