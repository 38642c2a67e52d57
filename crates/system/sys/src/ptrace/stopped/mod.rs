//! A stopped tracee: reading and setting its state, and restoring that state when it is detached.

mod run;
mod waiting;

use std::io;
use std::time::{Duration, Instant};

use super::dispatch::{self, Dispatch};
use super::registers::{raw_registers, set_raw_registers};
use super::{
    Cause, FOLLOW, PTRACE_EVENT_STOP, Register, Registers, Report, Seized, detach_pending, event_message, request,
    resume, wait,
};
use crate::Pid;
use crate::memory::vm::{self, Remote};
use crate::process::tgkill;

pub(crate) use run::Call;
pub use waiting::Waiting;

const PTRACE_GETSIGMASK: u32 = 0x420a;
const PTRACE_SETSIGMASK: u32 = 0x420b;
const PTRACE_PEEKSIGINFO: u32 = 0x4209;
const PTRACE_GET_RSEQ_CONFIGURATION: u32 = 0x420f;
const NT_X86_XSTATE: usize = 0x202;
/// The state in the format of FXSAVE, which is also how the XSAVE format begins.
const NT_PRFPREG: usize = 2;
const FXSAVE_BYTES: usize = 512;
/// The FXSAVE area plus the XSAVE header.
const XSAVE_BYTES: usize = 576;
const SUSPEND_SECCOMP: i32 = 1 << 21;
/// A thread marks the end of a batch by sending itself the first of these signals that isn't already pending. All
/// others stay blocked. Programs don't use SIGSTKFLT, and the C library reserves the last two.
const END_SIGNALS: [i32; 5] = [libc::SIGSTKFLT, libc::SIGVTALRM, libc::SIGXFSZ, 32, 33];
/// Synchronous fault signals, which the kernel delivers even if they are blocked.
const FAULTS: [i32; 5] = [libc::SIGSEGV, libc::SIGBUS, libc::SIGILL, libc::SIGFPE, libc::SIGSYS];
/// How long to wait for a killed thread to exit.
const REAP_TIMEOUT: Duration = Duration::from_millis(200);

/// A thread's registration for restartable sequences (rseq(2)).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RseqConfiguration {
    /// Address of the area.
    pub address: u64,
    /// Its size.
    pub size: u32,
    /// The signature.
    pub signature: u32,
}

/// A traced thread that is stopped.
///
/// Dropping this value lets the thread continue with the registers and signal mask it had.
#[derive(Debug)]
pub struct Stopped {
    pub(super) thread: Pid,
    cause: Cause,
    saved: Option<Saved>,
    children: Vec<Pid>,
    /// Unblockable signals that arrived while injected code ran. They are sent again on detach.
    deferred: Vec<i32>,
    /// The thread has exited or is already detached.
    finished: bool,
    /// The thread is at a stop from which the kernel wouldn't restart an interrupted system call.
    unsettled: bool,
}

#[derive(Debug, Clone, Copy)]
struct Saved {
    registers: Registers,
    mask: u64,
    rseq: Option<RseqConfiguration>,
    dispatch: Option<Dispatch>,
    /// See [`END_SIGNALS`].
    end_signal: i32,
}

impl Stopped {
    pub(super) fn new(thread: Pid, cause: Cause, children: Vec<Pid>) -> Stopped {
        Stopped { thread, cause, saved: None, children, deferred: Vec::new(), finished: false, unsettled: false }
    }

    /// The thread.
    pub fn thread(&self) -> Pid {
        self.thread
    }

    /// Why the thread is stopped.
    pub fn cause(&self) -> Cause {
        self.cause
    }

    /// The threads and processes that this thread has created since the last call. They are traced too: pass them to
    /// [`Seized::auto_attached`].
    pub fn take_children(&mut self) -> Vec<Pid> {
        std::mem::take(&mut self.children)
    }

    /// The registers that the thread had when it stopped, and with which it will continue.
    pub fn registers(&mut self) -> io::Result<Registers> {
        Ok(self.save()?.registers)
    }

    /// The signal mask that the thread had when it stopped, and with which it will continue.
    pub fn signal_mask(&mut self) -> io::Result<u64> {
        Ok(self.save()?.mask)
    }

    /// The registration for restartable sequences that the thread had when it stopped.
    pub fn saved_rseq(&mut self) -> io::Result<Option<RseqConfiguration>> {
        Ok(self.save()?.rseq)
    }

