//! Memory whose content can be verified after any sequence of writes, for the downtime benchmark.
//!
//! The first word of each page counts the writes to that page, and the other words are a function of their position and
//! that count. A lost write therefore shows as a total that is too low, and a misplaced, torn or zeroed page as a wrong
//! word. The content is pseudorandom, so that it can't be compressed.

/// Bytes in a page.
pub const PAGE: usize = 4096;
const WORDS: usize = PAGE / 8;
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// Which pages are written, and how much of each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pattern {
    random: bool,
    whole_pages: bool,
}

impl Pattern {
    /// Pages are chosen at random or round-robin. A write replaces the whole page or only its first word.
    #[must_use]
    pub fn new(random: bool, whole_pages: bool) -> Pattern {
        Pattern { random, whole_pages }
    }
}

/// The memory and the state of its writer.
#[derive(Debug)]
pub struct Memory {
    words: Vec<u64>,
    /// Index of the first page-aligned word.
    start: usize,
    pages: usize,
    pattern: Pattern,
    writes: u64,
}

impl Memory {
    /// Allocates and fills `pages` pages.
    #[must_use]
    pub fn new(pages: usize, pattern: Pattern) -> Memory {
        let words = vec![0_u64; (pages + 1) * WORDS];
        let start = words.as_ptr().addr().wrapping_neg() % PAGE / 8;
        let mut memory = Memory { words, start, pages, pattern, writes: 0 };
        (0..pages).for_each(|index| fill(memory.page(index), index, 0));
        memory
    }

    /// The number of writes so far.
    #[must_use]
    pub fn writes(&self) -> u64 {
        self.writes
    }

    /// Writes to the next `count` pages.
    pub fn write(&mut self, count: usize) {
        let Pattern { random, whole_pages } = self.pattern;
        for _ in 0..if self.pages == 0 { 0 } else { count } {
            let choice = if random { mix(self.writes.wrapping_mul(GOLDEN_RATIO)) } else { self.writes };
            let index = (choice % self.pages as u64) as usize;
            let page = self.page(index);
            page[0] += 1;
            if whole_pages {
                fill(page, index, page[0]);
            }
            self.writes += 1;
        }
    }

    /// The number of pages with wrong content, plus the number of lost writes.
    pub fn errors(&mut self) -> u64 {
        let mut expected = [0; WORDS];
        let (mut wrong, mut writes) = (0, 0_u64);
        for index in 0..self.pages {
            let whole_pages = self.pattern.whole_pages;
            let page = self.page(index);
            fill(&mut expected, index, if whole_pages { page[0] } else { 0 });
            wrong += u64::from(page[1..] != expected[1..]);
            writes = writes.wrapping_add(page[0]);
        }
        wrong.saturating_add(self.writes.abs_diff(writes))
    }

    fn page(&mut self, index: usize) -> &mut [u64] {
        &mut self.words[self.start + index * WORDS..][..WORDS]
    }
}

/// Writes all words of a page but the first.
fn fill(page: &mut [u64], index: usize, version: u64) {
    let seed = mix((index as u64).wrapping_mul(GOLDEN_RATIO) ^ version);
    let mut state = seed;
    for word in &mut page[1..] {
        state = state.wrapping_add(GOLDEN_RATIO);
        *word = (state ^ (state >> 32)).wrapping_mul(seed | 0x4000_0000_0000_0001) ^ GOLDEN_RATIO;
    }
}

/// The finalizer of SplitMix64.
fn mix(mut word: u64) -> u64 {
    word = (word ^ (word >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    word = (word ^ (word >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    word ^ (word >> 31)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_zeroed_and_misplaced_pages_are_detected() {
        for (random, whole_pages) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut memory = Memory::new(4, Pattern::new(random, whole_pages));
            let stale = memory.page(0).to_vec();
            memory.write(100);
            let (current, other) = (memory.page(0).to_vec(), memory.page(1).to_vec());
            for damaged in [stale, vec![0; WORDS], other] {
                memory.page(0).copy_from_slice(&damaged);
                assert_ne!(memory.errors(), 0);
            }
            memory.page(0).copy_from_slice(&current);
            assert_eq!(memory.errors(), 0);
        }
    }
}
