//! Sets of byte ranges.

use std::ops::Range;

use rangemap::RangeSet;

/// All bytes that a file can have.
pub(crate) const WHOLE: Range<u64> = 0..u64::MAX;

/// Ranges that neither overlap nor touch. An empty or reversed range stands for no bytes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ranges(RangeSet<u64>);

impl Ranges {
    pub fn insert(&mut self, range: Range<u64>) {
        self.0.insert(range);
    }

    /// Returns how many bytes it has removed.
    pub fn remove(&mut self, range: Range<u64>) -> u64 {
        let removed = self.0.overlapping(&range).map(|it| it.end.min(range.end) - it.start.max(range.start)).sum();
        self.0.remove(range);
        removed
    }

    /// The number of separate ranges.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn is_whole(&self) -> bool {
        self.0.first() == Some(&WHOLE)
    }

    /// The ranges, ascending.
    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().cloned()
    }

    /// The blocks that the ranges touch in a file of this size. The last block ends with the file.
    pub fn blocks(&self, block_bytes: u64, size: u64) -> Vec<Range<u64>> {
        let widen = |Range { start, end }: Range<u64>| {
            start / block_bytes * block_bytes..end.min(size).next_multiple_of(block_bytes).min(size)
        };
        RangeSet::from_iter(self.iter().map(widen)).into_iter().collect()
    }
}

impl Extend<Range<u64>> for Ranges {
    fn extend<I: IntoIterator<Item = Range<u64>>>(&mut self, ranges: I) {
        self.0.extend(ranges);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_merge_and_widen_to_blocks() {
        let mut ranges = Ranges::default();
        ranges.extend([12..14, 1..2, 16..17, 14..16, 13..15, 5..5, 41..42, 58..u64::MAX]);
        assert_eq!(Vec::from_iter(ranges.iter()), [1..2, 12..17, 41..42, 58..u64::MAX]);
        // The file was truncated within the last block, whose hash therefore changes.
        assert_eq!(ranges.blocks(10, 58), [0..20, 40..58]);
        assert_eq!(ranges.blocks(10, 30), std::slice::from_ref(&(0..20)));
    }

    #[test]
    fn a_removal_counts_the_bytes_that_were_there() {
        let mut ranges = Ranges::default();
        ranges.extend([0..10, 20..30]);
        assert_eq!(ranges.remove(Range { start: 8, end: 2 }), 0);
        assert_eq!(ranges.remove(5..22), 7);
        assert_eq!(Vec::from_iter(ranges.iter()), [0..5, 22..30]);
    }
}
