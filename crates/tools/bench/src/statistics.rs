//! Statistics over rounds.

use serde::{Deserialize, Serialize};

/// The median and range of a value over all rounds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
}

impl Spread {
    /// Panics if `figures` is empty.
    pub(crate) fn of(mut figures: Vec<f64>) -> Spread {
        figures.sort_by(f64::total_cmp);
        let middle = figures.len() / 2;
        let median =
            if figures.len() % 2 == 1 { figures[middle] } else { f64::midpoint(figures[middle - 1], figures[middle]) };
        Spread { median: rounded(median), min: rounded(figures[0]), max: rounded(figures[figures.len() - 1]) }
    }
}

/// A median with its 95% confidence interval.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) struct Estimate {
    pub(crate) median: f64,
    /// `None` with fewer than six samples.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) interval: Option<[f64; 2]>,
}

impl Estimate {
    /// The interval lies between two of the samples, so it assumes nothing about their distribution: each sample is
    /// below the true median with a probability of one half.
    pub(crate) fn of(mut samples: Vec<f64>) -> Option<Estimate> {
        samples.sort_by(f64::total_cmp);
        let count = samples.len();
        // The logarithm of the probability that exactly `outside` samples are below the median.
        let (mut logarithm, mut tail, mut outside) = (-(count as f64) * std::f64::consts::LN_2, 0.0, 0);
        while tail + logarithm.exp() <= 0.025 {
            tail += logarithm.exp();
            outside += 1;
            logarithm += ((count + 1 - outside) as f64 / outside as f64).ln();
        }
        let interval = (outside > 0).then(|| [samples[outside - 1], samples[count - outside]].map(rounded));
        (count > 0).then(|| Estimate { median: Spread::of(samples).median, interval })
    }

    /// Whether the interval differs from the median by at most this fraction of it.
    pub(crate) fn is_within(&self, fraction: f64) -> bool {
        self.interval.is_some_and(|ends| ends.iter().all(|end| (end - self.median).abs() <= self.median * fraction))
    }
}

impl std::fmt::Display for Estimate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:.2}", self.median)?;
        self.interval.map_or(Ok(()), |[low, high]| write!(f, " ({low:.2}–{high:.2})"))
    }
}

/// Rounds to three decimals.
pub(crate) fn rounded(figure: f64) -> f64 {
    (figure * 1000.0).round() / 1000.0
}

/// The nearest-rank quantile `share` (0 to 1) of sorted values, or zero if there are none.
pub(crate) fn quantile(sorted: &[u32], share: f64) -> u32 {
    // Counts of samples are far below 2^52, and the rank is within the slice.
    #[allow(clippy::cast_precision_loss, clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    let rank = (sorted.len() as f64 * share).ceil() as usize;
    sorted.get(rank.clamp(1, sorted.len().max(1)) - 1).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spread_has_median_min_and_max() {
        assert_eq!(Spread::of(vec![3.0, 1.0, 2.0]), Spread { median: 2.0, min: 1.0, max: 3.0 });
        assert_eq!(Spread::of(vec![4.0, 1.0, 2.0, 3.0]), Spread { median: 2.5, min: 1.0, max: 4.0 });
        assert_eq!(Spread::of(vec![1.23456]), Spread { median: 1.235, min: 1.235, max: 1.235 });
    }

    /// The ranks are those of the published tables of the sign test.
    #[test]
    fn the_interval_of_a_median_lies_between_known_ranks() {
        let ranks = |count: u32| Estimate::of((1..=count).rev().map(f64::from).collect()).and_then(|it| it.interval);
        assert_eq!([0, 5].map(ranks), [None; 2]);
        let expected = [[1.0, 6.0], [2.0, 8.0], [6.0, 15.0], [40.0, 61.0], [956.0, 1045.0]];
        assert_eq!([6, 9, 20, 100, 2000].map(ranks), expected.map(Some));
    }

    #[test]
    fn quantiles_use_the_nearest_rank() {
        let sorted: Vec<u32> = (1..=100).collect();
        assert_eq!([0.0, 0.5, 0.99, 1.0].map(|share| quantile(&sorted, share)), [1, 50, 99, 100]);
        assert_eq!(quantile(&[7], 0.99), 7);
        assert_eq!(quantile(&[], 0.5), 0);
    }
}
