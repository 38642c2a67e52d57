//! Makes a stopped thread execute injected code: batches, single system calls, and single steps.

use std::io;
use std::time::{Duration, Instant};

use super::{Stopped, bit};
use crate::ptrace::registers::{raw_registers, restart, set_raw_registers};
use crate::ptrace::{PTRACE_EVENT_STOP, Register, Registers, Report, back_off, resume, wait};

/// A system call that a stopped thread is to execute.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Call {
    /// Address of a `syscall` instruction in the thread's process.
    pub instruction: u64,
    pub number: i64,
    pub arguments: [u64; 6],
    /// Whether to [settle](Stopped::settle) the thread afterwards. Only for calls that a signal can't interrupt.
    pub settles: bool,
}

impl Stopped {
    /// Runs the thread from these registers until it stops for its [end signal](Stopped::end_signal), and returns its
    /// registers. `ESRCH` if the thread has exited.
    pub(crate) fn run(&mut self, registers: &Registers) -> io::Result<Registers> {
        self.start(registers)?;
        self.wait_until_done()?;
        raw_registers(self.thread)
    }

    /// The first half of [`Stopped::run`].
    pub(crate) fn start(&mut self, registers: &Registers) -> io::Result<()> {
        self.save()?;
        set_raw_registers(self.thread, registers)?;
        resume(libc::PTRACE_CONT, self.thread, 0)
    }

    /// The second half of [`Stopped::run`].
    pub(crate) fn wait_until_done(&mut self) -> io::Result<()> {
        let end_signal = self.end_signal()?;
        while self.wait_report()? != (end_signal, 0) {
            resume(libc::PTRACE_CONT, self.thread, 0)?;
        }
        // `wait_report` has deferred the end signal, which must not reach the program.
        self.deferred.pop();
        self.unsettled = false;
        Ok(())
    }

    /// Single-steps the thread while `contains` is true for its instruction pointer, for at most `max_steps` steps. A
    /// thread in an interrupted system call is not stepped.
    pub fn step_out_of(&mut self, contains: impl Fn(u64) -> bool, max_steps: u32) -> io::Result<()> {
        let mut saved = self.save()?;
        let is_interrupted = saved.registers.call().is_some() && restart::ALL.contains(&saved.registers.result());
        if !contains(saved.registers.get(Register::Rip)) || is_interrupted {
            return Ok(());
        }
        // Each step raises SIGTRAP. A pending SIGTRAP would be mistaken for a step, and if SIGTRAP stayed blocked, the
        // kernel would reset the program's handler.
        if self.all_pending_signals()?.iter().any(|info| info.starts_with(&libc::SIGTRAP.to_ne_bytes())) {
            return Ok(());
        }
        self.set_mask(!bit(libc::SIGTRAP))?;
        set_raw_registers(self.thread, &saved.registers)?;
        for _ in 0..max_steps {
            resume(libc::PTRACE_SINGLESTEP, self.thread, 0)?;
            while self.wait_report()? != (libc::SIGTRAP, 0) {
                resume(libc::PTRACE_SINGLESTEP, self.thread, 0)?;
            }
            saved.registers = raw_registers(self.thread)?;
            self.saved = Some(saved);
            if !contains(saved.registers.get(Register::Rip)) {
                break;
            }
        }
        self.unsettled = false;
        self.set_mask(!bit(saved.end_signal))
    }

    /// Makes the thread execute one system call, using the `syscall` instruction at this address.
    pub(crate) fn call_at(&mut self, instruction: u64, number: i64, arguments: [u64; 6]) -> io::Result<i64> {
        let call = Call { instruction, number, arguments, settles: false };
        self.begin_call(&call)?;
        self.enter_call(&call)?;
        self.end_call(&call)
    }

    /// Makes each thread execute the system call that `call` returns for it. The threads run in parallel.
    pub(crate) fn call_each(
        threads: &mut [&mut Stopped],
        call: &dyn Fn(usize, &Stopped) -> io::Result<Call>,
    ) -> Vec<io::Result<i64>> {
        let mut calls = Vec::with_capacity(threads.len());
        for (index, thread) in threads.iter_mut().enumerate() {
            calls.push(call(index, thread).and_then(|call| thread.begin_call(&call).map(|()| call)));
        }
        for (thread, call) in threads.iter_mut().zip(&mut calls) {
            if let Ok(begun) = call
                && let Err(error) = thread.enter_call(begun)
            {
                *call = Err(error);
            }
        }
        threads.iter_mut().zip(calls).map(|(thread, call)| thread.end_call(&call?)).collect()
    }

    fn begin_call(&mut self, call: &Call) -> io::Result<()> {
        use Register::{OrigRax, R8, R9, R10, Rax, Rdi, Rdx, Rip, Rsi};
        let mut registers = self.save()?.registers;
        registers.set(Rip, call.instruction);
        registers.set(Rax, call.number.cast_unsigned());
        registers.set(OrigRax, u64::MAX);
        for (register, value) in [Rdi, Rsi, Rdx, R10, R8, R9].into_iter().zip(call.arguments) {
            registers.set(register, value);
        }
        set_raw_registers(self.thread, &registers)?;
        // The stops at entry and exit of a system call involve no signal, so no handler is ever affected.
        self.unsettled = true;
        resume(libc::PTRACE_SYSCALL, self.thread, 0)
    }

    fn enter_call(&mut self, call: &Call) -> io::Result<()> {
        self.wait_for_call_stop()?;
        if call.settles { self.continue_interrupted() } else { resume(libc::PTRACE_SYSCALL, self.thread, 0) }
    }

    fn end_call(&mut self, call: &Call) -> io::Result<i64> {
        if call.settles { self.wait_until_settled() } else { self.wait_for_call_stop() }?;
        Ok(raw_registers(self.thread)?.result())
    }

    fn wait_for_call_stop(&mut self) -> io::Result<()> {
        while self.wait_report()? != (libc::SIGTRAP, 0) {
            resume(libc::PTRACE_SYSCALL, self.thread, 0)?;
        }
        Ok(())
    }

    /// Makes the thread enter a blocking system call and interrupts it there, so that the kernel saves its restart
    /// state. Returns the registers, whose result is ERESTART_RESTARTBLOCK if that worked.
    pub(crate) fn start_and_interrupt(&mut self, registers: &Registers, timeout: Duration) -> io::Result<Registers> {
        self.save()?;
        set_raw_registers(self.thread, registers)?;
        resume(libc::PTRACE_SYSCALL, self.thread, 0)?;
        // Wait for the syscall-entry stop first, so that the interrupt arrives inside the call.
        self.wait_for_call_stop()?;
        self.continue_interrupted()?;
        let start = Instant::now();
        loop {
            match wait(self.thread, libc::WNOHANG)? {
                None if start.elapsed() > timeout => return Err(io::ErrorKind::TimedOut.into()),
                None => back_off(start.elapsed()),
                Some(Report::Stopped { event: PTRACE_EVENT_STOP, .. }) => return raw_registers(self.thread),
                Some(Report::Stopped { signal, event }) => {
                    if event == 0 {
                        self.deferred.push(signal);
                    }
                    self.continue_interrupted()?;
                }
                Some(Report::Ended) => {
                    self.finished = true;
                    return Err(io::Error::from_raw_os_error(libc::ESRCH));
                }
            }
        }
    }
}
