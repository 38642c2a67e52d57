//! The measures of memory ushering: how much memory a node keeps free, and how fast its use grows.

use crate::policy::{Demand, Host, Motive};

/// The least reserve of a node that can afford it. A migration needs memory itself.
const RESERVE_MIN_BYTES: u64 = 64 << 20;
/// The number of periods over which growth is measured.
const PERIODS: usize = 10;

/// A node is short of memory if it has less than this available.
pub fn reserve(total_bytes: u64) -> u64 {
    (total_bytes / 16).max(RESERVE_MIN_BYTES.min(total_bytes / 8))
}

/// Whether a node keeps more than its reserve with the job, so that it won't have to shed a job in turn.
pub fn has_room(target: &Host, job: &Demand, motive: Motive) -> bool {
    let reserve = reserve(target.memory_total_bytes);
    let kept = reserve + if motive.is_urgent() { reserve / 4 } else { reserve };
    target.memory_available_bytes > job.memory_bytes.saturating_add(kept)
}

/// The changes of an amount of memory in the last periods, the newest first.
#[derive(Debug, Clone, Copy, Default)]
pub struct Growth([i64; PERIODS]);

impl Growth {
    /// Adds the change of one period.
    pub fn push(&mut self, bytes: i64) {
        self.0.rotate_right(1);
        self.0[0] = bytes;
    }

    /// The lasting growth in bytes per period: that of the last two periods, or the mean without the largest step. A
    /// single large allocation is no trend.
    pub fn rate(&self) -> u64 {
        let sum = self.0.iter().fold(0_i64, |sum, bytes| sum.saturating_add(*bytes));
        let mean = sum.saturating_sub(self.0.into_iter().max().unwrap_or(0)) / (PERIODS as i64 - 1);
        u64::try_from(mean.max(self.0[0].min(self.0[1]))).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_lasting_growth_is_a_trend() {
        let rate = |changes: &[i64]| {
            let mut growth = Growth::default();
            changes.iter().for_each(|bytes| growth.push(*bytes));
            growth.rate()
        };
        assert_eq!([rate(&[900]), rate(&[90, -90, 90, -90, 90]), rate(&[i64::MIN; 3])], [0; 3]);
        assert_eq!([rate(&[50, 50]), rate(&[90, 0, 0, 90, 0, 0, 90, 0])], [50, 20]);
    }
}
