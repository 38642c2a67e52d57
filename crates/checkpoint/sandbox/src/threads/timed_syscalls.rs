//! Preserves the timeouts of interrupted system calls.
//!
//! If nanosleep, poll or a futex wait is interrupted without a signal handler, it continues through restart_syscall(2).
//! The call and its deadline are then in the thread's restart block, which user space can't read, and after the first
//! restart even the syscall number is lost. So the call and its deadline are recorded when a thread is first stopped in
//! it, and on the target the thread repeats the call with the remaining time.
//!
//! nanosleep reports the remaining time if the program passed a buffer for it. For other calls, the time
//! between the call and the first stop is unknown and is waited again: a timeout may expire late, but never early.
//!
//! A seccomp filter may kill a program for restart_syscall, which it never calls itself. Under a filter that might do so,
//! the original call is restarted with its full timeout.

use std::collections::HashMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use checkpoint_model::clocks::Clocks;
use checkpoint_model::image::InterruptedCall;
use sys::inject::Region;
use sys::libc;
use sys::memory::vm::{self, Remote};
use sys::ptrace::{Register, Registers, Stopped, restart};

const SECOND_NS: u64 = 1_000_000_000;

/// The interrupted calls of a job's threads, by TID.
#[derive(Clone, Debug, Default)]
pub struct InterruptedCalls(Arc<Mutex<HashMap<u32, RecordedCall>>>);

#[derive(Clone, Copy, Debug)]
struct RecordedCall {
    number: i64,
    arguments: [u64; 6],
    /// On the [call's clock](reading).
    deadline_ns: Option<i64>,
    /// The instruction and stack pointers, which identify the call.
    place: (u64, u64),
    /// The timeout argument that [`shorten`] substituted, which distinguishes a restarted call from a new one at the
    /// same place.
    substituted: Option<u64>,
}

/// Bytes of a `syscall` instruction.
pub(super) const CALL_BYTES: u64 = 2;

/// Whether the thread was stopped just before the `syscall` instruction that restarts this call.
fn is_about_to_continue(registers: &Registers, call: &RecordedCall) -> bool {
    let (rip, rsp) = place(registers);
    registers.result() == libc::SYS_restart_syscall && (rip.wrapping_add(CALL_BYTES), rsp) == call.place
}

/// Whether the thread's seccomp filters, apart from the `inherited` ones, allow restart_syscall(2).
fn may_restart(stopped: &Stopped, registers: &Registers, inherited: usize) -> io::Result<bool> {
    let mut number = inherited;
    while stopped.has_filter(number)? {
        let filter = stopped.filter(number)?;
        if !filter.is_some_and(|(program, _)| program.allows(libc::SYS_restart_syscall, registers.call_arguments())) {
            return Ok(false);
        }
        number += 1;
    }
    Ok(true)
}

fn place(registers: &Registers) -> (u64, u64) {
    (registers.get(Register::Rip), registers.get(Register::Rsp))
}

