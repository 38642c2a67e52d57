//! Measures one job. An idle job costs one file read per period.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use balance::load::{Cpus, JobLoad, Pressure, smooth};

use super::context::{JobSample, Totals};
use super::dirty_rate::PageSample;
use super::kernel_files::{Interfaces, Stalls, cpus, rate};
use super::processes::Processes;

/// A job's memory and stalls are read again when it has used this much CPU time, or at least some in [`DETAILS_AGE`].
const DETAILS_CPU_TIME: Duration = Duration::from_millis(5);
const DETAILS_AGE: Duration = Duration::from_secs(30);
/// The waiting times of a job's threads are read if it runs or waits at least this much.
const BUSY: Cpus = Cpus::from_millis(20);
/// The interval between measurements of the dirty rate of a busy job, and of another one.
const DIRTY_INTERVAL_BUSY: Duration = Duration::from_secs(5);
const DIRTY_INTERVAL: Duration = Duration::from_mins(5);

pub struct JobMeter {
    processes: Processes,
    /// The device that counts the job's traffic; a job whose sockets are on its home node has none.
    device: Option<String>,
    sample: JobSample,
    /// When the memory and the stalls were read, and the job's CPU time then.
    details: (Instant, Duration),
    stalls: Option<Stalls>,
    /// The waiting time of each thread at the end of the last period, if the job was busy.
    waits: Option<HashMap<u32, Duration>>,
    /// When the last measurement of the dirty rate began, and the job's CPU time then.
    dirty_since: Option<(Instant, Duration)>,
    /// The measurement in progress, and the job's memory when it began.
    pages: Option<(PageSample, u64)>,
    is_new: bool,
}

impl JobMeter {
    /// Begins the first period.
    pub fn new(processes: Processes, device: Option<String>, interfaces: &Interfaces) -> Option<JobMeter> {
        let cpu_time = processes.cpu_time()?;
        let mut meter = JobMeter {
            sample: JobSample::default(),
            details: (Instant::now(), cpu_time),
            stalls: processes.stalls(),
            waits: None,
            dirty_since: None,
            pages: None,
            is_new: true,
            processes,
            device,
        };
        meter.sample.totals = meter.totals(cpu_time, interfaces);
        Some(meter)
    }

    fn totals(&self, cpu_time: Duration, interfaces: &Interfaces) -> Totals {
        let before = self.sample.totals;
        // The device transmits what the job receives.
        let traffic = self.device.as_deref().and_then(|device| interfaces.get(device));
        Totals {
            cpu_time: cpu_time.max(before.cpu_time),
            received_bytes: traffic.map_or(before.received_bytes, |traffic| traffic.transmitted),
            transmitted_bytes: traffic.map_or(before.transmitted_bytes, |traffic| traffic.received),
        }
    }

    /// Ends a period of this length. Also returns the job's runnable threads in it, at most `limit`.
    pub fn measure(&mut self, limit: Option<Cpus>, interfaces: &Interfaces, elapsed: Duration) -> (JobSample, Cpus) {
        let before = self.sample.totals;
        let now = self.totals(self.processes.cpu_time().unwrap_or_default(), interfaces);
        let mut load = self.sample.load;
        load.cpu_used = cpus(now.cpu_time - before.cpu_time, elapsed);
        load.receive_bytes_per_second = rate(before.received_bytes, now.received_bytes, elapsed);
        load.transmit_bytes_per_second = rate(before.transmitted_bytes, now.transmitted_bytes, elapsed);
        let used = now.cpu_time - self.details.1;
        let is_due = used >= DETAILS_CPU_TIME || !used.is_zero() && self.details.0.elapsed() >= DETAILS_AGE;
        let waiting = if is_due || self.is_new {
            self.read_details(&mut load, now.cpu_time, elapsed)
        } else {
            self.waits = None;
            load.pressure = load.pressure.map(|_| Pressure::default());
            Cpus::ZERO
        };
        let runnable = (load.cpu_used + waiting).min(limit.unwrap_or(Cpus::from_millis(u32::MAX)).max(load.cpu_used));
        load.runnable = if self.is_new { runnable } else { smooth(load.runnable, runnable) };
        if let Some(((pages, memory_before), (began, _))) = self.pages.take().zip(self.dirty_since) {
            let changed = pages.changed_share().map(|share| (share * memory_before as f64) as u64);
            let grown = load.memory_bytes.saturating_sub(memory_before);
            load.dirty_bytes_per_second = changed.map(|changed| rate(0, changed + grown, began.elapsed()));
        } else if now.cpu_time == before.cpu_time {
            load.dirty_bytes_per_second = Some(0);
        }
        (self.sample, self.is_new) = (JobSample { load, totals: now }, false);
        (self.sample.clone(), runnable)
    }

    /// Reads the job's memory and pressure, and returns the mean number of its threads that wait for a CPU.
    fn read_details(&mut self, load: &mut JobLoad, cpu_time: Duration, elapsed: Duration) -> Cpus {
        let (since, _) = std::mem::replace(&mut self.details, (Instant::now(), cpu_time));
        load.memory_bytes = self.processes.memory_bytes(&self.processes.resident());
        let before = std::mem::replace(&mut self.stalls, self.processes.stalls());
        let stalls = self.stalls.zip(before);
        load.pressure = stalls.map(|(now, before)| now.since(before, since.elapsed()));
        // This is exact for one thread, and a lower bound for more. It includes threads that have exited.
        let some_wait = stalls.map(|(now, before)| cpus(now.cpu.saturating_sub(before.cpu), since.elapsed()));
        let before = self.waits.take();
        if some_wait.is_some_and(|waiting| load.cpu_used + waiting < BUSY) {
            return some_wait.unwrap_or_default();
        }
        let waits = self.waits.insert(self.processes.waits().collect());
        let waited = |before: HashMap<u32, Duration>| {
            let of_thread = |(thread, now): (&u32, &Duration)| {
                now.saturating_sub(before.get(thread).copied().unwrap_or_default()).min(elapsed)
            };
            cpus(waits.iter().map(of_thread).sum(), elapsed)
        };
        before.map(waited).max(some_wait).unwrap_or_default()
    }

    /// For how long a measurement of the dirty rate has been due.
    pub fn dirty_rate_overdue(&self) -> Option<Duration> {
        let JobSample { load, totals } = &self.sample;
        let Some((began, cpu_time)) = self.dirty_since else {
            return (load.cpu_used > Cpus::ZERO).then(|| DIRTY_INTERVAL.mul_f64(load.cpu_used.as_f64()));
        };
        let interval = if load.runnable >= BUSY { DIRTY_INTERVAL_BUSY } else { DIRTY_INTERVAL };
        began.elapsed().checked_sub(interval).filter(|_| totals.cpu_time > cpu_time)
    }

    /// Begins a measurement of the dirty rate, which ends with the period.
    pub fn begin_dirty_rate(&mut self) {
        self.pages = Some((PageSample::take(self.processes.resident()), self.sample.load.memory_bytes));
        self.dirty_since = Some((Instant::now(), self.sample.totals.cpu_time));
    }
}
