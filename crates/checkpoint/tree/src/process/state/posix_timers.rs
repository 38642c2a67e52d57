//! POSIX timers: see timer_create(2).
//!
//! The kernel rearms an expired periodic timer only when its signal is dequeued, and reports the overruns only in that
//! signal. So the dump dequeues the signals of such timers, and each timer is later set to its first undelivered
//! expiration. The kernel then sends the signal again and counts overruns from that time. This happens on the target,
//! or on the source if the migration is aborted.

use checkpoint_model::clocks::Clocks;
use checkpoint_model::image::{LiveProcess, PosixTimer, TreeImage};
use serde_bytes::ByteBuf;
use sys::inject::{self, Region, SyscallBatch};
use sys::libc;
use sys::ptrace::Stopped;

/// Bytes of the kernel's signal set.
pub(crate) const SIGNAL_SET_BYTES: usize = 8;
const SECOND_NS: i64 = 1_000_000_000;
/// The offsets of `si_code`, `si_timerid` and `si_overrun` in `siginfo_t`.
const CODE_AT: usize = 8;
const TIMER_AT: usize = 16;
const OVERRUNS_AT: usize = 20;

fn word(info: &[u8], at: usize) -> i32 {
    info.get(at..at + 4).and_then(|bytes| bytes.try_into().ok()).map_or(0, i32::from_ne_bytes)
}

/// The timer that a signal comes from.
fn timer_of(info: &[u8]) -> Option<i32> {
    (word(info, CODE_AT) == libc::SI_TIMER).then(|| word(info, TIMER_AT))
}

/// Dequeues the pending signals of periodic timers, and returns each timer's ID and expiration count.
pub(crate) fn take_expired(
    leader: &mut Stopped,
    region: Region,
    pending: &mut Vec<ByteBuf>,
    is_periodic: impl Fn(i32) -> bool,
) -> Result<Vec<(i32, u64)>, inject::Error> {
    let is_periodic_signal = |info: &ByteBuf| timer_of(info).is_some_and(&is_periodic);
    let mut signals: Vec<i32> =
        pending.iter().filter(|info| is_periodic_signal(info)).map(|info| word(info, 0)).collect();
    signals.sort_unstable();
    signals.dedup();
    if signals.is_empty() {
        return Ok(Vec::new());
    }
    // Signals with the same number are dequeued in order, so all of them have to be dequeued.
    let (taken, left): (Vec<ByteBuf>, Vec<ByteBuf>) =
        std::mem::take(pending).into_iter().partition(|info| signals.contains(&word(info, 0)));
    *pending = left;
    let mut batch = SyscallBatch::new();
    let no_timeout = batch.data(&[0; 16]);
    let mut rooms = Vec::with_capacity(taken.len());
    for info in &taken {
        let set = batch.data(&(1u64 << (word(info, 0) - 1)).to_ne_bytes());
        let room = batch.reserve(128);
        let arguments = [set.into(), room.into(), no_timeout.into(), SIGNAL_SET_BYTES.into()];
        rooms.push((batch.syscall(libc::SYS_rt_sigtimedwait, &arguments), room));
    }
    let results = batch.run(leader, region)?;
    let mut expired = Vec::new();
    for (slot, room) in rooms {
        if results.get(slot).is_err() {
            continue;
        }
        let info = results.data(room, 128);
        match timer_of(info).filter(|timer| is_periodic(*timer)) {
            Some(timer) => expired.push((timer, 1 + u64::from(word(info, OVERRUNS_AT).unsigned_abs()))),
            None => pending.push(ByteBuf::from(info)),
        }
    }
    Ok(expired)
}

