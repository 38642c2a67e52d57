//! The measurements of all rounds, and the ratios between stacks.
//!
//! A ratio is formed within each round, so that a slow minute of the machine affects both of its terms.

use std::collections::BTreeMap;

use super::test::Test;
use crate::stack::Stack;
use crate::statistics::{Estimate, Spread};

/// The result of one measurement.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Figure {
    /// The result, in the test's unit.
    pub(super) value: f64,
    /// For latencies: the 99th percentile.
    pub(super) p99: Option<f64>,
    /// CPU time of the whole machine in seconds, per byte or request.
    pub(super) cpu_s: f64,
    /// For streams that outlast a migration: their cost to the source node.
    pub(super) home: Option<HomeCost>,
    /// Connections that failed.
    pub(super) errors: u64,
}

/// The cost of bulk streams to the node on which their server started.
#[derive(Debug, Clone, Copy)]
pub(super) struct HomeCost {
    /// Bytes delivered during the measurement.
    pub(super) delivered: f64,
    /// CPU time of the node's processes, in seconds.
    pub(super) cpu_s: f64,
    /// Bytes on the node's uplink in both directions. After a normal migration, only the job's packets count.
    pub(super) link_bytes: u64,
}

/// A test with its number of connections.
pub(super) type Case = (Test, u32);

/// All measurements, before they are summarized.
#[derive(Debug, Default)]
pub(super) struct Samples {
    /// By round. A job's streams are measured twice in a round.
    figures: BTreeMap<(Case, Stack), BTreeMap<u32, Vec<Figure>>>,
    /// Measurements that are not possible, with the reason; without duplicates.
    pub(super) missing: Vec<(Stack, Option<Test>, String)>,
    /// Measurements that failed.
    pub(super) failed: Vec<String>,
}

impl Samples {
    pub(super) fn add(&mut self, case: Case, stack: Stack, round: u32, figure: Figure) {
        self.figures.entry((case, stack)).or_default().entry(round).or_default().push(figure);
    }

    pub(super) fn miss(&mut self, stack: Stack, test: Option<Test>, reason: String) {
        let entry = (stack, test, reason);
        if !self.missing.contains(&entry) {
            let test = test.map_or(String::new(), |test| format!(", {}", test.name()));
            eprintln!("{}{test}: not available: {}", stack.name(), entry.2);
            self.missing.push(entry);
        }
    }

    pub(super) fn fail(&mut self, (test, streams): Case, stack: Stack, error: &anyhow::Error) {
        let failure = format!("{}, {} x{streams}: {error:#}", stack.name(), test.name());
        eprintln!("{failure}");
        self.failed.push(failure);
    }

    pub(super) fn figures(&self, case: Case, stack: Stack) -> Vec<Figure> {
        self.figures.get(&(case, stack)).into_iter().flat_map(BTreeMap::values).flatten().copied().collect()
    }

    /// The result of a stack in a round.
    pub(super) fn value(&self, case: Case, stack: Stack, round: u32) -> Option<f64> {
        let figures = self.figures.get(&(case, stack))?.get(&round)?;
        Some(figures.iter().map(|figure| figure.value).sum::<f64>() / figures.len() as f64)
    }

    /// The ratio of a stack's results to those of `base`. `None` if no round has both.
    pub(super) fn ratio(&self, case: Case, stack: Stack, base: Stack) -> Option<Estimate> {
        let rounds = self.figures.get(&(case, stack)).filter(|_| stack != base)?.keys();
        let ratio = |round: &u32| Some(self.value(case, stack, *round)? / self.value(case, base, *round)?);
        Estimate::of(rounds.filter_map(ratio).collect())
    }

    /// Whether each stack's ratio to the kernel is known well enough to tell a difference of this fraction from noise.
    pub(super) fn is_precise(&self, case: Case, stacks: &[Stack], fraction: f64) -> bool {
        let mut ratios = stacks.iter().filter_map(|stack| self.ratio(case, *stack, Stack::Kernel));
        ratios.all(|ratio| ratio.is_within(fraction))
    }

    /// The median and the range of a property of a stack's figures.
    pub(super) fn spread(&self, case: Case, stack: Stack, of: impl Fn(&Figure) -> Option<f64>) -> Option<Spread> {
        let values: Vec<_> = self.figures(case, stack).iter().filter_map(of).collect();
        (!values.is_empty()).then(|| Spread::of(values))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_within_rounds_cancel_the_drift_of_the_machine() {
        let (case, mut samples) = ((Test::Wrk, 16), Samples::default());
        for round in 1..=6 {
            assert!(round == 1 || !samples.is_precise(case, &[Stack::Migd], 0.05), "too few rounds for an interval");
            for (stack, value) in [(Stack::Kernel, 100.0), (Stack::Migd, 80.0), (Stack::Pasta, f64::from(round))] {
                samples.add(case, stack, round, Figure { value: value * f64::from(round), ..Figure::default() });
            }
        }
        let ratio = samples.ratio(case, Stack::Migd, Stack::Kernel);
        assert_eq!(ratio, Some(Estimate { median: 0.8, interval: Some([0.8, 0.8]) }));
        assert!(samples.is_precise(case, &[Stack::Kernel, Stack::Migd, Stack::Smoltcp], 0.05));
        assert!(!samples.is_precise(case, &[Stack::Migd, Stack::Pasta], 0.05));
    }
}
