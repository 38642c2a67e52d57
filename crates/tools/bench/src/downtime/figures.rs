//! The figures of one migration, and their summary over several.

use serde::{Deserialize, Serialize};

use crate::chart::figure;
use crate::statistics::Spread;

/// The figures of one migration. [`Costs`] describes most of them.
#[derive(Debug, Clone, Default)]
pub(super) struct Sample {
    pub(super) stall_ms: f64,
    pub(super) total_ms: f64,
    pub(super) precopy_ms: Option<f64>,
    pub(super) precopy_mb: Option<f64>,
    pub(super) phases: Vec<(String, f64)>,
    pub(super) downtime_ms: f64,
    pub(super) predicted_ms: Option<f64>,
    pub(super) memory_mb: Option<f64>,
    pub(super) sent_mb: Option<f64>,
    pub(super) shim_mb: Option<f64>,
    pub(super) before_per_s: f64,
    pub(super) during_per_s: f64,
    pub(super) longest_before_ms: f64,
    pub(super) p99_during_ms: f64,
    pub(super) predicted_total_ms: Option<f64>,
    pub(super) paused_mb: Option<f64>,
    pub(super) bulk_mb_s: Option<f64>,
    pub(super) larger_shim_mb: Option<f64>,
}

/// What migrations cost beside the client stall. An MB is a million bytes here.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Costs {
    /// The pause as the engine reports it.
    pub(super) downtime_ms: Option<Spread>,
    /// The pause that `--dry-run` predicted just before.
    pub(super) predicted_ms: Option<Spread>,
    /// The job's anonymous and shared memory.
    pub(super) memory_mb: Option<Spread>,
    /// All bytes that left the source's uplink.
    pub(super) sent_mb: Option<Spread>,
    pub(super) sent_per_memory: Option<Spread>,
    /// The bytes sent, divided by the total time.
    pub(super) copy_mb_s: Option<Spread>,
    /// The bytes of the pre-copy phase, divided by its duration.
    pub(super) precopy_sent_mb_s: Option<Spread>,
    /// The sum of both shims' peak resident memory, without mapped files.
    pub(super) shim_mb: Option<Spread>,
    /// The job's throughput: pages written, objects allocated, commands, transactions, or else the client's requests.
    pub(super) before_per_s: Option<Spread>,
    pub(super) during_per_s: Option<Spread>,
    /// The throughput during the migration as a percentage of that before.
    pub(super) throughput_percent: Option<Spread>,
    /// The client's longest round trip just before the migration.
    pub(super) longest_before_ms: Option<Spread>,
    /// The 99th percentile of the client's round trips during the migration.
    pub(super) p99_during_ms: Option<Spread>,
    /// The total time that `--dry-run` predicted.
    pub(super) predicted_total_ms: Option<Spread>,
    /// The bytes sent in the pause.
    pub(super) paused_mb: Option<Spread>,
    /// The bytes of the phase that sent the most, divided by its duration.
    pub(super) bulk_mb_s: Option<Spread>,
    /// The larger of the two peaks in `shim_mb`.
    pub(super) larger_shim_mb: Option<Spread>,
    /// The migrations that had a prediction, and those whose downtime and whose total time were close to it.
    pub(super) predictions: usize,
    pub(super) close_downtimes: usize,
    pub(super) close_totals: usize,
}

