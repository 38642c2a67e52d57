//! Tracing threads (ptrace(2); threads are seized, never attached).
//!
//! A thread goes through two types. [`Seized`] is traced and running; [`Seized::interrupt`] and [`Seized::poll_stop`]
//! turn it into a [`Stopped`], on which everything else works. Dropping either value lets the thread continue with the
//! registers and the signal mask that it had when it stopped.
//!
//! The kernel detaches only a thread that is stopped. A thread that ignores signals while it waits in the kernel (a
//! parent in vfork, a file server that doesn't answer) may stop long after its value was dropped; [`detach_pending`]
//! detaches it then.
//!
//! Only the thread that seized a tracee can use ptrace on it: on any other thread all of this fails with `ESRCH`. When
//! the tracing thread ends without detaching its tracees, the kernel kills those that have run code for us, and lets
//! the others continue.

mod dispatch;
mod filters;
mod registers;
mod seized;
mod stopped;

use std::io;
use std::os::raw::c_void;

use crate::Pid;
use crate::errno::check;

pub use dispatch::Dispatch;
pub use registers::{Register, Registers, restart};
pub use seized::{Progress, Seized, back_off, detach_pending};
pub(crate) use stopped::Call;
pub use stopped::{RseqConfiguration, Stopped};

#[doc(hidden)]
pub use crate::compat::in_ptrace::*;

const PTRACE_EVENT_STOP: i32 = 128;

/// Trace new threads and processes as well.
const FOLLOW: i32 = libc::PTRACE_O_TRACECLONE | libc::PTRACE_O_TRACEFORK | libc::PTRACE_O_TRACEVFORK;

/// Makes a ptrace request whose arguments are integers, or addresses of memory of ours that outlives the call.
fn request(request: u32, thread: Pid, address: usize, data: usize) -> io::Result<i64> {
    // SAFETY: callers in this module pass, where the kernel takes a pointer, one to memory of ours that is valid for the
    // size they state; what it does to the tracee's memory is the tracee's affair.
    check(unsafe { libc::ptrace(request, thread.as_raw(), address as *mut c_void, data as *mut c_void) })
}

/// What waitpid(2) reported of a tracee.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Report {
    Stopped { signal: i32, event: i32 },
    Ended,
}

fn wait(thread: Pid, options: libc::c_int) -> io::Result<Option<Report>> {
    loop {
        let mut status = 0;
        // SAFETY: the status pointer is to an int of ours that outlives the call.
        let result = unsafe { libc::waitpid(thread.as_raw(), &raw mut status, options | libc::__WALL) };
        if result == 0 {
            return Ok(None);
        }
        if result < 0 {
            let error = io::Error::last_os_error();
            match error.raw_os_error() {
                Some(libc::EINTR) => continue,
                // The kernel itself reaps the threads of a process that executed a program or ended.
                Some(libc::ECHILD) => return Ok(Some(Report::Ended)),
                _ => return Err(error),
            }
        }
        if libc::WIFSTOPPED(status) {
            return Ok(Some(Report::Stopped { signal: libc::WSTOPSIG(status), event: status >> 16 }));
        }
        if libc::WIFEXITED(status) || libc::WIFSIGNALED(status) {
            return Ok(Some(Report::Ended));
        }
    }
}

/// Why a thread is stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// We interrupted the thread, or it is new.
    Interrupted,
    /// This signal has stopped the whole process, which stays stopped when the thread is detached.
    Group(i32),
}

fn event_message(thread: Pid) -> io::Result<Pid> {
    let mut message = 0usize;
    request(libc::PTRACE_GETEVENTMSG, thread, 0, (&raw mut message).addr())?;
    let number = i32::try_from(message).map_err(|_| io::Error::from_raw_os_error(libc::ERANGE))?;
    Ok(Pid::from_raw(number))
}

fn resume(kind: u32, thread: Pid, signal: i32) -> io::Result<()> {
    request(kind, thread, 0, signal.unsigned_abs() as usize).map(drop)
}
