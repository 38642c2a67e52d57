//! Derives a job's health and the time of its next probe from the results so far. It has no I/O and reads no clock.

use std::time::Duration;

use api::{HealthCheck, HealthReport, HealthState};
use serde::{Deserialize, Serialize};

/// The bounds of the delay between the probes of a starting job, in milliseconds.
const STARTING_DELAY_MIN: u64 = 50;
const STARTING_DELAY_MAX: u64 = 1000;
/// Within these bounds the delay is the job's age divided by this, so it adds little to the time until readiness.
const STARTING_DELAY_DIVISOR: u64 = 8;

/// The results of a job's probes. It migrates with the job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Record {
    pub report: HealthReport,
    /// The signal with which the job was asked to exit because it is unhealthy.
    pub terminated_with: Option<i32>,
    /// Whether an operator has asked the job to exit. It then fails its probes, but must not be killed early for that.
    pub is_stopping: bool,
    /// The total duration of the probes and of the delays before them. It excludes migrations.
    age_ms: u64,
    /// The age at the last counted failure.
    counted_at_ms: u64,
}

impl Record {
    /// The time to wait before the next probe.
    pub fn delay(&self, check: &HealthCheck) -> Duration {
        let starting = (self.age_ms / STARTING_DELAY_DIVISOR).clamp(STARTING_DELAY_MIN, STARTING_DELAY_MAX);
        Duration::from_millis(match self.report.state {
            HealthState::Starting => starting.min(check.interval_ms),
            _ => check.interval_ms,
        })
    }

    /// Adds a probe's output, or the reason for its failure. `elapsed` includes the delay before the probe.
    pub fn add(&mut self, check: &HealthCheck, result: Result<String, String>, elapsed: Duration) {
        self.age_ms = self.age_ms.saturating_add(u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX));
        // The additional probes of a starting job must not make it unhealthy sooner.
        let counts_from_ms = self.counted_at_ms.max(check.start_period_ms).saturating_add(check.interval_ms);
        let report = &mut self.report;
        if result.is_ok() {
            (report.state, report.failures) = (HealthState::Healthy, 0);
        } else if report.state != HealthState::Starting || self.age_ms >= counts_from_ms {
            self.counted_at_ms = self.age_ms;
            report.failures = report.failures.saturating_add(1);
            if report.failures >= check.retries {
                report.state = HealthState::Unhealthy;
            }
        }
        report.output = result.unwrap_or_else(|reason| reason);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(start_period_ms: u64) -> HealthCheck {
        let mut check = HealthCheck::new(api::Probe::Tcp(80));
        check.start_period_ms = start_period_ms;
        check
    }

    /// Fails probes until the job is unhealthy, and returns the seconds that this takes.
    fn seconds_until_unhealthy(record: &mut Record, check: &HealthCheck) -> u64 {
        let began_ms = record.age_ms;
        while record.report.state != HealthState::Unhealthy {
            record.add(check, Err("refused".into()), record.delay(check));
        }
        (record.age_ms - began_ms) / 1000
    }

    #[test]
    fn frequent_probes_do_not_shorten_the_time_to_start() {
        assert_eq!(Record::default().delay(&check(0)), Duration::from_millis(50));
        assert_eq!(seconds_until_unhealthy(&mut Record::default(), &check(0)), 90);
        assert_eq!(seconds_until_unhealthy(&mut Record::default(), &check(100_000)), 190);
    }

    #[test]
    fn a_success_ends_the_start_period_and_the_failures() {
        let (mut record, check) = (Record::default(), check(u64::MAX));
        for _ in 0..2 {
            record.add(&check, Ok("fine".into()), Duration::ZERO);
            assert_eq!((record.report.state, record.report.failures), (HealthState::Healthy, 0));
            assert_eq!(seconds_until_unhealthy(&mut record, &check), 90);
            assert_eq!((record.report.failures, record.report.output.as_str()), (3, "refused"));
        }
    }
}
