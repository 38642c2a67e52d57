//! Pins the net thread to its CPU while bulk data is received.
//!
//! The scheduler moves a woken thread to its waker's CPU unless the thread's previous CPU is idle. The net thread is
//! woken by a device interrupt or a local sender, while its previous CPU runs the program that reads the data just
//! delivered. The net thread would therefore bounce between CPUs, often onto the one that the sender needs. So while
//! bulk data arrives, it is pinned to its current CPU for [`PINNED_TIME`] at a time. In between it is unpinned, so that
//! the scheduler can move it off a busy CPU.
//!
//! Measured on two CPUs shared with the client, alternating with and without pinning (16 and 30 runs each): receive
//! throughput on one connection rose by 12% and 17%. Pinning makes no difference with eight connections, next to a busy
//! loop, for sending, or for new connections. It would cost redis-benchmark with 50 connections up to 7%.

use std::io;
use std::time::Duration;

use netstack::Instant;
use sys::process::CALLER;

/// How long the thread stays pinned.
const PINNED_TIME: Duration = Duration::from_millis(100);
/// How long the thread stays unpinned between two pinned periods.
const UNPINNED_TIME: Duration = Duration::from_millis(1);
/// Number of bulk packets in an unpinned period that causes the thread to be pinned.
const BULK_THRESHOLD: u32 = 4;

/// Pins and unpins the calling thread.
#[derive(Debug, Default)]
pub(crate) struct CpuPinning {
    /// Bulk packets since the last change of state.
    count: u32,
    /// End of the present state.
    until: Instant,
    /// While the thread is pinned: its original CPU affinity.
    allowed_cpus: Option<Vec<u32>>,
    /// The kernel has refused to pin the thread.
    disabled: bool,
}

impl CpuPinning {
    /// Records a received bulk packet.
    pub(crate) fn note_bulk(&mut self) {
        self.count += 1;
    }

    /// Pins or unpins the thread when that is due. Call this regularly.
    pub(crate) fn tick(&mut self, now: Instant) {
        if now < self.until || self.disabled {
            return;
        }
        let is_busy = std::mem::take(&mut self.count) >= BULK_THRESHOLD;
        let (state, changed) = match self.allowed_cpus.take() {
            Some(allowed_cpus) => (UNPINNED_TIME, sys::process::set_affinity(CALLER, &allowed_cpus)),
            None if is_busy => (PINNED_TIME, self.pin()),
            None => (UNPINNED_TIME, Ok(())),
        };
        self.until = now + state;
        if let Err(error) = changed {
            self.disabled = true;
            tracing::info!(%error, "can't pin the net thread to a CPU");
        }
    }

    fn pin(&mut self) -> io::Result<()> {
        let allowed_cpus = sys::process::affinity(CALLER)?;
        let here = nix::sched::sched_getcpu()?;
        if let ([_, _, ..], Ok(here)) = (&allowed_cpus[..], u32::try_from(here)) {
            sys::process::set_affinity(CALLER, &[here])?;
            self.allowed_cpus = Some(allowed_cpus);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cpus() -> Vec<u32> {
        sys::process::affinity(CALLER).unwrap()
    }

    #[test]
    fn the_thread_is_pinned_only_during_bulk_traffic() {
        let allowed_cpus = cpus();
        let mut now = Instant::from_millis(1000);
        let mut cpu_pinning = CpuPinning::default();
        let mut tick = |bulk: u32, later: Duration| {
            (0..bulk).for_each(|_| cpu_pinning.note_bulk());
            now += later;
            cpu_pinning.tick(now);
            cpus()
        };
        assert_eq!(tick(BULK_THRESHOLD - 1, UNPINNED_TIME), allowed_cpus, "little has arrived");
        for _ in 0..3 {
            let bound = tick(BULK_THRESHOLD, UNPINNED_TIME);
            assert_eq!(bound.len(), 1);
            assert!(allowed_cpus.contains(&bound[0]));
            assert_eq!(tick(BULK_THRESHOLD, PINNED_TIME / 2), bound);
            assert_eq!(tick(BULK_THRESHOLD, PINNED_TIME / 2), allowed_cpus);
        }
        assert_eq!(tick(0, UNPINNED_TIME), allowed_cpus);
        assert_eq!(tick(0, PINNED_TIME), allowed_cpus);
    }
}
