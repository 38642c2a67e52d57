//! A timer with which the kernel kills this process, even while that is stopped or traced (timer_create(2)).

use std::time::Duration;
use std::{io, mem, ptr};

use crate::errno::check;

/// Sends SIGKILL to this process at a time of `CLOCK_BOOTTIME`. Dropping it cancels that. Children don't inherit it.
#[derive(Debug)]
pub struct KillTimer(libc::c_int);

impl KillTimer {
    /// Creates a timer that is not set.
    pub fn new() -> io::Result<KillTimer> {
        // SAFETY: all zeros are a valid sigevent.
        let mut event: libc::sigevent = unsafe { mem::zeroed() };
        (event.sigev_notify, event.sigev_signo) = (libc::SIGEV_SIGNAL, libc::SIGKILL);
        let mut id: libc::c_int = 0;
        // SAFETY: both pointers are to locals of the types that the system call has; its timer ID is an int.
        check(unsafe { libc::syscall(libc::SYS_timer_create, libc::CLOCK_BOOTTIME, &raw const event, &raw mut id) })?;
        Ok(KillTimer(id))
    }

    /// Replaces the time of the kill, which is at once if it has passed.
    pub fn set(&self, since_boot: Duration) -> io::Result<()> {
        // Zero would cancel the timer.
        let since_boot = since_boot.max(Duration::from_nanos(1));
        let tv_sec = since_boot.as_secs().try_into().unwrap_or(libc::time_t::MAX);
        let time = libc::itimerspec {
            it_interval: libc::timespec { tv_sec: 0, tv_nsec: 0 },
            it_value: libc::timespec { tv_sec, tv_nsec: since_boot.subsec_nanos().into() },
        };
        let former = ptr::null_mut::<libc::itimerspec>();
        // SAFETY: the kernel reads the local, and writes nothing to a null pointer.
        check(unsafe { libc::syscall(libc::SYS_timer_settime, self.0, libc::TIMER_ABSTIME, &raw const time, former) })
            .map(drop)
    }
}

impl Drop for KillTimer {
    fn drop(&mut self) {
        // SAFETY: timer_delete takes an integer, which is the ID of this value's own timer.
        unsafe { libc::syscall(libc::SYS_timer_delete, self.0) };
    }
}
