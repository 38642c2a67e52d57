//! userfaultfd(2) used from outside the process that owns it, to track writes and to create pages.
//!
//! The descriptor is created *inside* the tracked process, because it is permanently bound to its creator's address
//! space, and is fetched with `pidfd_getfd`. Every ioctl here then acts on that process's memory. With `WP_ASYNC` the
//! kernel resolves write faults automatically, so the descriptor need not be read, and a dead tracker blocks nothing.
//!
//! The registrations live as long as the open *file*, so the process can close its own descriptor at once.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use crate::errno::{check, owned};

/// `flags` of `userfaultfd(2)` for creating the descriptor inside the process, which needs no privilege there.
pub const CREATE_FLAGS: u64 = (libc::O_CLOEXEC | libc::O_NONBLOCK | USER_MODE_ONLY) as u64;

const USER_MODE_ONLY: libc::c_int = 1;
const API: u64 = 0xAA;

const FEATURE_EVENT_FORK: u64 = 1 << 1;
const FEATURE_EVENT_REMAP: u64 = 1 << 2;
const FEATURE_EVENT_REMOVE: u64 = 1 << 3;
const FEATURE_EVENT_UNMAP: u64 = 1 << 6;
const FEATURE_WP_HUGETLBFS_SHMEM: u64 = 1 << 12;
const FEATURE_WP_UNPOPULATED: u64 = 1 << 13;
const FEATURE_WP_ASYNC: u64 = 1 << 15;
const FEATURES_WP: u64 = FEATURE_WP_ASYNC | FEATURE_WP_UNPOPULATED | FEATURE_WP_HUGETLBFS_SHMEM;

const REGISTER_MODE_WP: u64 = 1 << 1;
const WRITEPROTECT_MODE_WP: u64 = 1 << 0;

const EVENT_FORK: u8 = 0x13;
/// The size of `struct uffd_msg`.
const MESSAGE_BYTES: usize = 32;

/// The last page that x86-64 user space may use with four-level page tables.
const LAST_PAGE: u64 = 0x7fff_ffff_e000;

#[repr(C)]
struct ApiArgument {
    api: u64,
    features: u64,
    ioctls: u64,
}

#[repr(C)]
struct Range {
    start: u64,
    len: u64,
}

#[repr(C)]
struct RegisterArgument {
    range: Range,
    mode: u64,
    ioctls: u64,
}

#[repr(C)]
struct WriteProtectArgument {
    range: Range,
    mode: u64,
}

const fn request(direction: u64, number: u64, size: usize) -> u64 {
    (direction << 30) | ((size as u64) << 16) | (0xAA << 8) | number
}
const UFFDIO_API: u64 = request(3, 0x3F, size_of::<ApiArgument>());
const UFFDIO_REGISTER: u64 = request(3, 0x00, size_of::<RegisterArgument>());
const UFFDIO_UNREGISTER: u64 = request(2, 0x01, size_of::<Range>());
const UFFDIO_COPY: u64 = request(3, 0x03, size_of::<[u64; 5]>());
const UFFDIO_WRITEPROTECT: u64 = request(3, 0x06, size_of::<WriteProtectArgument>());

/// A userfaultfd of another process (or this one) that tracks writes asynchronously.
#[derive(Debug)]
pub struct WriteTracker {
    fd: OwnedFd,
    protects: bool,
}

impl WriteTracker {
    /// Wraps a fresh userfaultfd (made with [`CREATE_FLAGS`], no `UFFDIO_API` yet) and switches asynchronous write
    /// protection on.
    ///
    /// Before Linux 6.7 there is no `WP_ASYNC`. The tracker can then only detect whether the address space still
    /// exists; see [`WriteTracker::protects`].
    ///
    /// # Errors
    /// The descriptor isn't a fresh userfaultfd.
    pub fn new(fd: OwnedFd) -> io::Result<WriteTracker> {
        let protects = match enable(&fd, FEATURES_WP) {
            Err(error) if error.raw_os_error() == Some(libc::EINVAL) => enable(&fd, 0).map(|()| false)?,
            result => result.map(|()| true)?,
        };
        Ok(WriteTracker { fd, protects })
    }

    /// Like [`WriteTracker::new`], but the descriptor becomes readable when the process forks, or unmaps, moves or drops
    /// registered pages. The process then waits for [`WriteTracker::discard_event`], or until the tracker is dropped.
    ///
    /// # Errors
    /// `EINVAL` before Linux 6.7, `EPERM` without `CAP_SYS_PTRACE`.
    pub fn with_events(fd: OwnedFd) -> io::Result<WriteTracker> {
        let events = FEATURE_EVENT_FORK | FEATURE_EVENT_REMAP | FEATURE_EVENT_REMOVE | FEATURE_EVENT_UNMAP;
        enable(&fd, FEATURES_WP | events).map(|()| WriteTracker { fd, protects: true })
    }

    /// Whether mappings can be registered for write tracking.
    #[must_use]
    pub fn protects(&self) -> bool {
        self.protects
    }

