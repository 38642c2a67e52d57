//! epoll(7) and eventfd(2).

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use bitflags::bitflags;

use crate::errno::{check, owned};
use crate::{fd, helper_thread};

bitflags! {
    /// A mask of epoll events, requested or reported.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Interest: u32 {
        /// Readable.
        const IN = libc::EPOLLIN as u32;
        /// Writable.
        const OUT = libc::EPOLLOUT as u32;
        /// The peer has shut down its writing side.
        const READ_HANG_UP = libc::EPOLLRDHUP as u32;
        /// Both directions are shut down, or the peer has closed.
        const HANG_UP = libc::EPOLLHUP as u32;
        /// An error is pending.
        const ERROR = libc::EPOLLERR as u32;
        /// Edge-triggered.
        const EDGE = libc::EPOLLET as u32;
        /// Disable the watch after one event.
        const ONCE = libc::EPOLLONESHOT as u32;
    }
}

/// One event of an [`Epoll`].
#[derive(Clone, Copy, Debug)]
pub struct Event {
    /// The token that the descriptor was added with.
    pub token: u64,
    /// The events that occurred.
    pub ready: Interest,
}

/// The buffer that [`Epoll::wait`] fills.
pub struct Events {
    raw: Vec<libc::epoll_event>,
    count: usize,
}

impl Events {
    /// A buffer for up to `capacity` events.
    pub fn with_capacity(capacity: usize) -> Events {
        Events { raw: vec![libc::epoll_event { events: 0, u64: 0 }; capacity.max(1)], count: 0 }
    }

    /// Whether the last wait returned no events.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The events of the last wait.
    pub fn iter(&self) -> impl Iterator<Item = Event> + '_ {
        self.raw[..self.count]
            .iter()
            .map(|raw| Event { token: raw.u64, ready: Interest::from_bits_truncate(raw.events) })
    }
}

/// An epoll instance.
#[derive(Debug)]
pub struct Epoll(OwnedFd);

impl AsFd for Epoll {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl Epoll {
    /// A new instance.
    pub fn new() -> io::Result<Epoll> {
        fd::events::epoll().map(Epoll)
    }

    /// Watches a descriptor. Closing its last duplicate removes the watch.
    pub fn add(&self, fd: BorrowedFd<'_>, token: u64, interest: Interest) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_ADD, fd, token, interest)
    }

    /// Changes a watch. A condition that is already true is reported again, even if the watch is edge-triggered.
    pub fn modify(&self, fd: BorrowedFd<'_>, token: u64, interest: Interest) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_MOD, fd, token, interest)
    }

    /// Removes the watch of a descriptor.
    pub fn remove(&self, fd: BorrowedFd<'_>) -> io::Result<()> {
        self.control(libc::EPOLL_CTL_DEL, fd, 0, Interest::empty())
    }

    fn control(&self, operation: i32, fd: BorrowedFd<'_>, token: u64, interest: Interest) -> io::Result<()> {
        let mut event = libc::epoll_event { events: interest.bits(), u64: token };
        // SAFETY: `event` is valid for the call, which copies it.
        let result = unsafe { libc::epoll_ctl(self.0.as_raw_fd(), operation, fd.as_raw_fd(), &raw mut event) };
        check(result).map(drop)
    }

    /// Waits for events, for at most `timeout` (`None`: indefinitely). Returns without events if a signal interrupts
    /// it.
    #[inline]
    pub fn wait(&self, events: &mut Events, timeout: Option<Duration>) -> io::Result<()> {
        let timespec = timeout.map(|timeout| libc::timespec {
            tv_sec: libc::time_t::try_from(timeout.as_secs()).unwrap_or(libc::time_t::MAX),
            tv_nsec: libc::c_long::from(timeout.subsec_nanos().cast_signed()),
        });
        let pointer = timespec.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
        let capacity = i32::try_from(events.raw.len()).unwrap_or(i32::MAX);
        events.count = 0;
        // SAFETY: the buffer has room for `capacity` events, and `pointer` is null or points to a live timespec. This
        // is a raw system call because older glibc versions have no wrapper for it.
        let count = unsafe {
            libc::syscall(
                libc::SYS_epoll_pwait2,
                self.0.as_raw_fd(),
                events.raw.as_mut_ptr(),
                capacity,
                pointer,
                std::ptr::null::<libc::sigset_t>(),
                0usize,
            )
        };
        match usize::try_from(count) {
            Ok(count) => events.count = count,
            Err(_) => {
                let error = io::Error::last_os_error();
                if error.kind() != io::ErrorKind::Interrupted {
                    return Err(error);
                }
            }
        }
        Ok(())
    }
}

/// Makes another process's epoll instance watch `new` instead of `former`. `number` is the file's fd in that process.
///
/// epoll identifies a watch by file and fd number, and this process may use that number for another file. So the change
/// is made in a thread with an unshared fd table.
pub fn replace_watch(
    instance: BorrowedFd<'_>,
    number: RawFd,
    former: BorrowedFd<'_>,
    new: BorrowedFd<'_>,
    (events, data): (u32, u64),
) -> io::Result<()> {
    let replace = || {
        nix::sched::unshare(nix::sched::CloneFlags::CLONE_FILES)?;
        let [instance, former, new] = [instance, former, new].map(|fd| duplicate_above(fd, number));
        let (instance, former, new) = (Epoll(instance?), former?, new?);
        let place = |fd: &OwnedFd| {
            // SAFETY: dup3 takes integers. This thread's table is unshared, and the fd that is replaced isn't used.
            let placed = check(unsafe { libc::dup3(fd.as_raw_fd(), number, libc::O_CLOEXEC) });
            // SAFETY: the fd stays open until the thread exits and its table is freed.
            placed.map(|_| unsafe { BorrowedFd::borrow_raw(number) })
        };
        // The program may already have removed the watch.
        drop(instance.remove(place(&former)?));
        instance.add(place(&new)?, data, Interest::from_bits_retain(events))
    };
    helper_thread::run("epoll watch", replace)
}

fn duplicate_above(fd: BorrowedFd<'_>, number: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: F_DUPFD_CLOEXEC takes an integer.
    owned(unsafe { libc::fcntl(fd.as_raw_fd(), libc::F_DUPFD_CLOEXEC, number.saturating_add(1)) })
}

/// A counter (eventfd(2)) that wakes the threads polling it.
#[derive(Debug)]
pub struct EventFd(OwnedFd);

impl AsFd for EventFd {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl EventFd {
    /// A new, non-blocking counter at zero.
    pub fn new() -> io::Result<EventFd> {
        // SAFETY: takes integers only.
        owned(unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) }).map(EventFd)
    }

    /// Makes the counter readable.
    pub fn signal(&self) {
        let one = 1u64;
        // SAFETY: writes the eight bytes of `one`. It fails only on a full counter, which is already readable.
        unsafe { libc::write(self.0.as_raw_fd(), (&raw const one).cast(), 8) };
    }

    /// Sets the counter back to zero.
    pub fn clear(&self) {
        let mut value = 0u64;
        // SAFETY: reads at most eight bytes into `value`. It fails only if the counter is already zero.
        unsafe { libc::read(self.0.as_raw_fd(), (&raw mut value).cast(), 8) };
    }
}
