//! The missing pages of one address space, followed through the changes to its mappings. It makes no system calls.
//!
//! A page's *origin* is its address on the source. mremap(2) changes its address, but not its origin.
//!
//! The kernel queues an event only after it has unlocked the address space, so the events of different threads can
//! arrive in any order. That matters if one thread moves memory to addresses that another has just vacated: applied
//! literally, the late event would drop the moved pages. The map therefore keeps the previous occupant until its event
//! arrives, or until [`PageMap::settle`] says that none is outstanding.

#[cfg(test)]
mod tests;

use checkpoint_model::ranges::{Span, SpanSet};

use super::PAGE;
use super::intervals::Intervals;

/// What to add to an address, with wrapping, to get its origin. `None` for memory that was mapped on the target.
type Offset = Option<u64>;

/// See the module documentation.
#[derive(Debug, Clone)]
pub(super) struct PageMap {
    /// The origins of the missing pages.
    missing: Intervals,
    /// The ranges that are known to be mapped. A mapping grows without an event, so there may be more.
    mapped: Intervals<Offset>,
    /// Ranges that a move has landed on, and whose own events are outstanding; the oldest first.
    displaced: Vec<Intervals<Offset>>,
    /// The destinations of moves since the map last settled.
    arrived: Vec<Span>,
    /// The sources of moves, for each of which the kernel also reports an unmapping.
    vacated: Vec<Span>,
    /// Whether `mapped` may list ranges that are no longer mapped.
    is_doubtful: bool,
}

impl PageMap {
    /// A map in which each page is at its origin. The `areas` are disjoint, and contain all `missing` pages.
    pub fn new(areas: &[Span], missing: &SpanSet) -> PageMap {
        PageMap {
            missing: Intervals::of(missing.spans()),
            mapped: areas.iter().map(|area| (*area, Some(0))).collect(),
            displaced: Vec::new(),
            arrived: Vec::new(),
            vacated: Vec::new(),
            is_doubtful: false,
        }
    }

    /// Whether no page is missing.
    pub fn is_complete(&self) -> bool {
        self.missing.is_empty()
    }

    /// The origins of the missing pages that are consecutive from `address` on; `None` if that page isn't missing.
    pub fn origins_at(&self, address: u64) -> Option<Span> {
        let (range, offset) = self.mapped.within(Span { start: address, end: u64::MAX }).next()?;
        let origins = shift(range, offset.filter(|_| range.start == address)?);
        self.missing.spans(origins).next().filter(|run| run.start == origins.start)
    }

    /// The missing pages among `origins`.
    pub fn lacks(&self, origins: Span) -> impl Iterator<Item = Span> {
        self.missing.spans(origins)
    }

    /// The first run of missing pages among `origins`, with its current address.
    pub fn first_place(&self, origins: Span) -> Option<(Span, u64)> {
        let run = self.lacks(origins).next()?;
        let holds_run = |(range, offset): (Span, Offset)| {
            let part = shift(range, offset?).overlap(run)?;
            Some((part, part.start.wrapping_sub(offset?)))
        };
        // Most pages are still at their origin.
        self.mapped.within(run).find_map(holds_run).or_else(|| self.mapped.iter().find_map(holds_run))
    }

    /// Records that the pages at these addresses are no longer missing: they were supplied or discarded.
    pub fn remove(&mut self, span: Span) {
        let ranges: Vec<_> = self.mapped.within(span).collect();
        self.forget(ranges);
    }

    /// Applies an unmapping.
    pub fn unmap(&mut self, span: Span) {
        if let Some(index) = self.vacated.iter().position(|vacated| *vacated == span) {
            self.vacated.swap_remove(index);
            // After MREMAP_DONTUNMAP, this may have been a separate call.
            self.is_doubtful |= self.mapped.within(span).next().is_some();
            return;
        }
        let ranges = self.take(span);
        self.forget(ranges);
    }

