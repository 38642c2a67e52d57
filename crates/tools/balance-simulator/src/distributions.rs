//! The distributions from which a simulation draws.

use std::ops::Range;

use fastrand::Rng;

pub(crate) trait Distributions {
    fn within(&mut self, range: Range<f64>) -> f64;

    fn chance(&mut self, probability: f64) -> bool {
        self.within(0.0..1.0) < probability
    }

    /// The probability of a number above x is proportional to 1/x.
    fn heavy_tailed(&mut self, range: Range<f64>) -> f64 {
        (range.start / self.within(0.0..1.0)).min(range.end)
    }
}

impl Distributions for Rng {
    fn within(&mut self, range: Range<f64>) -> f64 {
        range.start + (range.end - range.start) * self.f64()
    }
}
