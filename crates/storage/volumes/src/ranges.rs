//! Sets of byte ranges.

use std::collections::BTreeMap;
use std::ops::Range;

/// All bytes that a file can have.
pub(crate) const WHOLE: Range<u64> = 0..u64::MAX;

/// Ranges that neither overlap nor touch, as their ends by their starts.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    pub fn insert(&mut self, Range { mut start, mut end }: Range<u64>) {
        if start >= end {
            return;
        }
        while let Some((&first, &last)) = self.0.range(..=end).next_back().filter(|(_, last)| **last >= start) {
            self.0.remove(&first);
            (start, end) = (start.min(first), end.max(last));
        }
        self.0.insert(start, end);
    }

    /// Returns how many bytes it has removed.
    pub fn remove(&mut self, Range { start, end }: Range<u64>) -> u64 {
        let mut removed = 0;
        while let Some((&first, &last)) = self.0.range(..end).next_back().filter(|(_, last)| start < end.min(**last)) {
            self.0.remove(&first);
            self.0.extend([(first, start), (end, last)].into_iter().filter(|(from, to)| from < to));
            removed += last.min(end) - first.max(start);
        }
        removed
    }

    /// The number of separate ranges.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn is_whole(&self) -> bool {
        self.0.get(&WHOLE.start) == Some(&WHOLE.end)
    }

    /// The ranges, ascending.
    pub fn iter(&self) -> impl Iterator<Item = Range<u64>> {
        self.0.iter().map(|(start, end)| *start..*end)
    }

    /// The blocks that the ranges touch in a file of this size. The last block ends with the file.
    pub fn blocks(&self, block_bytes: u64, size: u64) -> Vec<Range<u64>> {
        let mut blocks = Ranges::default();
        for Range { start, end } in self.iter() {
            blocks.insert(start / block_bytes * block_bytes..end.min(size).next_multiple_of(block_bytes).min(size));
        }
        blocks.iter().collect()
    }
}

impl Extend<Range<u64>> for Ranges {
    fn extend<I: IntoIterator<Item = Range<u64>>>(&mut self, ranges: I) {
        ranges.into_iter().for_each(|range| self.insert(range));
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
}
