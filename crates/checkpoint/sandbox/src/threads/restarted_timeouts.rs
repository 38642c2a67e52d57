//! Lets the timeouts expire that the kernel starts again after each stop, however often the job is paused.
//!
//! These are `SO_RCVTIMEO`, `SO_SNDTIMEO`, and the timeouts that [`super::timed_syscalls`] can't preserve. The first pause
//! in such a call records its deadline, and a stop after that deadline ends the call. The time before the first pause is
//! unknown and is waited again, so a timeout may expire late, but never early.
//!
//! A pause marks the call in the upper half of its number, to tell its restart from a new call. The kernel ignores that
//! half, and the result overwrites it, so neither the program nor its seccomp filter sees the mark. Every stop removes it.

use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use sys::ptrace::{Register, Registers, Stopped, restart};
use sys::socket::unix::{self, Timeout};
use sys::{Pid, libc};

use super::timed_syscalls::{duration_at, finish_with, time_left};

const MARK: u64 = 1 << 62;

/// The deadlines of a job's marked calls, by TID.
#[derive(Clone, Debug, Default)]
pub struct RestartedTimeouts(Arc<Mutex<HashMap<u32, Deadline>>>);

#[derive(Clone, Copy, Debug)]
struct Deadline {
    at: Instant,
    /// The call's result when it times out.
    result: i64,
    /// Whether the call has been restarted since the deadline was recorded, so that the kernel's own one is later.
    needs_stop: bool,
}

impl RestartedTimeouts {
    /// Removes the mark of a thread that was just stopped, and ends its call if that has timed out.
    pub fn note(&self, thread: u32, stopped: &mut Stopped) -> io::Result<()> {
        let (mut registers, mut known) = (stopped.registers()?, self.known());
        let deadline = known.remove(&thread);
        if registers.call().is_none_or(|number| number.cast_unsigned() & MARK == 0) {
            return Ok(());
        }
        registers.set(Register::OrigRax, registers.get(Register::OrigRax) & !MARK);
        // `Stopped` hides the interruption only of calls whose number it knows.
        if registers.result() == -i64::from(libc::EINTR) {
            registers.set(Register::Rax, restart::NO_HANDLER.cast_unsigned());
        }
        let is_waiting = [restart::SYSTEM, restart::NO_HANDLER, restart::BLOCK].contains(&registers.result());
        match deadline.filter(|_| is_waiting) {
            Some(deadline) if deadline.at <= Instant::now() => finish_with(&mut registers, deadline.result),
            Some(deadline) => drop(known.insert(thread, Deadline { needs_stop: true, ..deadline })),
            None => {}
        }
        set_registers(stopped, registers)
    }

    /// Marks the calls of all threads at the end of a pause. Each thread comes with its TID and its process's host PID.
    pub fn mark<'a>(&self, threads: impl Iterator<Item = (Pid, u32, &'a mut Stopped)>) {
        let mut known = self.known();
        let before = std::mem::take(&mut *known);
        let marked = threads.filter_map(|(pid, thread, stopped)| {
            let mut registers = stopped.registers().ok()?;
            let deadline = before.get(&thread).copied().or_else(|| {
                let (timeout, result) = restarted_timeout(pid, stopped, &registers)?;
                Some(Deadline { at: Instant::now().checked_add(timeout)?, result, needs_stop: false })
            })?;
            registers.set(Register::OrigRax, registers.get(Register::OrigRax) | MARK);
            set_registers(stopped, registers).ok().map(|()| (thread, deadline))
        });
        known.extend(marked);
    }

    /// Returns the threads that must be stopped now for their calls to end, and when the next one must.
    pub fn take_due(&self) -> (Vec<u32>, Option<Instant>) {
        let (mut known, now) = (self.known(), Instant::now());
        let is_due = |deadline: &mut Deadline| deadline.at <= now && std::mem::take(&mut deadline.needs_stop);
        let due = known.iter_mut().filter_map(|(thread, deadline)| is_due(deadline).then_some(*thread)).collect();
        (due, known.values().filter(|deadline| deadline.needs_stop).map(|deadline| deadline.at).min())
    }

    fn known(&self) -> MutexGuard<'_, HashMap<u32, Deadline>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn set_registers(stopped: &mut Stopped, registers: Registers) -> io::Result<()> {
    let mask = stopped.signal_mask()?;
    stopped.set_state(registers, mask)
}

/// The timeout with which an interrupted call starts again, and its result when that expires.
fn restarted_timeout(pid: Pid, stopped: &Stopped, registers: &Registers) -> Option<(Duration, i64)> {
    const FUTEX_COMMANDS: u64 = 0x7f;
    let (number, arguments) = (registers.call()?, registers.call_arguments());
    let int = |index: usize| u32::try_from(arguments[index] & 0xffff_ffff).unwrap_or_default().cast_signed();
    let of_socket = |which| {
        let socket = sys::process::fetch_descriptor(pid, int(0)).ok()?;
        Some((unix::timeout(socket.as_fd(), which).ok()??, -i64::from(libc::EAGAIN)))
    };
    let relative = |result| Some((Duration::from_nanos(time_left(stopped, number, &arguments, 0)?), result));
    let is_elapsed_time = [libc::CLOCK_REALTIME, libc::CLOCK_MONOTONIC, libc::CLOCK_BOOTTIME].contains(&int(0));
    match (registers.result(), number) {
        // A call that waits for the shim has the first of these results.
        (restart::SYSTEM | restart::NO_HANDLER, libc::SYS_accept | libc::SYS_accept4) => of_socket(Timeout::Receive),
        (restart::NO_HANDLER, _) => match number {
            libc::SYS_read | libc::SYS_readv | libc::SYS_recvfrom | libc::SYS_recvmsg | libc::SYS_recvmmsg => {
                of_socket(Timeout::Receive)
            }
            libc::SYS_write | libc::SYS_writev | libc::SYS_sendto | libc::SYS_sendmsg | libc::SYS_sendmmsg => {
                of_socket(Timeout::Send)
            }
            libc::SYS_io_getevents => Some((Duration::from_nanos(duration_at(stopped, arguments[4])?), 0)),
            libc::SYS_poll | libc::SYS_nanosleep => relative(0),
            libc::SYS_clock_nanosleep if is_elapsed_time && int(1) & libc::TIMER_ABSTIME == 0 => relative(0),
            // Only `FUTEX_WAIT`, which is 0, has a relative timeout.
            libc::SYS_futex if arguments[1] & FUTEX_COMMANDS == 0 => relative(-i64::from(libc::ETIMEDOUT)),
            _ => None,
        },
        _ => None,
    }
}