    /// Replaces the registers and the signal mask with which the thread will continue.
    pub fn set_state(&mut self, registers: Registers, mask: u64) -> io::Result<()> {
        let saved = self.save()?;
        self.saved = Some(Saved { registers, mask, ..saved });
        Ok(())
    }

    /// The syscall user dispatch configuration with which the thread will continue.
    pub fn dispatch(&mut self) -> io::Result<Option<Dispatch>> {
        Ok(self.save()?.dispatch)
    }

    /// Sets the syscall user dispatch configuration to apply on detach. Fails immediately if the kernel rejects it.
    pub fn set_dispatch(&mut self, wanted: Dispatch) -> io::Result<()> {
        let saved = self.save()?;
        dispatch::set(self.thread, Some(wanted))?;
        self.saved = Some(Saved { dispatch: Some(wanted), ..saved });
        dispatch::set(self.thread, None)
    }

    /// Prevents injected code from consuming these signals, each a `siginfo_t` that is or will be pending, by choosing
    /// another end signal if necessary.
    pub fn keep_pending(&mut self, signals: &[&[u8]]) -> io::Result<()> {
        let saved = self.save()?;
        let is_free = |signal: &i32| !signals.iter().any(|info| info.starts_with(&signal.to_ne_bytes()));
        if is_free(&saved.end_signal) {
            return Ok(());
        }
        let end_signal = END_SIGNALS.into_iter().find(is_free);
        let end_signal = end_signal.ok_or_else(|| {
            io::Error::other(
                "all signals that migd uses for injected system calls are pending for the thread; try again",
            )
        })?;
        self.saved = Some(Saved { end_signal, ..saved });
        self.set_mask(!bit(end_signal))
    }

    /// The signal that the thread must send itself at the end of a run.
    pub(crate) fn end_signal(&mut self) -> io::Result<i32> {
        Ok(self.save()?.end_signal)
    }

    /// All signals that are pending for the thread or its process.
    fn all_pending_signals(&self) -> io::Result<Vec<[u8; 128]>> {
        Ok([self.pending_signals(false)?, self.pending_signals(true)?].concat())
    }

    fn set_mask(&self, mask: u64) -> io::Result<()> {
        request(PTRACE_SETSIGMASK, self.thread, 8, (&raw const mask).addr()).map(drop)
    }

    /// Saves the state with which the thread must continue, and prepares it for injected code: blocks signals, and
    /// suspends seccomp and syscall user dispatch.
    fn save(&mut self) -> io::Result<Saved> {
        if let Some(saved) = self.saved {
            return Ok(saved);
        }
        let mut registers = raw_registers(self.thread)?;
        let mut mask = 0u64;
        request(PTRACE_GETSIGMASK, self.thread, 8, (&raw mut mask).addr())?;
        let rseq = self.rseq()?;
        self.leave_critical_section(rseq, &mut registers);
        registers.hide_interruption();
        // Suspend seccomp only now, because the program itself must not bypass its filter. EXITKILL keeps a thread with
        // injected state from outliving the tracer.
        let options = FOLLOW | libc::PTRACE_O_EXITKILL | SUSPEND_SECCOMP;
        request(libc::PTRACE_SETOPTIONS, self.thread, 0, options as usize)?;
        let saved = Saved { registers, mask, rseq, dispatch: dispatch::get(self.thread), end_signal: END_SIGNALS[0] };
        self.saved = Some(saved);
        self.set_mask(!bit(saved.end_signal))?;
        if saved.dispatch.is_some() {
            dispatch::set(self.thread, None)?;
        }
        // The end signal can be pending only if it was blocked or the process is in a group-stop.
        if mask & bit(saved.end_signal) != 0 || self.cause != Cause::Interrupted {
            self.keep_pending(&Vec::from_iter(self.all_pending_signals()?.iter().map(|info| info.as_slice())))?;
        }
        self.save()
    }

    /// Moves the thread to the abort handler of its restartable sequence, as the kernel does when it interrupts one.
    /// This must happen before the thread runs anything else, because the kernel then forgets the sequence.
    fn leave_critical_section(&self, rseq: Option<RseqConfiguration>, registers: &mut Registers) {
        let Some(rseq) = rseq else { return };
        let mut pointer = [0; 8];
        if !self.read(rseq.address + 8, &mut pointer) || pointer == [0; 8] {
            return;
        }
        // struct rseq_cs: version and flags (4 bytes each), start, length, abort address.
        let mut section = [0; 32];
        if !self.read(u64::from_ne_bytes(pointer), &mut section) {
            return;
        }
        let word = |at: usize| u64::from_ne_bytes(std::array::from_fn(|index| section[at + index]));
        let (start, length, abort) = (word(8), word(16), word(24));
        if registers.get(Register::Rip).wrapping_sub(start) < length {
            registers.set(Register::Rip, abort);
        }
    }