    /// Registers every mapping in `start..end` for write tracking. Pages that were never protected count as written.
    ///
    /// # Errors
    /// `ENOMEM` when the address space is gone (the process exited or called execve), `EBUSY` when another userfaultfd
    /// has a mapping in the range, `EPERM` for a mapping that can never be written, `EINVAL` when nothing is mapped
    /// there.
    pub fn register(&self, start: u64, end: u64) -> io::Result<()> {
        let mut argument =
            RegisterArgument { range: Range { start, len: end - start }, mode: REGISTER_MODE_WP, ioctls: 0 };
        // SAFETY: UFFDIO_REGISTER reads and writes one `struct uffdio_register`, which `RegisterArgument` mirrors; it
        // changes no content of the tracked memory.
        let result = unsafe { libc::ioctl(self.fd.as_raw_fd(), UFFDIO_REGISTER, &raw mut argument) };
        check(result).map(drop)
    }

    /// Write-protects every page in `start..end`, which must be registered. Absent pages get markers, for which page
    /// tables are allocated.
    ///
    /// # Errors
    /// `ENOENT` for a mapping that isn't registered, `EAGAIN` while an event is pending, `ESRCH` when the address space
    /// is gone.
    pub fn protect(&self, start: u64, end: u64) -> io::Result<()> {
        self.set_protection(start, end, WRITEPROTECT_MODE_WP)
    }

    fn set_protection(&self, start: u64, end: u64, mode: u64) -> io::Result<()> {
        let mut argument = WriteProtectArgument { range: Range { start, len: end - start }, mode };
        // SAFETY: UFFDIO_WRITEPROTECT reads one `struct uffdio_writeprotect`, which `WriteProtectArgument` mirrors; it
        // changes no content of memory.
        check(unsafe { libc::ioctl(self.fd.as_raw_fd(), UFFDIO_WRITEPROTECT, &raw mut argument) }).map(drop)
    }

    /// Creates absent pages of a registered mapping with this content (`UFFDIO_COPY`).
    ///
    /// # Errors
    /// `EEXIST` or `EAGAIN` if a page is present; those before it have been created. `ENOENT` unless the pages are in one
    /// registered mapping.
    pub fn copy(&self, address: u64, data: &[u8]) -> io::Result<()> {
        let mut argument = [address, data.as_ptr().expose_provenance() as u64, data.len() as u64, 0, 0];
        // SAFETY: UFFDIO_COPY reads `data`, and reads and writes one `struct uffdio_copy`, which has five words.
        check(unsafe { libc::ioctl(self.fd.as_raw_fd(), UFFDIO_COPY, &raw mut argument) }).map(drop)
    }

    /// Reads one pending event, if there is one, so that the process continues. A forked child isn't tracked.
    ///
    /// # Errors
    /// `EMFILE` if there is no room for the userfaultfd of a child. The event then stays pending.
    pub fn discard_event(&self) -> io::Result<()> {
        let mut message = [0; MESSAGE_BYTES];
        match crate::fd::read(self.fd.as_fd(), &mut message) {
            Ok(MESSAGE_BYTES) if message[0] == EVENT_FORK => {
                // The kernel has just installed this descriptor for the reader.
                owned(i32::from_ne_bytes([message[8], message[9], message[10], message[11]])).map(drop)
            }
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(()),
        }
    }

    /// Whether the tracked address space still exists: not after the process exited or called execve.
    ///
    /// # Errors
    /// Any other error of the ioctl.
    pub fn is_alive(&self) -> io::Result<bool> {
        // The kernel looks for the address space before it looks for mappings. The last page of user space is rarely
        // mapped, and then merely counts as written.
        match self.set_protection(LAST_PAGE, LAST_PAGE + 4096, 0) {
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => Ok(false),
            Err(error) if !matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EAGAIN)) => Err(error),
            _ => Ok(true),
        }
    }

    /// Stops tracking every mapping in `start..end` and clears their write protection.
    ///
    /// # Errors
    /// As for [`WriteTracker::register`].
    pub fn unregister(&self, start: u64, end: u64) -> io::Result<()> {
        let mut argument = Range { start, len: end - start };
        // SAFETY: UFFDIO_UNREGISTER reads one `struct uffdio_range`, which `Range` mirrors; it changes no content of
        // memory.
        let result = unsafe { libc::ioctl(self.fd.as_raw_fd(), UFFDIO_UNREGISTER, &raw mut argument) };
        check(result).map(drop)
    }
}

impl AsFd for WriteTracker {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }
}

fn enable(fd: &OwnedFd, features: u64) -> io::Result<()> {
    let mut argument = ApiArgument { api: API, features, ioctls: 0 };
    // SAFETY: UFFDIO_API reads and writes one `struct uffdio_api`, which `ApiArgument` mirrors.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), UFFDIO_API, &raw mut argument) }).map(drop)
}

/// Creates a userfaultfd for the calling process itself.
///
/// # Errors
/// `EPERM` where `vm.unprivileged_userfaultfd` and seccomp forbid it, `ENOSYS` where the kernel has none.
pub fn create() -> io::Result<OwnedFd> {
    // SAFETY: userfaultfd takes flags only.
    owned(unsafe { libc::syscall(libc::SYS_userfaultfd, CREATE_FLAGS) })
}