impl InterruptedCalls {
    fn known(&self) -> MutexGuard<'_, HashMap<u32, RecordedCall>> {
        // Poisoning is harmless: no holder of the lock leaves partial state.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the call that a thread was just stopped in. `now` has the job's clocks. `filters` is called,
    /// only if needed, for the number of seccomp filters inherited from the sandbox.
    pub fn note(
        &self,
        thread: u32,
        stopped: &mut Stopped,
        now: Clocks,
        filters: impl FnOnce() -> io::Result<usize>,
    ) -> io::Result<()> {
        let mut registers = stopped.registers()?;
        let mut known = self.known();
        let is_first = registers.result() == restart::BLOCK && registers.call() != Some(libc::SYS_restart_syscall);
        if is_first && !may_restart(stopped, &registers, filters()?)? {
            known.remove(&thread);
            registers.set(Register::Rax, restart::NO_HANDLER.cast_unsigned());
            let mask = stopped.signal_mask()?;
            return stopped.set_state(registers, mask);
        }
        if known.get(&thread).is_some_and(|call| is_about_to_continue(&registers, call)) {
            // Rewind to the state before the kernel prepared the restart.
            registers.set(Register::Rip, registers.get(Register::Rip) + CALL_BYTES);
            registers.set(Register::Rax, restart::BLOCK.cast_unsigned());
            registers.set(Register::OrigRax, libc::SYS_restart_syscall.cast_unsigned());
            let mask = stopped.signal_mask()?;
            return stopped.set_state(registers, mask);
        }
        if registers.result() == restart::NO_HANDLER
            && let Some((index, is_pointer)) = registers.call().and_then(repeated_timeout)
            && let Some((call, registers)) =
                shorten(stopped, registers, index, is_pointer, known.get(&thread), now.monotonic_ns)
        {
            known.insert(thread, call);
            let mask = stopped.signal_mask()?;
            return stopped.set_state(registers, mask);
        }
        if registers.result() != restart::BLOCK {
            known.remove(&thread);
            return Ok(());
        }
        let place = place(&registers);
        match registers.call() {
            // A stop signal may have interrupted another call since the record was made.
            Some(libc::SYS_restart_syscall) => {
                let is_other = known.get(&thread).is_some_and(|call| call.place != place);
                let _ = is_other.then(|| known.remove(&thread));
            }
            Some(number) => {
                let arguments = registers.call_arguments();
                let now_ns = reading(number, &arguments, now);
                let left = time_left(stopped, number, &arguments, now_ns);
                let deadline_ns = left.map(|left| now_ns.saturating_add(i64::try_from(left).unwrap_or(i64::MAX)));
                known.insert(thread, RecordedCall { number, arguments, deadline_ns, place, substituted: None });
            }
            None => {}
        }
        Ok(())
    }

    /// Records the deadline of a restored thread's [`repeated_timeout`] call, which the next migration would otherwise
    /// start again.
    pub fn adopt(&self, thread: u32, stopped: &Stopped, registers: &mut Registers, now_ns: i64) {
        if let Some((index, is_pointer)) = registers.call().and_then(repeated_timeout)
            && let Some((call, shortened)) = shorten(stopped, *registers, index, is_pointer, None, now_ns)
        {
            self.known().insert(thread, call);
            *registers = shortened;
        }
    }

    /// The recorded call of a stopped thread, if the kernel would continue it with restart_syscall(2).
    pub fn interrupted(&self, thread: u32, registers: &Registers, now: Clocks) -> Option<InterruptedCall> {
        if registers.result() != restart::BLOCK {
            return None;
        }
        let known = self.known();
        let RecordedCall { number, arguments, deadline_ns, .. } = *known.get(&thread)?;
        let now_ns = reading(number, &arguments, now);
        let left_ns = deadline_ns.map(|deadline| u64::try_from(deadline.saturating_sub(now_ns)).unwrap_or_default());
        Some(InterruptedCall { number, arguments, left_ns })
    }

    /// Recreates the thread's restart block by entering and interrupting the call with the remaining time, and updates
    /// `registers` accordingly. `then` has the job's clocks at the dump.
    pub fn continue_call(
        &self,
        stopped: &mut Stopped,
        region: Region,
        thread: u32,
        call: &InterruptedCall,
        registers: &mut Registers,
        (then, now): (Clocks, Clocks),
    ) -> io::Result<()> {
        let InterruptedCall { number, mut arguments, left_ns } = advanced(*call, then, now);
        let (left_ns, now_ns) = (left_ns.map(|left| left.max(1)), reading(number, &arguments, now));
        let time = left_ns.map(|left| {
            let begin = end_clock(number, &arguments).map_or(0, |_| now_ns);
            let time = left.saturating_add(u64::try_from(begin).unwrap_or_default());
            [time / SECOND_NS, time % SECOND_NS].map(u64::to_ne_bytes).concat()
        });
        let pointed = match (timeout_argument(number), &time) {
            (Some(index), Some(time)) => Some((index, time.as_slice())),
            _ if number == libc::SYS_poll => {
                if let Some(left) = left_ns {
                    arguments[2] = left.div_ceil(1_000_000);
                }
                None
            }
            // Repeating the call without its timeout could block forever.
            _ => {
                finish_with(registers, -i64::from(libc::EINTR));
                return Ok(());
            }
        };
        match sys::inject::enter_call(stopped, region, number, arguments, pointed)? {
            restart::BLOCK => {
                registers.set(Register::Rax, restart::BLOCK.cast_unsigned());
                let deadline_ns = left_ns.map(|left| now_ns.saturating_add(i64::try_from(left).unwrap_or(i64::MAX)));
                let known = RecordedCall {
                    number,
                    arguments: call.arguments,
                    deadline_ns,
                    place: place(registers),
                    substituted: None,
                };
                self.known().insert(thread, known);
            }
            // The call completed immediately.
            result => finish_with(registers, result),
        }
        Ok(())
    }
}

