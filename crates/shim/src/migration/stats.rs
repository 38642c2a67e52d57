//! Measures the duration and bytes of each phase of a migration.

use std::time::{Duration, Instant};

use api::{MigrationSummary, MovePhase};

/// The statistics of a migration, as the source sees it.
#[derive(Debug)]
pub struct Stats {
    started: Instant,
    phases: Vec<MovePhase>,
    current: Option<(&'static str, Instant, u64)>,
    stopped_at: Option<Instant>,
    bytes_at_stop: u64,
}

impl Stats {
    /// Starts measuring.
    pub fn new() -> Stats {
        Stats { started: Instant::now(), phases: Vec::new(), current: None, stopped_at: None, bytes_at_stop: 0 }
    }

    /// Starts the next phase. `sent` is the total number of bytes sent so far.
    pub fn enter(&mut self, name: &'static str, sent: u64) {
        self.leave(sent);
        self.current = Some((name, Instant::now(), sent));
    }

    /// The current phase.
    pub fn phase(&self) -> &'static str {
        self.current.map_or("connect", |(name, _, _)| name)
    }

    /// Marks the start of the downtime. Call this just before stopping the job's first thread.
    pub fn stop(&mut self, sent: u64) {
        self.stopped_at = Some(Instant::now());
        self.bytes_at_stop = sent;
    }

    /// The downtime so far.
    pub fn downtime(&self) -> Duration {
        self.stopped_at.map_or(Duration::ZERO, |stopped| stopped.elapsed())
    }

    /// Adds a step that the target performed during the last phase.
    pub fn target_step(&mut self, name: &str, duration_us: u64) {
        self.phases.push(MovePhase { name: format!("target {name}"), duration_us, bytes: 0 });
    }

    /// Ends the current phase.
    pub fn leave(&mut self, sent: u64) {
        if let Some((name, since, before)) = self.current.take() {
            let duration_us = micros(since.elapsed());
            self.phases.push(MovePhase { name: name.to_owned(), duration_us, bytes: sent.saturating_sub(before) });
        }
    }

    /// Builds the summary. `running` is when the target's confirmation arrived that the job runs. The downtime thus
    /// needs no synchronised clocks and is never underestimated, since it includes that message's latency.
    pub fn summary(self, from: &str, to: &str, epoch: u64, running: Instant, sent: u64) -> MigrationSummary {
        let stopped = self.stopped_at.unwrap_or(running);
        MigrationSummary {
            from: from.to_owned(),
            to: to.to_owned(),
            epoch,
            downtime_us: micros(running.saturating_duration_since(stopped)),
            total_us: micros(self.started.elapsed()),
            precopy_bytes: self.bytes_at_stop,
            freeze_bytes: sent.saturating_sub(self.bytes_at_stop),
            phases: self.phases,
            throttled: None,
            predicted_downtime: None,
            post_copy: None,
        }
    }
}

/// Names and durations of the target's steps during the pause.
#[derive(Debug)]
pub struct Steps {
    since: Instant,
    done: Vec<(String, u64)>,
}

impl Steps {
    /// Starts timing the first step.
    pub fn begin() -> Steps {
        Steps { since: Instant::now(), done: Vec::new() }
    }

    /// Restarts the timer, to exclude a wait that belongs to no step.
    pub fn restart(&mut self) {
        self.since = Instant::now();
    }

    /// Ends the current step under `name`, and starts the next.
    pub fn end(&mut self, name: &str) {
        self.done.push((name.to_owned(), micros(self.since.elapsed())));
        self.since = Instant::now();
    }

    /// Reports a part of the current step as a step of its own, unless it took no time.
    pub fn split_off(&mut self, name: &str, time: Duration) {
        if !time.is_zero() {
            self.done.push((name.to_owned(), micros(time)));
            self.since += time;
        }
    }

    /// All steps, with their durations in microseconds.
    pub fn finish(self) -> Vec<(String, u64)> {
        self.done
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