    /// Applies a move of `from` to the address `to`.
    pub fn remap(&mut self, from: Span, to: u64) {
        let distance = to.wrapping_sub(from.start);
        let (ranges, destination) = (self.take(from), shift(from, distance));
        let mut previous = self.mapped.insert(destination, None);
        if self.is_doubtful {
            // The range may be long gone, and would then absorb the next event for the arrival.
            previous.retain(|(range, offset)| offset.is_some_and(|by| self.lacks(shift(*range, by)).next().is_some()));
        }
        if !previous.is_empty() {
            self.displaced.push(previous.into_iter().collect());
        }
        for (range, offset) in ranges {
            self.mapped.insert(shift(range, distance), offset.map(|offset| offset.wrapping_sub(distance)));
        }
        self.vacated.push(from);
        self.arrived.push(destination);
    }

    /// The map of a child that was just forked. It lacks the `MADV_DONTFORK` ranges, which only
    /// [`PageMap::settle`] finds.
    pub fn fork(&self) -> PageMap {
        let mut child = PageMap { is_doubtful: true, ..self.clone() };
        child.expect_no_events();
        child
    }

    /// Whether [`PageMap::settle`] would change nothing.
    pub fn is_settled(&self) -> bool {
        !self.is_doubtful && self.displaced.is_empty() && self.arrived.is_empty() && self.vacated.is_empty()
    }

    /// Records that no event is outstanding. If there is doubt, `is_mapped` is asked whether ranges lie within one
    /// mapping.
    pub fn settle<E>(&mut self, mut is_mapped: impl FnMut(Span) -> Result<bool, E>) -> Result<(), E> {
        self.expect_no_events();
        if !self.is_doubtful {
            return Ok(());
        }
        for (range, offset) in Vec::from_iter(self.mapped.iter()) {
            if is_mapped(range)? {
                continue;
            }
            // Search only the missing pages, because a range may reserve terabytes.
            let runs = offset.map(|by| self.lacks(shift(range, by)).map(move |run| shift(run, by.wrapping_neg())));
            let (mut unknown, mut kept, mut gone) = (Vec::from_iter(runs.into_iter().flatten()), vec![], vec![]);
            while let Some(run) = unknown.pop() {
                let middle = run.start + run.length() / PAGE / 2 * PAGE;
                if is_mapped(run)? {
                    kept.push(run);
                } else if middle == run.start {
                    gone.push((run, offset));
                } else {
                    unknown.extend([Span { end: middle, ..run }, Span { start: middle, ..run }]);
                }
            }
            self.forget(gone);
            self.mapped.cut(range);
            for run in kept {
                self.mapped.insert(run, offset);
            }
        }
        self.is_doubtful = false;
        Ok(())
    }

    fn expect_no_events(&mut self) {
        for layer in std::mem::take(&mut self.displaced) {
            self.forget(layer.iter());
        }
        self.arrived.clear();
        self.vacated.clear();
    }

    /// Removes the ranges to which an event for `span` refers: for each address, its oldest occupant.
    fn take(&mut self, span: Span) -> Vec<(Span, Offset)> {
        let (mut rest, mut taken) = (Intervals::of(&[span]), Vec::new());
        for layer in &mut self.displaced {
            for part in Vec::from_iter(rest.spans(span)) {
                for (range, offset) in layer.cut(part) {
                    rest.cut(range);
                    taken.push((range, offset));
                }
            }
        }
        self.displaced.retain(|layer| !layer.is_empty());
        // An event that begins below a recent arrival is for an older mapping, which had grown there unnoticed.
        for arrival in self.arrived.iter().filter(|arrival| span.start < arrival.start) {
            self.is_doubtful |= !rest.cut(*arrival).is_empty();
        }
        for part in rest.spans(span) {
            taken.extend(self.mapped.cut(part));
            self.arrived.retain(|arrival| !(part.start..part.end).contains(&arrival.start));
        }
        taken
    }

    fn forget(&mut self, ranges: impl IntoIterator<Item = (Span, Offset)>) {
        for origins in ranges.into_iter().filter_map(|(range, offset)| Some(shift(range, offset?))) {
            self.missing.cut(origins);
        }
    }
}

fn shift(span: Span, by: u64) -> Span {
    Span { start: span.start.wrapping_add(by), end: span.end.wrapping_add(by) }
}