    fn read(&self, address: u64, buffer: &mut [u8]) -> bool {
        let length = buffer.len();
        vm::read_vectored(self.thread, buffer, &[Remote { address, length }]).is_ok_and(|read| read == length)
    }

    /// The thread's vector and floating-point state in the standard XSAVE format.
    pub fn xstate(&self) -> io::Result<Vec<u8>> {
        match self.register_set(NT_X86_XSTATE) {
            // A CPU without XSAVE has only x87 and SSE state.
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {
                let mut state = self.register_set(NT_PRFPREG)?;
                state.resize(XSAVE_BYTES, 0);
                state[FXSAVE_BYTES] = 0b11;
                Ok(state)
            }
            other => other,
        }
    }

    fn register_set(&self, kind: usize) -> io::Result<Vec<u8>> {
        let mut buffer = [0u8; 16 << 10];
        let mut vector = libc::iovec { iov_base: buffer.as_mut_ptr().cast(), iov_len: buffer.len() };
        request(libc::PTRACE_GETREGSET, self.thread, kind, (&raw mut vector).addr())?;
        // Copy only the used part, because a job may have thousands of threads.
        Ok(buffer[..vector.iov_len.min(buffer.len())].to_vec())
    }

    /// Sets the vector and floating-point state immediately, not on detach.
    pub fn set_xstate(&self, state: &[u8]) -> io::Result<()> {
        match self.set_register_set(NT_X86_XSTATE, state) {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => {
                self.set_register_set(NT_PRFPREG, state.get(..FXSAVE_BYTES).unwrap_or(state))
            }
            other => other,
        }
    }

    fn set_register_set(&self, kind: usize, state: &[u8]) -> io::Result<()> {
        let vector = libc::iovec { iov_base: state.as_ptr().cast_mut().cast(), iov_len: state.len() };
        request(libc::PTRACE_SETREGSET, self.thread, kind, (&raw const vector).addr()).map(drop)
    }

    /// Signals that are pending for this thread, or for any thread of its process, as `siginfo_t`s.
    pub fn pending_signals(&self, of_process: bool) -> io::Result<Vec<[u8; 128]>> {
        #[repr(C)]
        struct Arguments {
            offset: u64,
            flags: u32,
            count: i32,
        }
        let mut all = Vec::new();
        loop {
            let mut some = [[0u8; 128]; 32];
            let offset = all.len() as u64;
            let arguments = Arguments { offset, flags: u32::from(of_process), count: 32 };
            let address = (&raw const arguments).addr();
            let count = request(PTRACE_PEEKSIGINFO, self.thread, address, some.as_mut_ptr().addr())?;
            let count = usize::try_from(count).unwrap_or_default().min(some.len());
            if count == 0 {
                return Ok(all);
            }
            all.extend_from_slice(&some[..count]);
        }
    }

    /// The thread's registration for restartable sequences, if it has one.
    pub fn rseq(&self) -> io::Result<Option<RseqConfiguration>> {
        #[repr(C)]
        #[derive(Default)]
        struct Configuration {
            address: u64,
            size: u32,
            signature: u32,
            flags: u32,
            padding: u32,
        }
        let mut found = Configuration::default();
        let address = (&raw mut found).addr();
        request(PTRACE_GET_RSEQ_CONFIGURATION, self.thread, size_of::<Configuration>(), address)?;
        let Configuration { address, size, signature, flags: _, padding: _ } = found;
        Ok((address != 0).then_some(RseqConfiguration { address, size, signature }))
    }

