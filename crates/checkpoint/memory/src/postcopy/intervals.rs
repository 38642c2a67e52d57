//! Disjoint address ranges with a value each. Unlike in a [`SpanSet`](checkpoint_model::ranges::SpanSet), a change
//! anywhere takes logarithmic time.
//!
//! The rangemap crate doesn't fit, because it merges adjacent ranges of equal value. The page map needs the borders
//! between mappings: it asks the kernel whether a range still lies within one mapping.

use std::collections::BTreeMap;

use checkpoint_model::ranges::Span;

/// Each address has at most one value. Adjacent ranges aren't merged.
#[derive(Debug, Clone)]
pub(super) struct Intervals<T = ()> {
    /// The end and the value of each range, by its start.
    ranges: BTreeMap<u64, (u64, T)>,
}

impl<T> Default for Intervals<T> {
    fn default() -> Self {
        Intervals { ranges: BTreeMap::new() }
    }
}

impl<T: Copy> Intervals<T> {
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// All ranges, ascending.
    pub fn iter(&self) -> impl Iterator<Item = (Span, T)> {
        self.ranges.iter().map(|(&start, &(end, value))| (Span { start, end }, value))
    }

    /// The parts of the ranges that lie within `span`, ascending.
    pub fn within(&self, span: Span) -> impl Iterator<Item = (Span, T)> {
        let first = self.ranges.range(..=span.start).next_back().map_or(span.start, |(start, _)| *start);
        let candidates = self.ranges.range(first..).take_while(move |(start, _)| **start < span.end);
        candidates.filter_map(move |(&start, &(end, value))| Some((Span { start, end }.overlap(span)?, value)))
    }

    /// Removes and returns the parts within `span`.
    pub fn cut(&mut self, span: Span) -> Vec<(Span, T)> {
        let parts: Vec<_> = self.within(span).collect();
        for (part, _) in &parts {
            let Some((&start, &(end, value))) = self.ranges.range(..=part.start).next_back() else { continue };
            self.ranges.remove(&start);
            let rest = [(start, part.start), (part.end, end)].into_iter().filter(|(start, end)| start < end);
            self.ranges.extend(rest.map(|(start, end)| (start, (end, value))));
        }
        parts
    }

    /// Sets the value of `span`, and returns the parts that it replaces.
    pub fn insert(&mut self, span: Span, value: T) -> Vec<(Span, T)> {
        let replaced = self.cut(span);
        if span.start < span.end {
            self.ranges.insert(span.start, (span.end, value));
        }
        replaced
    }
}

impl Intervals {
    /// The set of these disjoint spans.
    pub fn of(spans: &[Span]) -> Intervals {
        spans.iter().map(|span| (*span, ())).collect()
    }

    /// The spans within `span`, ascending.
    pub fn spans(&self, span: Span) -> impl Iterator<Item = Span> {
        self.within(span).map(|(part, ())| part)
    }
}

/// The spans must be disjoint.
impl<T> FromIterator<(Span, T)> for Intervals<T> {
    fn from_iter<I: IntoIterator<Item = (Span, T)>>(ranges: I) -> Self {
        Intervals { ranges: ranges.into_iter().map(|(span, value)| (span.start, (span.end, value))).collect() }
    }
}
