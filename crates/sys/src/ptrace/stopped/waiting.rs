//! A tracee that waits in a system call, and stops as soon as the call returns.

use std::io;

use super::Stopped;
use crate::Pid;
use crate::ptrace::registers::{raw_registers, set_raw_registers};
use crate::ptrace::{CALL_STOP, FOLLOW, Register, Report, Seized, request, resume, wait};

/// The `syscall` instruction overwrites R11 with RFLAGS, which never has this value.
const MARK: u64 = 0x6d69_6764_0000_0000;

/// A thread that can't run its program's code without being [reported](Waiting::next_woken). Dropping this value
/// interrupts the call and detaches the thread.
#[derive(Debug)]
pub struct Waiting(Seized);

impl Stopped {
    /// Restarts the thread's interrupted system call. If a signal comes first, the thread is detached instead.
    pub fn wait_again(self) -> io::Result<Option<Waiting>> {
        let thread = self.thread;
        let has_entered = self.restart_call(FOLLOW, || resume(libc::PTRACE_SYSCALL, thread, 0))?;
        Ok(has_entered.then(|| Waiting(Seized::auto_attached(thread))))
    }

    /// Restarts the thread's interrupted system call, and marks it for [`Stopped::is_in_marked_call`].
    ///
    /// The calling thread must exit right afterwards, which detaches the tracee. `PTRACE_DETACH` would interrupt the call.
    pub fn wait_marked(self) -> io::Result<()> {
        let thread = self.thread;
        let mark = || {
            let mut registers = raw_registers(thread)?;
            // `int 0x80` sets no RCX, and has to preserve R11.
            if registers.get(Register::Rcx) == registers.get(Register::Rip) {
                registers.set(Register::R11, MARK);
                set_raw_registers(thread, &registers)?;
            }
            resume(libc::PTRACE_CONT, thread, 0)
        };
        self.restart_call(0, mark).map(drop)
    }

    /// Whether the thread's latest entry into the kernel is still the marked system call.
    pub fn is_in_marked_call(&self) -> io::Result<bool> {
        let all = raw_registers(self.thread)?;
        // The delivery of a signal changes RIP.
        Ok(all.call().is_some() && all.get(Register::R11) == MARK && all.get(Register::Rcx) == all.get(Register::Rip))
    }

    /// Runs the thread with these ptrace options until it enters its call again, where `proceed` has to resume it.
    /// Returns `false` if it was detached instead.
    fn restart_call(mut self, options: i32, proceed: impl FnOnce() -> io::Result<()>) -> io::Result<bool> {
        self.restore_state()?;
        (self.saved, self.deferred) = (None, Vec::new());
        request(libc::PTRACE_SETOPTIONS, self.thread, 0, (options | libc::PTRACE_O_TRACESYSGOOD) as usize)?;
        resume(libc::PTRACE_SYSCALL, self.thread, 0)?;
        let has_entered = match wait(self.thread, 0)? {
            Some(Report::Stopped { signal: CALL_STOP, .. }) => {
                proceed()?;
                true
            }
            Some(Report::Stopped { signal, event }) => {
                resume(libc::PTRACE_DETACH, self.thread, if event == 0 { signal } else { 0 })?;
                false
            }
            Some(Report::Ended) | None => false,
        };
        self.forget();
        Ok(has_entered)
    }
}

impl Waiting {
    /// Any tracee of the calling thread that has stopped or exited, and that hasn't been waited for.
    pub fn next_woken() -> Option<Pid> {
        let options = libc::WEXITED | libc::WSTOPPED | libc::WNOHANG | libc::WNOWAIT | libc::__WALL | libc::__WNOTHREAD;
        // SAFETY: `siginfo_t` consists of integers.
        let mut info: libc::siginfo_t = unsafe { std::mem::zeroed() };
        // SAFETY: the pointer refers to a local `siginfo_t`.
        unsafe { libc::waitid(libc::P_ALL, 0, &raw mut info, options) };
        // SAFETY: the kernel has either filled in the fields of SIGCHLD, or left them zero.
        let thread = unsafe { info.si_pid() };
        (thread != 0).then(|| Pid::from_raw(thread))
    }

    /// Detaches the thread. That takes one system call if it has woken up.
    pub fn release(self) {
        if resume(libc::PTRACE_DETACH, self.0.thread(), 0).is_ok() {
            self.0.forget();
        }
    }

    /// Requests a stop, which comes before the thread's next instruction or signal handler.
    pub fn interrupt(self) -> io::Result<Seized> {
        self.0.interrupt().map(|()| self.0)
    }
}
