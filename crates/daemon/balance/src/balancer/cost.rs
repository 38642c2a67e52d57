//! Predicts a migration from a job's load, without disturbing the job. The prediction serves decisions that tolerate a
//! factor of two; the migration itself enforces its limits.

use std::time::Duration;

use crate::load::JobLoad;

/// The throughput of a link that has not been measured: gigabit Ethernet.
pub const ASSUMED_BYTES_PER_SECOND: u64 = 110_000_000;
/// The duration and the downtime of the smallest job's migration.
const SETUP: Duration = Duration::from_millis(100);
const PAUSE: Duration = Duration::from_millis(10);
/// Pre-copy sends at most about this many times a job's memory.
const COPIES_MAX: f64 = 3.0;

/// The limits of the balancer's migrations that change their course.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    /// The longest pause.
    pub max_downtime: Option<Duration>,
    /// The highest rate in bytes per second.
    pub bandwidth: Option<u64>,
    /// Whether throttling or post-copy may keep the pause of a fast writer short.
    pub forces_convergence: bool,
}

/// The expected course of a migration.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Estimate {
    /// The duration of the whole migration.
    pub duration: Duration,
    /// The pause.
    pub downtime: Duration,
}

/// Predicts the migration of a job with `file_bytes` to copy, over a link with this throughput.
pub fn estimate(job: &JobLoad, file_bytes: u64, link_bytes_per_second: u64, limits: &Limits) -> Estimate {
    let rate = link_bytes_per_second.min(limits.bandwidth.unwrap_or(u64::MAX)).max(1) as f64;
    let time = |bytes: f64| Duration::from_secs_f64((bytes / rate).min(f64::from(u32::MAX)));
    let (memory, dirty) = (job.memory_bytes as f64, job.dirty_bytes_per_second.unwrap_or(0) as f64);
    // Each round sends what was dirtied during the last, so the rounds form a geometric series.
    let remainder = 1.0 - dirty / rate;
    let converges = remainder * COPIES_MAX > 1.0;
    let copies = if converges { 1.0 / remainder } else { COPIES_MAX };
    // The pages of one second's writes are the least that a fast writer leaves for the pause.
    let paused = if converges || limits.forces_convergence { 0.0 } else { dirty.min(memory) };
    let downtime = PAUSE + time(paused);
    Estimate { duration: SETUP + time(memory * copies + file_bytes as f64) + downtime, downtime }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_writes_and_files_prolong_a_migration() {
        let predict = |dirty, files, forces_convergence| {
            let job = JobLoad { memory_bytes: 1000, dirty_bytes_per_second: Some(dirty), ..JobLoad::default() };
            let found = estimate(&job, files, 100, &Limits { forces_convergence, ..Limits::default() });
            (found.duration.as_secs(), found.downtime.as_secs())
        };
        assert_eq!([predict(0, 0, false), predict(50, 0, false), predict(0, 500, false)], [(10, 0), (20, 0), (15, 0)]);
        assert_eq!([predict(200, 0, false), predict(200, 0, true)], [(32, 2), (30, 0)]);
        let huge = JobLoad { memory_bytes: u64::MAX, dirty_bytes_per_second: Some(u64::MAX), ..JobLoad::default() };
        assert!(estimate(&huge, u64::MAX, 0, &Limits::default()).duration > Duration::from_secs(1 << 31));
    }
}
