//! Measures the node: the CPUs on which the daemon may run, the memory that its jobs may use, and its uplinks.

use std::path::PathBuf;
use std::time::Duration;

use balance::load::{Cpus, LoadAverage, NodeLoad};

use super::context::Totals;
use super::kernel_files::{self, Interfaces, Stalls, TICK, cpus, numbers, rate, read, value};
use super::memory::MemoryLimits;
use super::processes;

/// After how many periods the CPUs and the memory limits are looked up again.
const LOOKUP_PERIODS: u32 = 30;
/// From this utilization on, tasks are assumed to wait for a CPU.
const SATURATION: f64 = 0.9;

/// The sum of the jobs' loads in one period.
#[derive(Debug, Clone, Copy, Default)]
pub struct JobsLoad {
    pub count: u32,
    pub cpu_used: Cpus,
    /// Not smoothed.
    pub runnable: Cpus,
}

pub struct NodeMeter {
    /// The cgroup that contains the daemon and the jobs, and nothing else.
    service: Option<PathBuf>,
    uplinks: Vec<String>,
    cpus: Vec<u32>,
    limits: MemoryLimits,
    periods: u32,
    average: LoadAverage,
    before: Counters,
}

#[derive(Debug, Default)]
struct Counters {
    times: CpuTimes,
    /// The CPU time of the service, or without one that of the daemon.
    own: Duration,
    stalls: Option<Stalls>,
    totals: Totals,
}

impl NodeMeter {
    pub fn new(service: Option<PathBuf>, uplinks: Vec<String>, interfaces: &Interfaces) -> NodeMeter {
        let (limits, average, before) = Default::default();
        let mut meter = NodeMeter { service, uplinks, cpus: Vec::new(), limits, periods: 0, average, before };
        meter.look_up(interfaces);
        meter
    }

    /// Looks up the node's resources, and begins a period.
    fn look_up(&mut self, interfaces: &Interfaces) {
        self.cpus = sys::process::affinity(sys::Pid::this()).unwrap_or_default();
        self.limits = MemoryLimits::find(self.service.as_deref());
        self.before = self.counters(interfaces);
    }

    fn counters(&self, interfaces: &Interfaces) -> Counters {
        let times = CpuTimes::parse(&read("/proc/stat").unwrap_or_default(), &self.cpus);
        let own = match &self.service {
            Some(service) => kernel_files::cgroup_cpu_time(service),
            None => processes::cpu_time(std::process::id(), false),
        };
        let stalls = match &self.service {
            Some(service) if !times.are_all || !self.limits.is_empty() => Stalls::of_cgroup(service),
            _ => Stalls::of_machine(),
        };
        let mut totals = Totals { cpu_time: times.tasks + times.interrupts, ..Totals::default() };
        for traffic in self.uplinks.iter().filter_map(|name| interfaces.get(name)) {
            totals.received_bytes += traffic.received;
            totals.transmitted_bytes += traffic.transmitted;
        }
        Counters { times, own: own.unwrap_or_default(), stalls, totals }
    }

    /// Ends a period of this length.
    pub fn measure(&mut self, jobs: JobsLoad, interfaces: &Interfaces, elapsed: Duration) -> (NodeLoad, Totals) {
        let now = self.counters(interfaces);
        let before = &self.before;
        let used = |now: Duration, before| cpus(now.saturating_sub(before), elapsed);
        let mut load = NodeLoad::default();
        load.cpus = self.cpus.iter().map(|_| Cpus::ONE).sum();
        load.cpu_used = used(now.totals.cpu_time, before.totals.cpu_time).min(load.cpus);
        let own = used(now.own, before.own) + if self.service.is_some() { Cpus::ZERO } else { jobs.cpu_used };
        load.host_cpu_used = used(now.times.tasks, before.times.tasks).min(load.cpu_used).saturating_sub(own);
        self.average.update(runnable(&load, jobs, &now.times));
        (load.runnable, load.runnable_upper) = (self.average.mean(), self.average.upper());
        load.pressure = now.stalls.zip(before.stalls).map(|(now, before)| now.since(before, elapsed));
        let memory = self.limits.memory();
        (load.memory_total_bytes, load.memory_available_bytes) = (memory.total, memory.available);
        load.receive_bytes_per_second = rate(before.totals.received_bytes, now.totals.received_bytes, elapsed);
        load.transmit_bytes_per_second = rate(before.totals.transmitted_bytes, now.totals.transmitted_bytes, elapsed);
        load.jobs = jobs.count;
        let totals = now.totals;
        self.before = now;
        self.periods += 1;
        if self.periods.is_multiple_of(LOOKUP_PERIODS) {
            self.look_up(interfaces);
        }
        (load, totals)
    }
}

