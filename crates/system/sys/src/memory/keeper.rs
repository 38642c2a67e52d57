//! A process that keeps the caller's userfaultfds open until the processes that they serve are dead.
//!
//! When a userfaultfd closes, the threads that wait for its pages continue with zeros. A dying process closes its
//! descriptors before it can signal another, and so does the init of a PID namespace before the kernel kills the
//! namespace. The keeper therefore shares the caller's descriptor *table*, which also covers a descriptor from the moment
//! that a fork event creates it.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};

use super::vm::Memory;
use crate::Pid;
use crate::errno::check;
use crate::process;

const NAME: &std::ffi::CStr = c"page-keeper";

/// If the calling process dies, the keeper kills a PID namespace's init, and exits once that namespace is empty.
/// Dropping it ends the keeper and kills nothing else.
#[derive(Debug)]
pub struct Keeper {
    pid: Pid,
    // The keeper uses these two by number.
    init: OwnedFd,
    _caller: OwnedFd,
}

impl Keeper {
    /// Starts a keeper for the PID namespace of `init`.
    ///
    /// # Errors
    /// As pidfd_open(2) and clone(2).
    pub fn start(init: Pid) -> io::Result<Keeper> {
        let (init, caller) = (process::pidfd_open(init)?, process::pidfd_open(Pid::this())?);
        // SAFETY: without CLONE_VM the child has its own copy of all memory, as after fork, and the null stack keeps the
        // caller's. The child makes only system calls, closes no descriptor and never returns.
        let result = check(unsafe { libc::syscall(libc::SYS_clone, libc::CLONE_FILES | libc::SIGCHLD, 0, 0, 0, 0) })?;
        if result == 0 {
            keep(caller.as_raw_fd(), init.as_fd());
        }
        let pid = Pid::from_raw(libc::pid_t::try_from(result).map_err(io::Error::other)?);
        // The keeper also works under the caller's command line.
        let _ = replace_command_line(pid);
        Ok(Keeper { pid, init, _caller: caller })
    }

    /// A pidfd for init. It becomes readable once all processes of the namespace are dead.
    #[must_use]
    pub fn init(&self) -> BorrowedFd<'_> {
        self.init.as_fd()
    }
}

impl Drop for Keeper {
    fn drop(&mut self) {
        // Neither call can fail for a child that hasn't been reaped.
        let _ = process::kill(self.pid, libc::SIGKILL);
        let _ = process::reap(self.pid);
    }
}

fn keep(caller: RawFd, init: BorrowedFd<'_>) -> ! {
    let all = u64::MAX;
    // SAFETY: the kernel reads one signal set of 8 bytes.
    unsafe { libc::syscall(libc::SYS_rt_sigprocmask, libc::SIG_SETMASK, &raw const all, 0, 8) };
    // SAFETY: the name is a NUL-terminated string.
    unsafe { libc::prctl(libc::PR_SET_NAME, NAME.as_ptr()) };
    wait_for_exit(caller);
    // This fails only if init has exited already.
    let _ = process::pidfd_send_signal(init, libc::SIGKILL);
    wait_for_exit(init.as_raw_fd());
    process::exit_now(0)
}

fn wait_for_exit(pidfd: RawFd) {
    let mut polled = libc::pollfd { fd: pidfd, events: libc::POLLIN, revents: 0 };
    // SAFETY: the array has one element.
    while unsafe { libc::poll(&raw mut polled, 1, -1) } < 1 {}
}

/// Overwrites the keeper's copy of the arguments, so that a search for the caller's command line doesn't find it.
fn replace_command_line(pid: Pid) -> Option<()> {
    /// The index of `arg_start` among the fields that follow the name; see proc_pid_stat(5).
    const ARG_START: usize = 45;
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    let mut fields = stat.rsplit(')').next()?.split_whitespace().skip(ARG_START).map(str::parse::<u64>);
    let (start, end) = (fields.next()?.ok()?, fields.next()?.ok()?);
    let mut line = NAME.to_bytes().to_vec();
    line.resize(usize::try_from(end.checked_sub(start + 1)?).ok()?, 0);
    Memory::open(pid).ok()?.write(start, &line).ok()
}