/// The call as of `now`, if it was dumped at `then`. Another node's wall clock can be behind.
pub fn advanced(call: InterruptedCall, then: Clocks, now: Clocks) -> InterruptedCall {
    let [then_ns, now_ns] = [then, now].map(|clocks| reading(call.number, &call.arguments, clocks));
    let left_ns = call.left_ns.map(|left| left.saturating_add_signed(then_ns.saturating_sub(now_ns)));
    InterruptedCall { left_ns, ..call }
}

/// For a call that is restarted with unchanged arguments, returns the index of its timeout argument and whether that
/// points to a `struct timespec` rather than being milliseconds.
fn repeated_timeout(number: i64) -> Option<(usize, bool)> {
    match number {
        libc::SYS_epoll_wait | libc::SYS_epoll_pwait => Some((3, false)),
        libc::SYS_epoll_pwait2 | libc::SYS_semtimedop => Some((3, true)),
        libc::SYS_rt_sigtimedwait => Some((2, true)),
        _ => None,
    }
}

/// Replaces the timeout of a [`repeated_timeout`] call by the remaining time. At the first stop the call's start is
/// unknown, so it keeps its full timeout: expiring late is allowed, expiring early isn't.
fn shorten(
    stopped: &Stopped,
    mut registers: Registers,
    index: usize,
    is_pointer: bool,
    before: Option<&RecordedCall>,
    now_ns: i64,
) -> Option<(RecordedCall, Registers)> {
    /// An offset below the stack's red zone, with space for a `struct timespec`.
    const BELOW_STACK: u64 = 128 + 64;
    const MILLISECOND_NS: u64 = 1_000_000;
    /// Tells the restarted call from a new one with the same timeout. The kernel ignores the upper half of an int.
    const SUBSTITUTED: u64 = 1 << 62;
    let (number, arguments, place) = (registers.call()?, registers.call_arguments(), place(&registers));
    let requested = arguments[index];
    let is_same =
        |known: &&RecordedCall| known.substituted == Some(requested) && (known.number, known.place) == (number, place);
    let deadline_ns = match before.filter(is_same).and_then(|known| known.deadline_ns) {
        Some(deadline) if deadline > now_ns => deadline,
        _ => {
            let timeout = if is_pointer {
                duration_at(stopped, requested)?
            } else {
                // The argument is an int; a negative value means no timeout.
                u64::try_from(u32::try_from(requested & 0xffff_ffff).ok()?.cast_signed()).ok()? * MILLISECOND_NS
            };
            now_ns.saturating_add(i64::try_from(timeout).ok()?)
        }
    };
    let left = u64::try_from(deadline_ns - now_ns).ok()?;
    let substituted = if is_pointer {
        let address = (registers.get(Register::Rsp) - BELOW_STACK) & !15;
        let time = [left / SECOND_NS, left % SECOND_NS].map(u64::to_ne_bytes).concat();
        vm::Memory::open(stopped.thread()).ok()?.write(address, &time).ok()?;
        address
    } else {
        left.div_ceil(MILLISECOND_NS) | SUBSTITUTED
    };
    let register = if index == 2 { Register::Rdx } else { Register::R10 };
    registers.set(register, substituted);
    Some((
        RecordedCall { number, arguments, deadline_ns: Some(deadline_ns), place, substituted: Some(substituted) },
        registers,
    ))
}

