//! Keeps robust mutexes intact when one of a job's two copies is killed.
//!
//! When a thread exits, the kernel marks each robust futex that it holds with `FUTEX_OWNER_DIED` (get_robust_list(2)),
//! for other processes that map the same file. That is wrong when one copy of a job is killed: the mutex is still held
//! by the thread in the other copy, which may map the same file.

use std::io;

use sys::inject::{Region, SyscallBatch};
use sys::libc;
use sys::ptrace::Stopped;

/// The size of `struct robust_list_head`: `list`, `futex_offset` and `list_op_pending`.
const HEAD_BYTES: usize = 24;

/// Clears the robust list of a thread that is about to be killed, unless the list is empty.
///
/// # Errors
/// An error from injecting syscalls.
pub(crate) fn forget(thread: &mut Stopped, region: Region) -> io::Result<()> {
    if !holds_any(thread) {
        return Ok(());
    }
    let mut batch = SyscallBatch::new();
    batch.require(libc::SYS_set_robust_list, &[0.into(), HEAD_BYTES.into()]);
    batch.run(thread, region)?;
    Ok(())
}

/// Whether a thread holds a robust futex, or is about to.
pub(crate) fn holds_any(thread: &Stopped) -> bool {
    sys::process::robust_list(thread.thread()).is_ok_and(|(head, _)| head != 0 && !is_empty(thread, head))
}

/// Whether the list is empty. An unreadable list counts as empty, since the kernel ignores it too.
pub(crate) fn is_empty(thread: &Stopped, head: u64) -> bool {
    let mut bytes = [0; HEAD_BYTES];
    if sys::process::seccomp::read_memory(thread.thread().as_raw(), head, &mut bytes).is_err() {
        return true;
    }
    let word = |at: usize| bytes[at..at + 8].try_into().map(u64::from_ne_bytes).unwrap_or_default();
    word(0) == head && word(16) == 0
}
