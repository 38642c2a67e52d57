//! Times the two kinds of work that a pause consists of, on this machine and with this build.

use std::hint::black_box;
use std::time::{Duration, Instant};

use checkpoint::Offer;
use sys::Pid;
use sys::proc::{Proc, Task};

/// Each operation is timed this often. The median counts, so a preemption doesn't.
const TRIALS: usize = 15;
/// The records that one trial encodes and decodes.
const RECORDS: u32 = 32;
/// This much waiting per unit of running time is put down to the job itself, which doesn't compete with its pause.
const WAITING_FOR_JOB: f64 = 0.5;
/// In a shorter run, a single wait would weigh too much.
const RUNNING_MIN_NS: f64 = 20e6;

/// The units in which [`super::shape`] states costs.
#[derive(Debug, Clone, Copy, Default)]
pub struct Pace {
    /// The time in which the kernel reports a process's status. It stands for system calls.
    pub query: Duration,
    /// The time to encode and decode a small record of an image. It stands for migd's own code.
    pub record: Duration,
}

impl Pace {
    /// Works on the job with this init process and this offer, for about a millisecond.
    pub fn measure(init: Pid, offer: &Offer) -> Pace {
        let (proc, init) = (Proc::own(), Task::Process(init.as_raw().unsigned_abs()));
        let mut records = Vec::from_iter(offer.processes.iter().cycle().take(RECORDS as usize).cloned());
        let recode = || codec::from_slice(&codec::to_vec(&records)?).map(|decoded| records = decoded);
        Pace { query: median(|| proc.read(init, "status")), record: median(recode) / RECORDS }
    }

    pub fn slow_down(&mut self, factor: f64) {
        (self.query, self.record) = (self.query.mul_f64(factor), self.record.mul_f64(factor));
    }
}

/// The time for which this thread has run, and has waited for a CPU. Both are zero if the kernel doesn't count them.
#[derive(Debug, Clone, Copy)]
pub struct CpuTimes {
    running_ns: f64,
    waiting_ns: f64,
}

impl CpuTimes {
    pub fn now() -> CpuTimes {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").unwrap_or_default();
        let field = |index| text.split(' ').nth(index).and_then(|word| word.parse().ok()).unwrap_or(0.0);
        CpuTimes { running_ns: field(0), waiting_ns: field(1) }
    }

    /// The factor by which other programs have slowed this thread down since then.
    pub fn slowdown(self) -> f64 {
        let now = CpuTimes::now();
        let waiting = (now.waiting_ns - self.waiting_ns) / (now.running_ns - self.running_ns).max(RUNNING_MIN_NS);
        1.0 + (waiting - WAITING_FOR_JOB).max(0.0)
    }
}

fn median<T>(mut operation: impl FnMut() -> T) -> Duration {
    let mut times = [(); TRIALS].map(|()| timed(|| black_box(operation())).1);
    *times.select_nth_unstable(TRIALS / 2).1
}

/// The result of `work`, and its duration.
pub fn timed<T>(work: impl FnOnce() -> T) -> (T, Duration) {
    let begun = Instant::now();
    (work(), begun.elapsed())
}