/// The node's runnable tasks. The kernel reports how long the jobs wait for a CPU, but not how long other tasks do.
fn runnable(load: &NodeLoad, jobs: JobsLoad, times: &CpuTimes) -> Cpus {
    let measured = jobs.runnable + load.cpu_used.saturating_sub(jobs.cpu_used);
    let is_saturated = load.cpu_used.as_f64() >= SATURATION * load.cpus.as_f64();
    if !is_saturated || load.host_cpu_used.as_f64() <= (1.0 - SATURATION) * load.cpus.as_f64() {
        return measured;
    }
    // The machine's count at this moment includes the calling thread.
    let mut estimate = Cpus::from_f64(times.running.saturating_sub(1) as f64);
    if !times.are_all {
        // It also includes other CPUs. On the node's own, the other tasks are assumed to wait as much as the jobs.
        let waits = jobs.runnable.saturating_sub(jobs.cpu_used).as_f64() / jobs.cpu_used.as_f64().max(0.001);
        estimate = estimate.min(measured + Cpus::from_f64(load.host_cpu_used.as_f64() * waits));
    }
    measured.max(estimate)
}

/// The part of /proc/stat (proc_stat(5)) that concerns some CPUs.
#[derive(Debug, Default, PartialEq, Eq)]
struct CpuTimes {
    tasks: Duration,
    interrupts: Duration,
    /// Whether the machine has no other CPUs.
    are_all: bool,
    /// The runnable tasks on all of the machine's CPUs.
    running: u64,
}

impl CpuTimes {
    /// `cpus` is sorted.
    fn parse(text: &str, cpus: &[u32]) -> CpuTimes {
        let running = value(text, "procs_running").unwrap_or(0);
        let mut times = CpuTimes { are_all: true, running, ..CpuTimes::default() };
        for (cpu, ticks) in text.lines().map_while(|line| line.strip_prefix("cpu")?.split_once(' ')) {
            let Ok(cpu) = cpu.parse() else { continue };
            let ticks: Vec<_> = numbers::<u64>(ticks).map(|ticks| TICK.mul_f64(ticks as f64)).collect();
            match ticks[..] {
                [user, nice, system, _idle, _iowait, irq, softirq, ..] if cpus.binary_search(&cpu).is_ok() => {
                    times.tasks += user + nice + system;
                    times.interrupts += irq + softirq;
                }
                _ => times.are_all = false,
            }
        }
        times
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_task_that_competes_with_jobs_counts_whole() {
        let load = NodeLoad {
            cpus: Cpus::ONE,
            cpu_used: Cpus::ONE,
            host_cpu_used: Cpus::from_millis(250),
            ..NodeLoad::default()
        };
        let jobs = JobsLoad { count: 3, cpu_used: Cpus::from_millis(750), runnable: Cpus::from_millis(3000) };
        let count = |are_all, running| runnable(&load, jobs, &CpuTimes { are_all, running, ..CpuTimes::default() });
        assert_eq!([count(true, 5), count(false, 40), count(false, 1)].map(Cpus::millis), [4000, 4000, 3250]);
    }

    #[test]
    fn only_the_nodes_cpus_count() {
        let text =
            "cpu  300 0 0 0 0 0 0\ncpu0 100 0 0 9 9 0 0 0\ncpu1 100 50 50 9 9 100 200 9\nintr 5\nprocs_running 3\n";
        let (tasks, interrupts) = (Duration::from_secs(2), Duration::from_secs(3));
        assert_eq!(CpuTimes::parse(text, &[1]), CpuTimes { tasks, interrupts, are_all: false, running: 3 });
        assert!(CpuTimes::parse(text, &[0, 1]).are_all);
    }
}