impl Costs {
    pub(super) fn of(samples: &[Sample]) -> Costs {
        let of = |figure: fn(&Sample) -> Option<f64>| spread(samples, figure);
        Costs {
            downtime_ms: of(|one| Some(one.downtime_ms)),
            predicted_ms: of(|one| one.predicted_ms),
            memory_mb: of(|one| one.memory_mb),
            sent_mb: of(|one| one.sent_mb),
            sent_per_memory: of(|one| Some(one.sent_mb? / one.memory_mb?)),
            copy_mb_s: of(|one| Some(one.sent_mb? / one.total_ms * 1e3)),
            precopy_sent_mb_s: of(|one| Some(one.precopy_mb? / one.precopy_ms? * 1e3)),
            shim_mb: of(|one| one.shim_mb),
            before_per_s: of(|one| Some(one.before_per_s)),
            during_per_s: of(|one| Some(one.during_per_s)),
            throughput_percent: of(|one| Some(one.during_per_s / one.before_per_s * 100.0)),
            longest_before_ms: of(|one| Some(one.longest_before_ms)),
            p99_during_ms: of(|one| Some(one.p99_during_ms)),
            predicted_total_ms: of(|one| one.predicted_total_ms),
            paused_mb: of(|one| one.paused_mb),
            bulk_mb_s: of(|one| one.bulk_mb_s),
            larger_shim_mb: of(|one| one.larger_shim_mb),
            predictions: samples.iter().filter(|one| one.predicted_ms.is_some()).count(),
            close_downtimes: samples.iter().filter(|one| is_close(one.predicted_ms, one.downtime_ms)).count(),
            close_totals: samples.iter().filter(|one| is_close(one.predicted_total_ms, one.total_ms)).count(),
        }
    }

    /// The medians in one line.
    pub(super) fn line(&self) -> String {
        let parts = [
            ("downtime", self.downtime_ms, " ms"),
            ("predicted", self.predicted_ms, " ms"),
            ("sent", self.sent_mb, " MB"),
            ("that is", self.sent_per_memory, " x memory"),
            ("at", self.copy_mb_s, " MB/s"),
            ("in pre-copy", self.precopy_sent_mb_s, " MB/s"),
            ("shims", self.shim_mb, " MB"),
            ("throughput before", self.before_per_s, "/s"),
            ("during", self.during_per_s, "/s"),
            ("longest request before", self.longest_before_ms, " ms"),
            ("p99 during", self.p99_during_ms, " ms"),
            ("sent in the pause", self.paused_mb, " MB"),
            ("predicted total", self.predicted_total_ms, " ms"),
        ];
        let show =
            |(name, spread, unit): (_, Option<Spread>, _)| Some(format!("{name} {}{unit}", figure(spread?.median)));
        parts.into_iter().filter_map(show).collect::<Vec<_>>().join(", ")
    }
}

/// Whether a prediction is within a factor of two, or 20 ms.
fn is_close(predicted_ms: Option<f64>, measured_ms: f64) -> bool {
    predicted_ms.is_some_and(|ms| (ms - measured_ms).abs() <= ms.min(measured_ms).max(20.0))
}

/// The spread of a figure over the samples in which it is a finite number.
pub(super) fn spread(samples: &[Sample], figure: impl Fn(&Sample) -> Option<f64>) -> Option<Spread> {
    let figures: Vec<f64> = samples.iter().filter_map(figure).filter(|figure| figure.is_finite()).collect();
    (!figures.is_empty()).then(|| Spread::of(figures))
}

/// The median duration of each phase, in the order in which they happen.
pub(super) fn phases_ms(samples: &[Sample]) -> Vec<(String, f64)> {
    let mut by_phase: Vec<(String, Vec<f64>)> = Vec::new();
    for (name, ms) in samples.iter().flat_map(|one| &one.phases) {
        match by_phase.iter_mut().find(|(known, _)| known == name) {
            Some((_, all)) => all.push(*ms),
            None => by_phase.push((name.clone(), vec![*ms])),
        }
    }
    by_phase.into_iter().map(|(name, ms)| (name, Spread::of(ms).median)).collect()
}

/// Describes the phases that take a noticeable time, such as "dump 3.0".
pub(super) fn describe_phases(phases_ms: &[(String, f64)]) -> impl Iterator<Item = String> {
    phases_ms.iter().filter(|(_, ms)| *ms >= 0.05).map(|(name, ms)| format!("{name} {ms:.1}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_close_prediction_is_within_a_factor_of_two_or_20_ms() {
        for (low, high, expected) in [(2.0, 22.0, true), (2.0, 23.0, false), (50.0, 100.0, true), (50.0, 101.0, false)]
        {
            assert_eq!([is_close(Some(low), high), is_close(Some(high), low)], [expected; 2], "{low} and {high}");
        }
    }
}