    /// Waits for the next stop, and remembers new children and signals to deliver later.
    fn wait_report(&mut self) -> io::Result<(i32, i32)> {
        match wait(self.thread, 0)? {
            None | Some(Report::Ended) => {
                self.finished = true;
                Err(io::Error::from_raw_os_error(libc::ESRCH))
            }
            Some(Report::Stopped { signal, event }) => {
                if matches!(event, libc::PTRACE_EVENT_FORK | libc::PTRACE_EVENT_VFORK | libc::PTRACE_EVENT_CLONE) {
                    self.children.push(event_message(self.thread)?);
                } else if event == 0 && FAULTS.contains(&signal) {
                    // Resuming would repeat the fault forever.
                    return Err(io::Error::other(format!(
                        "the thread got signal {signal} during an injected system call"
                    )));
                } else if event == 0 && signal != libc::SIGTRAP {
                    self.deferred.push(signal);
                }
                Ok((signal, event))
            }
        }
    }

    /// Moves the thread from any ptrace stop to a PTRACE_EVENT_STOP on its return to user space. From there the kernel
    /// restarts an interrupted system call according to the registers.
    pub fn settle(&mut self) -> io::Result<()> {
        self.save()?;
        self.continue_interrupted()?;
        self.wait_until_settled()
    }

    /// Lets the thread continue until it is about to leave the kernel.
    fn continue_interrupted(&self) -> io::Result<()> {
        request(libc::PTRACE_INTERRUPT, self.thread, 0, 0)?;
        resume(libc::PTRACE_CONT, self.thread, 0)
    }

    fn wait_until_settled(&mut self) -> io::Result<()> {
        while self.wait_report()?.1 != PTRACE_EVENT_STOP {
            self.continue_interrupted()?;
        }
        self.unsettled = false;
        Ok(())
    }

    /// Moves the thread into the group-stop of a SIGSTOP, so that it stays stopped when it is detached. First
    /// [settle](Stopped::settle) all threads of the process, then send the signal, then call this for each.
    pub fn enter_group_stop(&mut self) -> io::Result<()> {
        resume(libc::PTRACE_CONT, self.thread, 0)?;
        loop {
            match wait(self.thread, 0)? {
                Some(Report::Stopped { signal: libc::SIGSTOP, event: PTRACE_EVENT_STOP }) => {
                    self.cause = Cause::Group(libc::SIGSTOP);
                    return Ok(());
                }
                Some(Report::Stopped { signal: libc::SIGSTOP, event: 0 }) => {
                    resume(libc::PTRACE_CONT, self.thread, libc::SIGSTOP)?;
                }
                Some(Report::Stopped { signal, event }) => {
                    if event == 0 && signal != libc::SIGTRAP {
                        self.deferred.push(signal);
                    }
                    resume(libc::PTRACE_CONT, self.thread, 0)?;
                }
                None | Some(Report::Ended) => {
                    self.finished = true;
                    return Err(io::Error::from_raw_os_error(libc::ESRCH));
                }
            }
        }
    }

    /// Detaches the thread, which continues. `ESRCH`: the thread was killed, for example because another thread called
    /// exit_group(2).
    pub fn release(mut self) -> io::Result<()> {
        self.detach()
    }

    fn detach(&mut self) -> io::Result<()> {
        for child in self.take_children() {
            drop(Seized::auto_attached(child));
        }
        if std::mem::replace(&mut self.finished, true) {
            return Ok(());
        }
        // Detach even if this fails, so that the thread isn't left stopped.
        let restored = self.restore_state();
        match request(libc::PTRACE_DETACH, self.thread, 0, 0) {
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {
                self.reap_killed();
                Err(error)
            }
            Err(error) => Err(error),
            Ok(_) => restored,
        }
    }

    /// Reaps a killed thread, because its parent is notified only after its tracer. The wait is bounded, because the
    /// kernel reports a main thread only after all other traced threads.
    fn reap_killed(&self) {
        let start = Instant::now();
        while matches!(crate::process::reap_if_ended(self.thread), Ok(None)) {
            if start.elapsed() > REAP_TIMEOUT {
                return Seized::auto_attached(self.thread).defer_detach();
            }
            std::thread::sleep(Duration::from_micros(200));
        }
        // The main thread's exit may have become reportable now that this thread is reaped.
        detach_pending();
    }

    fn restore_state(&mut self) -> io::Result<()> {
        if self.unsettled {
            self.settle()?;
        }
        if let Some(Saved { registers, mask, dispatch, rseq: _, end_signal: _ }) = self.saved {
            set_raw_registers(self.thread, &registers)?;
            self.set_mask(mask)?;
            if dispatch.is_some() {
                dispatch::set(self.thread, dispatch)?;
            }
        } else if let Ok(mut registers) = raw_registers(self.thread)
            && registers.hide_interruption()
        {
            set_raw_registers(self.thread, &registers)?;
        }
        for &signal in &self.deferred {
            tgkill(thread_group(self.thread)?, self.thread, signal)?;
        }
        Ok(())
    }

