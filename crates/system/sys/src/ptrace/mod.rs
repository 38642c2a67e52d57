//! Tracing threads with ptrace(2), always through PTRACE_SEIZE.
//!
//! A [`Seized`] tracee is running; [`Seized::interrupt`] and [`Seized::poll_stop`] turn it into
//! a [`Stopped`], which supports all other operations. Dropping either value detaches the thread, which continues with
//! the registers and the signal mask that it had when it stopped.
//!
//! The kernel can detach only a stopped thread. A thread in an uninterruptible wait (in vfork, or for an unresponsive
//! file server) may stop long after its value was dropped; [`detach_pending`] detaches it then.
//!
//! Only the thread that seized a tracee can use ptrace on it; other threads get `ESRCH`. If the tracer exits without
//! detaching, the kernel kills the tracees that were prepared for injected code, and lets the others continue.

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
pub use seized::{Progress, Repair, Seized, back_off, detach_pending};
pub(crate) use stopped::Call;
pub use stopped::{Stopped, Waiting};

const PTRACE_EVENT_STOP: i32 = 128;
/// The signal number of a [`Waiting`] thread's stops at the entry and exit of its call (`PTRACE_O_TRACESYSGOOD`).
const CALL_STOP: i32 = libc::SIGTRAP | 0x80;

/// Trace new threads and processes as well.
const FOLLOW: i32 = libc::PTRACE_O_TRACECLONE | libc::PTRACE_O_TRACEFORK | libc::PTRACE_O_TRACEVFORK;

/// Makes a ptrace request. Each argument is an integer or the address of local memory that outlives the call.
fn request(request: u32, thread: Pid, address: usize, data: usize) -> io::Result<i64> {
    // SAFETY: wherever the kernel expects a pointer, the callers in this module pass one to local memory that is valid
    // for the stated size. Changes to the tracee's memory don't affect this process.
    check(unsafe { libc::ptrace(request, thread.as_raw(), address as *mut c_void, data as *mut c_void) })
}

/// A tracee's state as reported by waitpid(2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Report {
    Stopped { signal: i32, event: i32 },
    Ended,
}

fn wait(thread: Pid, options: libc::c_int) -> io::Result<Option<Report>> {
    loop {
        let mut status = 0;
        // SAFETY: the status pointer is to a local int that outlives the call.
        let result = unsafe { libc::waitpid(thread.as_raw(), &raw mut status, options | libc::__WALL) };
        if result == 0 {
            return Ok(None);
        }
        if result < 0 {
            let error = io::Error::last_os_error();
            match error.raw_os_error() {
                Some(libc::EINTR) => continue,
                // The kernel has already reaped the thread, because its process called execve or exited.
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
    /// The tracer interrupted the thread, or the thread was just created.
    Interrupted,
    /// A group-stop by this signal. The process stays stopped when the thread is detached.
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
