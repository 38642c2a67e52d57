//! A tracee that waits in a system call, and stops as soon as the call returns.

use std::io;

use super::Stopped;
use crate::Pid;
use crate::ptrace::{CALL_STOP, FOLLOW, Report, Seized, request, resume, wait};

/// A thread that can't run its program's code without being [reported](Waiting::next_woken). Dropping this value
/// interrupts the call and detaches the thread.
#[derive(Debug)]
pub struct Waiting(Seized);

impl Stopped {
    /// Restarts the thread's interrupted system call. If a signal comes first, the thread is detached instead.
    pub fn wait_again(mut self) -> io::Result<Option<Waiting>> {
        self.restore_state()?;
        (self.saved, self.deferred) = (None, Vec::new());
        request(libc::PTRACE_SETOPTIONS, self.thread, 0, (FOLLOW | libc::PTRACE_O_TRACESYSGOOD) as usize)?;
        resume(libc::PTRACE_SYSCALL, self.thread, 0)?;
        let waiting = match wait(self.thread, 0)? {
            Some(Report::Stopped { signal: CALL_STOP, .. }) => {
                resume(libc::PTRACE_SYSCALL, self.thread, 0)?;
                Some(Waiting(Seized::auto_attached(self.thread)))
            }
            Some(Report::Stopped { signal, event }) => {
                resume(libc::PTRACE_DETACH, self.thread, if event == 0 { signal } else { 0 })?;
                None
            }
            Some(Report::Ended) | None => None,
        };
        self.forget();
        Ok(waiting)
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
