//! The ancestry of a volume's data, which orders two copies without the store.
//!
//! Times alone can't order them. After a failover at 12:01 to a copy from 12:00, a job that was only cut off may write to
//! its old copy until 12:05. That copy is then the newer one by the clock, but it lacks everything that the replacement
//! has written, and each has writes that the other lacks. So a start on an old copy begins a new *generation*, and
//! records up to which time it has the writes of the earlier ones.

use serde::{Deserialize, Serialize};

/// How many ancestors a lineage keeps. A copy of an earlier one counts as diverged.
const ANCESTORS_MAX: usize = 32;

/// The generations whose writes some data has. A generation begins when a stale copy becomes the current one.
///
/// ```text
/// generation 0    ---------+-----x          its node is lost at x
///                           \
/// generation 900             ~~~~~~~~+----  ancestors: [(0, the time of the left +)]
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// 0 for a new volume, and otherwise the time of its beginning in milliseconds since 1970. It exceeds those of its
    /// ancestors whatever the clocks say, and those that a restored store has lost as far as the clocks agree.
    pub generation: u64,
    /// The earlier generations, the oldest first, each with the time up to which the data has its writes.
    pub ancestors: Vec<(u64, u64)>,
}

impl Lineage {
    /// The generation that begins on the data that this one had at `as_of_ms`, and that takes the place of `replaced`.
    #[must_use]
    pub fn fork(&self, as_of_ms: u64, replaced: &Lineage, now_ms: u64) -> Lineage {
        let skipped = (self.ancestors.len() + 1).saturating_sub(ANCESTORS_MAX);
        Lineage {
            ancestors: self.until(as_of_ms).skip(skipped).collect(),
            ..Lineage::unrelated(if self.generation > replaced.generation { self } else { replaced }, now_ms)
        }
    }

    /// A generation whose data has no known relation to any other copy, and that takes the place of `replaced`.
    pub(super) fn unrelated(replaced: &Lineage, now_ms: u64) -> Lineage {
        Lineage { generation: replaced.generation.saturating_add(1).max(now_ms), ancestors: Vec::new() }
    }

    /// Whether this lineage has all writes that `other` had at `as_of_ms`.
    pub fn contains(&self, other: &Lineage, as_of_ms: u64) -> bool {
        self.end_of(other.generation).is_some_and(|end_ms| as_of_ms <= end_ms)
    }

    /// The time before which the data that `other` had at `as_of_ms` has all writes of this lineage. `None` if the two
    /// have no generation in common.
    pub fn shared_until_ms(&self, other: &Lineage, as_of_ms: u64) -> Option<u64> {
        let common = other.until(as_of_ms).filter_map(|(it, end_ms)| Some((it, end_ms, self.end_of(it)?)));
        let (generation, their_end_ms, our_end_ms) = common.last()?;
        let next = self.until(u64::MAX).map(|(it, _)| it).find(|it| *it > generation);
        Some(if their_end_ms < our_end_ms { their_end_ms } else { next.unwrap_or(u64::MAX).min(as_of_ms) })
    }

    fn end_of(&self, generation: u64) -> Option<u64> {
        self.until(u64::MAX).find_map(|(it, end_ms)| (it == generation).then_some(end_ms))
    }

    /// All generations, each with the end of its writes in the data of `as_of_ms`.
    fn until(&self, as_of_ms: u64) -> impl Iterator<Item = (u64, u64)> {
        let all = self.ancestors.iter().copied().chain([(self.generation, u64::MAX)]);
        all.map(move |(generation, end_ms)| (generation, end_ms.min(as_of_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fork_contains_its_origin_up_to_the_copy_on_which_it_began() {
        let first = Lineage::default();
        let second = first.fork(500, &first, 900);
        assert_eq!([400, 500, 501].map(|it| second.contains(&first, it)), [true, true, false]);
        assert!(!first.contains(&second, 1000));
    }

    #[test]
    fn a_run_that_outlives_its_replacement_looks_no_newer_than_that_start() {
        let first = Lineage::default();
        let second = first.fork(500, &first, 900);
        assert_eq!([400, 700, 2000].map(|it| second.shared_until_ms(&first, it)), [400, 700, 900].map(Some));
        assert_eq!(first.shared_until_ms(&second, 2000), Some(500));
    }

    #[test]
    fn siblings_share_only_their_origin() {
        let first = Lineage::default();
        let second = first.fork(500, &first, 900);
        let third = first.fork(700, &second, 1500);
        assert!(!third.contains(&second, 1000) && !second.contains(&third, 1600));
        assert_eq!(third.shared_until_ms(&second, 1000), Some(500));
        assert_eq!(Lineage::unrelated(&third, 2000).shared_until_ms(&third, 1600), None);
    }

    #[test]
    fn generations_rise_while_the_clock_is_behind_and_ancestors_are_bounded() {
        let last = (0..100).fold(Lineage::default(), |it, _| it.fork(0, &it, 0));
        assert_eq!((last.generation, last.ancestors.len()), (100, ANCESTORS_MAX));
        assert_eq!(last.ancestors.last(), Some(&(99, 0)));
    }
}