/// The timer as the main thread of its process must create it, with the TID of the process's own PID namespace.
///
/// A timer outlives the thread that it notifies, and the thread or process whose CPU time it measures, but can't be
/// created without them. It then sends no signals.
pub(crate) fn recreatable(timer: &PosixTimer, (process, live): (u32, &LiveProcess), tree: &TreeImage) -> PosixTimer {
    /// A CPU clock is negative. Above these bits it has the complement of a PID or TID, or of 0 for its creator.
    const KIND_BITS: i32 = 3;
    const PER_THREAD: i32 = 4;
    let own_number = |other: u32| tree.layout.namespaces.number_for(process, other);
    let threads = live.threads.iter().map(|it| (it.thread, it.numbers.last().copied().unwrap_or(it.thread)));
    // A main thread that has exited does so only after this.
    let mut threads = threads.chain(own_number(process).map(|number| (process, number)));
    let silent = PosixTimer { notify: libc::SIGEV_NONE, ..*timer };
    let mut timer = *timer;
    let notifies_thread = timer.notify == libc::SIGEV_THREAD_ID;
    if notifies_thread {
        let Some((_, number)) = threads.clone().find(|(thread, _)| *thread == timer.thread) else {
            return PosixTimer { clock: if timer.clock < 0 { libc::CLOCK_MONOTONIC } else { timer.clock }, ..silent };
        };
        timer.thread = number;
    }
    let Ok(owner) = u32::try_from(!(timer.clock >> KIND_BITS)) else { return timer };
    let exists = match (timer.clock & PER_THREAD != 0, owner) {
        (true, 0) if notifies_thread => {
            // Linux doesn't show the creator. Profilers have each thread notify itself.
            timer.clock = !timer.thread.cast_signed() << KIND_BITS | timer.clock & ((1 << KIND_BITS) - 1);
            true
        }
        (_, 0) => true,
        (true, _) => threads.any(|(_, number)| number == owner),
        (false, _) => tree.processes.iter().any(|other| own_number(other.process) == Some(owner)),
    };
    if exists { timer } else { PosixTimer { clock: libc::CLOCK_MONOTONIC, ..silent } }
}

/// Appends the syscalls that rearm timers which were dumped when the job's clocks read `then`.
pub(crate) fn arm<'a>(
    batch: &mut SyscallBatch,
    timers: impl IntoIterator<Item = &'a PosixTimer>,
    then: Clocks,
    now: Clocks,
) {
    for timer in timers {
        let (left, interval) = (ns(timer.left_ns), ns(timer.interval_ns));
        let next = |clock: i64| clock.saturating_add(left).saturating_sub(ns(timer.expired).saturating_mul(interval));
        let (flags, value) = match timer.clock {
            _ if timer.left_ns == 0 && timer.expired == 0 => continue,
            // If the absolute time has passed, the kernel counts overruns from it.
            libc::CLOCK_MONOTONIC => (libc::TIMER_ABSTIME, next(then.monotonic_ns)),
            libc::CLOCK_BOOTTIME | libc::CLOCK_BOOTTIME_ALARM => (libc::TIMER_ABSTIME, next(then.boottime_ns)),
            libc::CLOCK_REALTIME | libc::CLOCK_REALTIME_ALARM | libc::CLOCK_TAI => {
                // Linux doesn't show whether the timer was set to a time or to a duration. Neither may end early.
                let elapsed = now.monotonic_ns.saturating_sub(then.monotonic_ns);
                let passed = elapsed.min(now.realtime_ns.saturating_sub(then.realtime_ns));
                if timer.expired == 0 && passed < left {
                    // A relative timeout is unaffected by changes to the system clock.
                    (0, left.saturating_sub(passed))
                } else {
                    let leap = sys::process::clock_ns(timer.clock).saturating_sub(now.realtime_ns);
                    (libc::TIMER_ABSTIME, next(now.realtime_ns.saturating_add(leap).saturating_sub(passed)))
                }
            }
            // CPU-time clocks don't advance while the process is stopped.
            _ => (0, left),
        };
        let value = value.max(1);
        let value = [interval / SECOND_NS, interval % SECOND_NS, value / SECOND_NS, value % SECOND_NS];
        let value = batch.data(&value.map(i64::to_ne_bytes).concat());
        batch.syscall(libc::SYS_timer_settime, &[timer.id.into(), flags.into(), value.into(), 0.into()]);
    }
}

fn ns(time: u64) -> i64 {
    i64::try_from(time).unwrap_or(i64::MAX)
}