    /// Kills the thread with a signal whose action is the default. Its last injected code must have been a batch.
    pub fn kill_with(mut self, signal: i32) -> io::Result<()> {
        self.finished = true;
        self.set_mask(0)?;
        // In a signal-delivery stop, the tracer chooses the signal to deliver.
        request(libc::PTRACE_CONT, self.thread, 0, signal.unsigned_abs() as usize)?;
        loop {
            match wait(self.thread, 0)? {
                Some(Report::Stopped { .. }) => request(libc::PTRACE_CONT, self.thread, 0, 0).map(drop)?,
                Some(Report::Ended) | None => return Ok(()),
            }
        }
    }

    /// Makes the thread call exit(2) through the `syscall` instruction at this address, and detaches it.
    pub(crate) fn exit_and_detach_at(mut self, instruction: u64) -> io::Result<()> {
        let Saved { mut registers, .. } = self.save()?;
        registers.set(Register::Rip, instruction);
        registers.set(Register::Rax, libc::SYS_exit.cast_unsigned());
        registers.set(Register::OrigRax, u64::MAX);
        registers.set(Register::Rdi, 0);
        // Block all signals, so that no handler runs before the exit.
        self.set_state(registers, u64::MAX)?;
        self.deferred.clear();
        self.release()
    }

    /// Makes the thread call exit(2) through the `syscall` instruction at this address, and reaps it.
    pub(crate) fn exit_and_reap_at(mut self, instruction: u64) -> io::Result<()> {
        let mut registers = self.save()?.registers;
        registers.set(Register::Rip, instruction);
        registers.set(Register::Rax, libc::SYS_exit.cast_unsigned());
        registers.set(Register::OrigRax, u64::MAX);
        registers.set(Register::Rdi, 0);
        set_raw_registers(self.thread, &registers)?;
        resume(libc::PTRACE_CONT, self.thread, 0)?;
        while let Some(Report::Stopped { .. }) = wait(self.thread, 0)? {
            resume(libc::PTRACE_CONT, self.thread, 0)?;
        }
        self.finished = true;
        Ok(())
    }

    /// Drops the value of a thread that has already exited, without detaching it.
    pub fn forget(mut self) {
        self.finished = true;
    }

    /// Reaps killed threads in the order in which they exit. Waiting for a given one could block forever: the last
    /// thread of a PID namespace's init exits only when all other threads in that namespace have been reaped.
    pub fn reap_all(mut threads: Vec<Stopped>) {
        const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_micros(100);
        while threads.len() > 1 {
            let before = threads.len();
            threads.retain_mut(|stopped| {
                stopped.finished = true;
                match wait(stopped.thread, libc::WNOHANG) {
                    // SIGKILL is pending, so resume the thread from any earlier stop.
                    Ok(Some(Report::Stopped { .. })) => drop(resume(libc::PTRACE_CONT, stopped.thread, 0)),
                    Ok(None) => {}
                    Ok(Some(Report::Ended)) | Err(_) => return false,
                }
                true
            });
            if threads.len() == before {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
        threads.into_iter().for_each(Stopped::reap);
    }

    /// Waits until a killed thread is gone, and reaps it.
    pub fn reap(mut self) {
        self.finished = true;
        while let Ok(Some(Report::Stopped { .. })) = wait(self.thread, 0) {
            // SIGKILL is pending, so resume the thread from any earlier stop.
            if resume(libc::PTRACE_CONT, self.thread, 0).is_err() {
                std::thread::yield_now();
            }
        }
    }
}

impl Drop for Stopped {
    fn drop(&mut self) {
        // The thread may have been killed in the meantime; then there is nothing to detach.
        let _ = self.detach();
    }
}

/// The bit of a signal in a mask.
fn bit(signal: i32) -> u64 {
    1 << (signal - 1)
}

fn thread_group(thread: Pid) -> io::Result<Pid> {
    let status = std::fs::read_to_string(format!("/proc/{thread}/status"))?;
    status
        .lines()
        .find_map(|line| line.strip_prefix("Tgid:")?.trim().parse().ok())
        .map(Pid::from_raw)
        .ok_or_else(|| io::Error::from_raw_os_error(libc::ESRCH))
}
