//! A simulated node's CPUs and memory. It measures its load as a daemon does. Times are in seconds.

use balance::balancer::trail::Trail;
use balance::load::{Cpus, JobLoad, LoadAverage, NodeLoad, smooth};

use crate::workload::{JobSpec, NodeSpec};

/// How many times as slowly a node runs while it lacks memory.
const THRASHING: f64 = 2.0;
/// The CPU that a migration takes on each of its nodes.
const COPY_CPUS: f64 = 0.5;

/// A job on a node.
#[derive(Debug, Clone)]
pub struct Process {
    /// The job's index, and the same as text.
    pub index: usize,
    pub id: String,
    /// The run time that is left on idle CPUs.
    pub remaining: f64,
    pub is_leaving: bool,
    /// The job's trail when it arrived, and the time of that.
    pub trail: (Trail, f64),
    pub load: JobLoad,
    threads: f64,
    growth_bytes: f64,
    /// The thread-seconds since the last measurement.
    runnable: f64,
}

impl Process {
    pub fn new(index: usize, job: &JobSpec, trail: Trail, now: f64) -> Process {
        let dirty_bytes_per_second = Some(job.dirty_bytes_per_second);
        Process {
            index,
            id: index.to_string(),
            remaining: job.run_time,
            is_leaving: false,
            trail: (trail, now),
            load: JobLoad { memory_bytes: job.memory_bytes, dirty_bytes_per_second, ..JobLoad::default() },
            threads: f64::from(job.threads),
            growth_bytes: job.growth_bytes as f64,
            runnable: 0.0,
        }
    }

    /// The job's state on its next node, which knows nothing of its load.
    pub fn migrated(self, trail: Trail, now: f64, downtime: f64) -> Process {
        let load = JobLoad { runnable: Cpus::ZERO, ..self.load };
        Process {
            remaining: self.remaining + downtime,
            is_leaving: false,
            trail: (trail, now),
            load,
            runnable: 0.0,
            ..self
        }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Machine {
    pub spec: NodeSpec,
    pub processes: Vec<Process>,
    /// The migrations in progress from and to the node.
    pub departures: usize,
    pub arrivals: usize,
    /// Whether the jobs have ever exceeded the memory.
    pub has_thrashed: bool,
    /// The time up to which the node has run.
    now: f64,
    average: LoadAverage,
    /// The task-seconds and the CPU-seconds since the last measurement.
    runnable: f64,
    used: f64,
    used_by_owner: f64,
}

impl Machine {
    pub fn new(spec: NodeSpec) -> Machine {
        Machine { now: spec.joins, spec, ..Machine::default() }
    }

    pub fn threads(&self) -> f64 {
        self.processes.iter().map(|process| process.threads).sum()
    }

    pub fn memory_used(&self) -> u64 {
        self.processes.iter().map(|process| process.load.memory_bytes).sum()
    }

    /// Runs the node until a time, and reports the index and the finishing time of each job that finishes.
    pub fn run(&mut self, until: f64, mut finished: impl FnMut(usize, f64)) {
        while self.now < until {
            let owner = f64::from(self.spec.owner.as_ref().is_some_and(|present| present.contains(&self.now)));
            let tasks = self.threads() + owner + COPY_CPUS * (self.departures + self.arrivals) as f64;
            let share = (f64::from(self.spec.cpus) / tasks).min(1.0);
            let is_thrashing = self.memory_used() > self.spec.memory_bytes;
            let speed = if is_thrashing { share / THRASHING } else { share };
            let next = self.processes.iter().map(|process| process.remaining / speed).fold(f64::MAX, f64::min);
            let step = next.min(until - self.now);
            self.now = if step == next { self.now + step } else { until };
            self.has_thrashed |= is_thrashing;
            self.runnable += tasks * step;
            self.used += tasks * share * step;
            self.used_by_owner += owner * share * step;
            self.processes.retain_mut(|process| {
                process.remaining -= speed * step;
                process.runnable += process.threads * step;
                process.load.memory_bytes += (process.growth_bytes * speed * step) as u64;
                let has_finished = process.remaining < 1e-9;
                if has_finished {
                    finished(process.index, self.now);
                }
                !has_finished
            });
        }
    }

    /// Measures the node and its jobs. Call it once per second.
    pub fn measure(&mut self) -> NodeLoad {
        let take = |seconds: &mut f64| Cpus::from_f64(std::mem::take(seconds));
        for process in &mut self.processes {
            process.load.runnable = smooth(process.load.runnable, take(&mut process.runnable));
        }
        self.average.update(take(&mut self.runnable));
        NodeLoad {
            cpus: Cpus::from_millis(self.spec.cpus * 1000),
            cpu_used: take(&mut self.used),
            host_cpu_used: take(&mut self.used_by_owner),
            runnable: self.average.mean(),
            runnable_upper: self.average.upper(),
            memory_total_bytes: self.spec.memory_bytes,
            memory_available_bytes: self.spec.memory_bytes.saturating_sub(self.memory_used()),
            jobs: u32::try_from(self.processes.len()).unwrap_or(u32::MAX),
            ..NodeLoad::default()
        }
    }
}