/// Makes a thread's interrupted call return this result.
pub fn finish_with(registers: &mut Registers, result: i64) {
    registers.set(Register::Rax, result.cast_unsigned());
    registers.set(Register::OrigRax, u64::MAX);
}

/// The index of the argument that points to the timeout.
fn timeout_argument(number: i64) -> Option<usize> {
    match number {
        libc::SYS_nanosleep => Some(0),
        libc::SYS_clock_nanosleep => Some(2),
        libc::SYS_futex => Some(3),
        _ => None,
    }
}

/// The clock of an absolute timeout; `None` for a relative one. Only relative sleeps use restart_syscall(2).
fn end_clock(number: i64, arguments: &[u64; 6]) -> Option<libc::clockid_t> {
    const FUTEX_COMMANDS: u64 = 0x7f;
    const FUTEX_WAIT: u64 = 0;
    const FUTEX_CLOCK_REALTIME: u64 = 256;
    let operation = arguments[1];
    if number != libc::SYS_futex || operation & FUTEX_COMMANDS == FUTEX_WAIT {
        None
    } else if operation & FUTEX_CLOCK_REALTIME != 0 {
        Some(libc::CLOCK_REALTIME)
    } else {
        Some(libc::CLOCK_MONOTONIC)
    }
}

/// The time on the clock that a call's timeout follows. A wall-clock deadline never passes through the monotonic clock,
/// because the two advance differently in a migration.
fn reading(number: i64, arguments: &[u64; 6], clocks: Clocks) -> i64 {
    if end_clock(number, arguments) == Some(libc::CLOCK_REALTIME) { clocks.realtime_ns } else { clocks.monotonic_ns }
}

/// Reads a `struct timespec` from the thread's memory, in nanoseconds.
pub(crate) fn duration_at(stopped: &Stopped, address: u64) -> Option<u64> {
    let mut bytes = [0; 16];
    let remote = [Remote { address, length: 16 }];
    if address == 0 || vm::read_vectored(stopped.thread(), &mut bytes, &remote).ok()? != 16 {
        return None;
    }
    let (seconds, rest) = bytes.split_at(8);
    let seconds = u64::from_ne_bytes(seconds.try_into().ok()?);
    Some(seconds.saturating_mul(SECOND_NS).saturating_add(u64::from_ne_bytes(rest.try_into().ok()?)))
}

pub(crate) fn time_left(stopped: &Stopped, number: i64, arguments: &[u64; 6], now_ns: i64) -> Option<u64> {
    let duration = |address: u64| duration_at(stopped, address);
    match number {
        libc::SYS_nanosleep => duration(arguments[1]).or_else(|| duration(arguments[0])),
        libc::SYS_clock_nanosleep => duration(arguments[3]).or_else(|| duration(arguments[2])),
        libc::SYS_futex => {
            let begin = end_clock(number, arguments).map_or(0, |_| now_ns);
            duration(arguments[3]).map(|end| end.saturating_sub(u64::try_from(begin).unwrap_or_default()))
        }
        // The argument is an int; a negative value means no timeout.
        libc::SYS_poll => {
            let milliseconds = u32::try_from(arguments[2] & 0xffff_ffff).ok()?.cast_signed();
            u64::try_from(milliseconds).ok().map(|milliseconds| milliseconds * 1_000_000)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deadline_follows_its_own_clock() {
        let later = Clocks { monotonic_ns: 70, boottime_ns: 70, realtime_ns: -5 };
        let left = [0, libc::FUTEX_CLOCK_REALTIME].map(|clock| {
            let arguments = [0, (libc::FUTEX_WAIT_BITSET | clock) as u64, 0, 0, 0, 0];
            let call = InterruptedCall { number: libc::SYS_futex, arguments, left_ns: Some(100) };
            advanced(call, Clocks::default(), later).left_ns
        });
        assert_eq!(left, [Some(30), Some(105)]);
    }
}
