//! Interval timers: see setitimer(2).
//!
//! `ITIMER_REAL` can be set only to a duration, so it is late by the time that its process waits for a CPU before the
//! call. The process therefore reads the clock after the call, and a timer that is too late is corrected.

use checkpoint_descriptors::job::SyscallInjector;
use checkpoint_model::clocks::Clocks;
use checkpoint_model::error::Result;
use checkpoint_model::image::{IntervalTimer, LiveProcess};
use sys::inject::{Address, Results, SyscallBatch};
use sys::libc;

use crate::process::stubs::Stubs;

const LATE_MAX_NS: i64 = 5_000_000;
/// An overloaded node may delay every attempt.
const ATTEMPTS: usize = 4;

/// An injected reading of the job's `CLOCK_MONOTONIC`.
pub(crate) struct ClockReading(Address);

impl ClockReading {
    pub fn append(batch: &mut SyscallBatch) -> ClockReading {
        let time = batch.reserve(16);
        batch.require(libc::SYS_clock_gettime, &[libc::CLOCK_MONOTONIC.into(), time.into()]);
        ClockReading(time)
    }

    pub fn ns(&self, results: &Results) -> i64 {
        let [seconds, rest] = [self.0, self.0.plus(8)].map(|at| results.word(at).cast_signed());
        seconds.saturating_mul(1_000_000_000).saturating_add(rest)
    }
}

/// Appends the syscalls that start the timers of CPU time, which doesn't advance while a process is stopped.
pub(crate) fn start_cpu_timers(batch: &mut SyscallBatch, live: &LiveProcess) {
    let [_, user, total] = live.interval_timers;
    for (which, timer) in [(libc::ITIMER_VIRTUAL, user), (libc::ITIMER_PROF, total)] {
        if timer.left_us != 0 {
            set(batch, which, timer);
        }
    }
}

/// Starts `ITIMER_REAL` in those processes that have one. `frozen_at` has the image's clocks.
pub(crate) fn start_real_timers(stubs: &mut Stubs, processes: &[(u32, &LiveProcess)], frozen_at: Clocks) -> Result<()> {
    let mut due = processes.to_vec();
    due.retain(|(_, live)| live.interval_timers[0] != IntervalTimer::default());
    for _ in 0..ATTEMPTS {
        if due.is_empty() {
            break;
        }
        let (now_ns, mut batches, mut readings) = (stubs.inside.clocks().monotonic_ns, Vec::new(), Vec::new());
        for &(process, live) in &due {
            let mut batch = SyscallBatch::new();
            let passed_ns = now_ns.saturating_sub(live.timers_read_at(frozen_at).monotonic_ns);
            let passed_us = u64::try_from(passed_ns / 1000).unwrap_or_default();
            start_real_timer(&mut batch, stubs.get(process)?.innermost_pid(), live.interval_timers[0], passed_us);
            readings.push(ClockReading::append(&mut batch));
            batches.push((process, batch));
        }
        let results = stubs.run_each(&batches, "starting its interval timer")?;
        let mut delays = readings.iter().zip(&results).map(|(reading, results)| reading.ns(results) - now_ns);
        due.retain(|_| delays.next().is_some_and(|delay_ns| delay_ns > LATE_MAX_NS));
    }
    Ok(())
}

/// This can be repeated, because a second SIGALRM merges with a pending one.
fn start_real_timer(batch: &mut SyscallBatch, process: u32, timer: IntervalTimer, passed_us: u64) {
    const SI_KERNEL: i32 = 0x80;
    let (expired, left_us) = match timer.left_us {
        // The timer has expired, and restarts when its signal is delivered. Its phase is unknown, so use a full period.
        0 => (0, timer.interval_us),
        left_us => checkpoint_descriptors::advance(left_us, timer.interval_us, passed_us),
    };
    if expired > 0 {
        let mut info = [libc::SIGALRM, 0, SI_KERNEL].map(i32::to_ne_bytes).concat();
        info.resize(128, 0);
        let info = batch.data(&info);
        batch.syscall(libc::SYS_rt_sigqueueinfo, &[process.into(), libc::SIGALRM.into(), info.into()]);
    }
    set(batch, libc::ITIMER_REAL, IntervalTimer { left_us, ..timer });
}

fn set(batch: &mut SyscallBatch, which: i32, IntervalTimer { interval_us, left_us }: IntervalTimer) {
    let value = [interval_us / 1_000_000, interval_us % 1_000_000, left_us / 1_000_000, left_us % 1_000_000];
    let value = batch.data(&value.map(u64::to_ne_bytes).concat());
    batch.syscall(libc::SYS_setitimer, &[which.into(), value.into(), 0.into()]);
}
