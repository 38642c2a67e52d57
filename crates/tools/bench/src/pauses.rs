//! Detects pauses of the whole machine. When a hypervisor deschedules a virtual machine, clients in it see what looks
//! like a server stall.
//!
//! A real-time thread on each CPU records when it woke up late. If all were late at once, the machine was paused.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use sys::process::{CALLER, SchedulingAttributes};

/// How often each thread should run.
const TICK: Duration = Duration::from_millis(1);
/// A thread is late if this much time passes between two wake-ups.
const LATE: Duration = Duration::from_millis(3);
/// The lowest real-time priority.
const PRIORITY: u32 = 1;

/// Watches for pauses until it is stopped.
pub(crate) struct Watch {
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<io::Result<Vec<Range<Instant>>>>>,
}

impl Watch {
    pub(crate) fn start() -> io::Result<Watch> {
        let stop = Arc::new(AtomicBool::new(false));
        let cpus = sys::process::affinity(CALLER)?;
        let spawn = |cpu: u32| {
            let stop = Arc::clone(&stop);
            std::thread::spawn(move || late_on(cpu, &stop))
        };
        let threads = cpus.into_iter().map(spawn).collect();
        Ok(Watch { stop, threads })
    }

    /// Stops, and returns the pauses in order.
    ///
    /// # Errors
    /// When a thread could not set its CPU affinity or real-time priority.
    pub(crate) fn stop(mut self) -> io::Result<Vec<Range<Instant>>> {
        self.stop.store(true, Ordering::Relaxed);
        let late = std::mem::take(&mut self.threads).into_iter().map(|thread| match thread.join() {
            Ok(late) => late,
            Err(panic) => std::panic::resume_unwind(panic),
        });
        let late: Vec<Vec<_>> = late.collect::<io::Result<_>>()?;
        Ok(late.into_iter().reduce(|one, other| intersection(&one, &other)).unwrap_or_default())
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Pins the calling thread to `cpu`, and returns the intervals in which it should have run but didn't.
fn late_on(cpu: u32, stop: &AtomicBool) -> io::Result<Vec<Range<Instant>>> {
    sys::process::set_affinity(CALLER, &[cpu])?;
    let policy = u32::try_from(nix::libc::SCHED_FIFO).unwrap_or_default();
    let first = SchedulingAttributes { policy, priority: PRIORITY, ..SchedulingAttributes::default() };
    sys::process::set_scheduling(CALLER, &first)?;
    let mut late = Vec::new();
    let mut last = Instant::now();
    while !stop.load(Ordering::Relaxed) {
        std::thread::sleep(TICK);
        let now = Instant::now();
        if now - last >= LATE {
            late.push(last + TICK..now);
        }
        last = now;
    }
    Ok(late)
}

/// The intersection of two lists of ranges, each in order and without overlaps.
fn intersection(one: &[Range<Instant>], other: &[Range<Instant>]) -> Vec<Range<Instant>> {
    let (mut one, mut other) = (one.iter().peekable(), other.iter().peekable());
    let mut both = Vec::new();
    while let (Some(a), Some(b)) = (one.peek(), other.peek()) {
        let range = a.start.max(b.start)..a.end.min(b.end);
        let next = if a.end < b.end { &mut one } else { &mut other };
        next.next();
        if !range.is_empty() {
            both.push(range);
        }
    }
    both
}

/// The total duration of the pauses within `span`.
pub(crate) fn within(pauses: &[Range<Instant>], span: Range<Instant>) -> Duration {
    intersection(pauses, &[span]).iter().map(|pause| pause.end - pause.start).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_are_the_intersection_of_late_intervals() {
        let zero = Instant::now();
        let at = |ms| zero + Duration::from_millis(ms);
        let range = |(from, to)| at(from)..at(to);
        let one = [(0, 5), (10, 20), (30, 40)].map(range);
        let other = [(4, 12), (15, 32), (50, 60)].map(range);
        let both = intersection(&one, &other);
        assert_eq!(both, [(4, 5), (10, 12), (15, 20), (30, 32)].map(range));
        assert_eq!(intersection(&other, &one), both);
        assert_eq!(within(&both, range((11, 31))), Duration::from_millis(1 + 5 + 1));
        assert_eq!(within(&both, range((5, 10))), Duration::ZERO);
    }
}
