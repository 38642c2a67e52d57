//! Decides how many net threads a job should have, from the time that they are busy.

use std::ops::RangeInclusive;

/// The number of threads doubles when they are this busy on average.
const GROW_AT: f64 = 0.75;
/// It shrinks to a number at which they would be at most this busy.
const SHRINK_TO: f64 = 0.5;
/// The number of consecutive measurements that must allow shrinking.
const SHRINK_AFTER: u8 = 10;

/// The wanted number of threads, including the main one.
#[derive(Debug)]
pub(super) struct Scaling {
    range: RangeInclusive<usize>,
    wanted: usize,
    /// The number of consecutive measurements that allowed shrinking, and the most threads that one of them needed.
    quiet: (u8, usize),
}

impl Scaling {
    /// Starts with `wanted` threads, once [`Scaling::set_range`] allows them.
    pub(super) fn new(wanted: usize) -> Scaling {
        Scaling { range: 1..=1, wanted, quiet: (0, 0) }
    }

    pub(super) fn set_range(&mut self, range: RangeInclusive<usize>) {
        self.range = range;
    }

    pub(super) fn wanted(&self) -> usize {
        self.wanted.clamp(*self.range.start(), *self.range.end())
    }

    /// Whether the load can change the number.
    pub(super) fn is_adaptive(&self) -> bool {
        self.range.start() < self.range.end()
    }

    /// Whether a lower load would lower the number.
    pub(super) fn can_shrink(&self) -> bool {
        self.wanted() > *self.range.start()
    }

    /// Records the sum of the threads' utilizations, each from 0 to 1, during the last interval.
    pub(super) fn measured(&mut self, load: f64) {
        self.wanted = self.wanted();
        let needed = (load / SHRINK_TO).ceil() as usize;
        self.quiet = if needed < self.wanted { (self.quiet.0 + 1, self.quiet.1.max(needed)) } else { (0, 0) };
        if load > GROW_AT * self.wanted as f64 {
            self.wanted *= 2;
        } else if self.quiet.0 == SHRINK_AFTER {
            (_, self.wanted) = std::mem::take(&mut self.quiet);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The number of threads after each measurement of a load that needs `demand` CPUs.
    fn follow(scaling: &mut Scaling, demand: f64, intervals: usize) -> Vec<usize> {
        let measure = |_| {
            scaling.measured(demand.min(scaling.wanted() as f64));
            scaling.wanted()
        };
        (0..intervals).map(measure).collect()
    }

    fn within(range: RangeInclusive<usize>) -> Scaling {
        Scaling { range, ..Scaling::new(1) }
    }

    #[test]
    fn the_number_grows_quickly_and_shrinks_slowly() {
        let mut scaling = within(1..=6);
        assert_eq!(follow(&mut scaling, 0.7, 3), [1, 1, 1]);
        assert_eq!(follow(&mut scaling, 20.0, 4), [2, 4, 6, 6]);
        assert_eq!(follow(&mut scaling, 1.2, 9), [6; 9]);
        assert_eq!(follow(&mut scaling, 0.0, 1), [3], "the highest recent load counts");
        assert_eq!(follow(&mut scaling, 0.0, 10).last(), Some(&1));
    }

    #[test]
    fn a_steady_load_gives_a_steady_number() {
        for tenths in 0..200 {
            let mut scaling = within(1..=16);
            let numbers = follow(&mut scaling, f64::from(tenths) / 10.0, 100);
            assert!(numbers[20..].iter().all(|number| *number == numbers[20]), "{tenths}: {numbers:?}");
        }
    }

    #[test]
    fn a_fixed_number_ignores_the_load() {
        let mut scaling = within(4..=4);
        assert_eq!([follow(&mut scaling, 0.0, 20), follow(&mut scaling, 9.0, 20)], [[4; 20]; 2]);
    }
}
