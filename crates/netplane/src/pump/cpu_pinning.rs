//! Pins the net thread to its processor while bulk data is received.
//!
//! The scheduler moves a woken thread to its waker's processor, unless the thread's former processor is idle. The net
//! thread is woken by a device's interrupt, or by a sender on the same machine, while its former processor is busy with
//! the program that reads the data just delivered. So the net thread would move to and fro, often to the processor that
//! the sender needs. While bulk data arrives it is therefore pinned to its present processor, for [`HELD`] at a time.
//! In between it is free, so that the scheduler can move it away from a processor where other work runs.
//!
//! Measured on two processors that the client uses as well, with pinning and without in turn (sixteen and thirty runs
//! each): 12 and 17% more received over one connection. Over eight connections, and over one beside a busy loop,
//! pinning makes no difference, nor would it for sending or for new connections. It would cost redis-benchmark with its
//! 50 connections up to 7%.

use std::io;
use std::time::Duration;

use netstack::Instant;
use sys::process::MYSELF;

/// How long the thread stays pinned.
const HELD: Duration = Duration::from_millis(100);
/// How long the thread is free after that.
const FREE: Duration = Duration::from_millis(1);
/// The thread is pinned again after so many bulk packets while it was free.
const MUCH: u32 = 4;

/// Pins and frees the calling thread.
#[derive(Debug, Default)]
pub(crate) struct CpuPinning {
    /// Bulk packets since the last change of state.
    count: u32,
    /// End of the present state.
    until: Instant,
    /// While the thread is pinned: the processors on which it may run otherwise.
    everywhere: Option<Vec<u32>>,
    /// The kernel has refused to pin the thread.
    never: bool,
}

impl CpuPinning {
    /// A large packet has arrived.
    pub(crate) fn note_bulk(&mut self) {
        self.count += 1;
    }

    /// Pins or frees the thread when that is due. To be called regularly.
    pub(crate) fn turn(&mut self, now: Instant) {
        if now < self.until || self.never {
            return;
        }
        let much = std::mem::take(&mut self.count) >= MUCH;
        let (state, changed) = match self.everywhere.take() {
            Some(everywhere) => (FREE, sys::process::set_affinity(MYSELF, &everywhere)),
            None if much => (HELD, self.bind()),
            None => (FREE, Ok(())),
        };
        self.until = now + state;
        if let Err(error) = changed {
            self.never = true;
            tracing::info!(%error, "can't pin the net thread to a processor");
        }
    }

    fn bind(&mut self) -> io::Result<()> {
        let everywhere = sys::process::affinity(MYSELF)?;
        let here = nix::sched::sched_getcpu()?;
        if let ([_, _, ..], Ok(here)) = (&everywhere[..], u32::try_from(here)) {
            sys::process::set_affinity(MYSELF, &[here])?;
            self.everywhere = Some(everywhere);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn processors() -> Vec<u32> {
        sys::process::affinity(MYSELF).unwrap()
    }

    #[test]
    fn it_is_bound_while_much_arrives_and_free_in_between_and_after() {
        let everywhere = processors();
        let mut now = Instant::from_millis(1000);
        let mut cpu_pinning = CpuPinning::default();
        let mut turn = |bulk: u32, later: Duration| {
            (0..bulk).for_each(|_| cpu_pinning.note_bulk());
            now += later;
            cpu_pinning.turn(now);
            processors()
        };
        assert_eq!(turn(MUCH - 1, FREE), everywhere, "little has arrived");
        for _ in 0..3 {
            let bound = turn(MUCH, FREE);
            assert_eq!(bound.len(), 1);
            assert!(everywhere.contains(&bound[0]));
            assert_eq!(turn(MUCH, HELD / 2), bound);
            assert_eq!(turn(MUCH, HELD / 2), everywhere);
        }
        assert_eq!(turn(0, FREE), everywhere);
        assert_eq!(turn(0, HELD), everywhere);
    }
}
