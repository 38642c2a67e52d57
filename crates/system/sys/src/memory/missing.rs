//! userfaultfd(2) in missing mode, used from outside the process that owns it, to supply pages on demand.
//!
//! The process doesn't cooperate, so the kernel reports its forks and the changes to its mappings as [`Event`]s. From
//! such a change until its event has been read, the calls that supply pages fail with [`Refusal::Changing`].
//!
//! **Closing the descriptor makes all missing pages read as zeros**; see [`super::keeper`].

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use super::vm::{self, MAX_SEGMENTS, Remote};
use crate::Pid;
use crate::errno::{check, owned};

/// `flags` of `userfaultfd(2)`. The descriptor also handles the kernel's accesses, which needs `CAP_SYS_PTRACE`.
pub const CREATE_FLAGS: u64 = (libc::O_CLOEXEC | libc::O_NONBLOCK) as u64;

const PAGE: u64 = 4096;
const API: u64 = 0xAA;
/// `UFFD_FEATURE_EVENT_FORK`, `_REMAP`, `_REMOVE` and `_UNMAP`.
const FEATURES: u64 = 1 << 1 | 1 << 2 | 1 << 3 | 1 << 6;
const REGISTER_MODE_MISSING: u64 = 1;

const REGISTER: u64 = 0x00;
const UNREGISTER: u64 = 0x01;
const WAKE: u64 = 0x02;
const COPY: u64 = 0x03;
const ZEROPAGE: u64 = 0x04;
const CONTINUE: u64 = 0x07;
const HANDSHAKE: u64 = 0x3F;

/// The size of `struct uffd_msg`.
const MESSAGE_BYTES: usize = 32;

/// A message from the kernel. The thread that caused it is blocked until it is read, or for a fault, resolved.
#[derive(Debug)]
pub enum Event {
    /// A thread accessed the absent page at this address.
    Fault { address: u64 },
    /// The process has forked; this handles the child's address space.
    Fork(FaultHandler),
    /// mremap(2) has moved a range.
    Remap { from: u64, to: u64, length: u64 },
    /// madvise(2) is about to discard a range.
    Remove { start: u64, end: u64 },
    /// A range was unmapped.
    Unmap { start: u64, end: u64 },
}

/// Why a page wasn't supplied.
#[derive(Debug)]
pub enum Refusal {
    /// The mappings are changing, or memory is short. Read the events, and retry.
    Changing,
    /// The page is present already.
    Present,
    /// The range isn't within one registered mapping. An unread event may be the cause.
    Unregistered,
    /// The address space no longer exists: the process has exited or called execve(2).
    Gone,
    /// Any other error.
    Failed(io::Error),
}

impl From<io::Error> for Refusal {
    fn from(error: io::Error) -> Refusal {
        match error.raw_os_error() {
            Some(libc::EAGAIN | libc::ENOMEM | libc::EINTR) => Refusal::Changing,
            Some(libc::EEXIST) => Refusal::Present,
            Some(libc::ENOENT) => Refusal::Unregistered,
            Some(libc::ESRCH | libc::ENOSPC) => Refusal::Gone,
            _ => Refusal::Failed(error),
        }
    }
}

/// The userfaultfd of one address space.
#[derive(Debug)]
pub struct FaultHandler(OwnedFd);

impl FaultHandler {
    /// Wraps a new userfaultfd that was created with [`CREATE_FLAGS`], and enables the events.
    ///
    /// # Errors
    /// `EPERM` without `CAP_SYS_PTRACE`.
    pub fn new(fd: OwnedFd) -> io::Result<FaultHandler> {
        let handler = FaultHandler(fd);
        handler.control(HANDSHAKE, &mut [API, FEATURES, 0])?;
        Ok(handler)
    }

    /// Creates a handler for the calling process.
    ///
    /// # Errors
    /// `ENOSYS` if the kernel has no userfaultfd, `EPERM` without `CAP_SYS_PTRACE`.
    pub fn for_this_process() -> io::Result<FaultHandler> {
        // SAFETY: userfaultfd takes flags only.
        FaultHandler::new(owned(unsafe { libc::syscall(libc::SYS_userfaultfd, CREATE_FLAGS) })?)
    }

    /// Makes accesses to absent pages in `start..end` wait for this handler.
    ///
    /// # Errors
    /// As `UFFDIO_REGISTER`.
    pub fn register(&self, start: u64, end: u64) -> io::Result<()> {
        self.control(REGISTER, &mut [start, end - start, REGISTER_MODE_MISSING, 0])
    }

    /// Reverts [`FaultHandler::register`].
    ///
    /// # Errors
    /// As `UFFDIO_UNREGISTER`.
    pub fn unregister(&self, start: u64, end: u64) -> io::Result<()> {
        self.control(UNREGISTER, &mut [start, end - start])
    }

    /// Reads the next event, if there is one. Never blocks.
    ///
    /// # Errors
    /// `EMFILE` if there is no room for the descriptor of a fork.
    pub fn next_event(&self) -> io::Result<Option<Event>> {
        let mut message = [0; MESSAGE_BYTES];
        match crate::fd::read(self.as_fd(), &mut message) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(None),
            read => read?,
        };
        let word = |index: usize| u64::from_ne_bytes(std::array::from_fn(|byte| message[8 * index + byte]));
        Ok(Some(match message[0] {
            0x12 => Event::Fault { address: word(2) & !(PAGE - 1) },
            0x13 => Event::Fork(FaultHandler(owned(word(1) as u32)?)),
            0x14 => Event::Remap { from: word(1), to: word(2), length: word(3) },
            0x15 => Event::Remove { start: word(1), end: word(2) },
            0x16 => Event::Unmap { start: word(1), end: word(2) },
            other => return Err(io::Error::other(format!("unknown userfaultfd event {other:#x}"))),
        }))
    }

    /// Supplies whole pages, and wakes the threads that wait for them. Returns the number of bytes, which may be fewer
    /// than given.
    ///
    /// # Errors
    /// Not even the first page was supplied.
    pub fn copy(&self, address: u64, data: &[u8]) -> Result<u64, Refusal> {
        let mut argument = [address, data.as_ptr().expose_provenance() as u64, data.len() as u64, 0, 0];
        let result = self.control(COPY, &mut argument);
        match argument[4].cast_signed() {
            1.. => Ok(argument[4]),
            _ => Err(result.err().map_or(Refusal::Changing, Refusal::from)),
        }
    }

    /// Supplies a page of zeros, and wakes the threads that wait for it.
    ///
    /// # Errors
    /// The page wasn't supplied.
    pub fn zero(&self, address: u64) -> Result<(), Refusal> {
        Ok(self.control(ZEROPAGE, &mut [address, PAGE, 0, 0])?)
    }

    /// Makes the threads that wait for a page repeat their access.
    ///
    /// # Errors
    /// As `UFFDIO_WAKE`.
    pub fn wake(&self, address: u64) -> io::Result<()> {
        self.control(WAKE, &mut [address, PAGE])
    }

    /// Whether `start..end` lies within one registered mapping. It has no side effect.
    ///
    /// # Errors
    /// [`Refusal::Changing`] or [`Refusal::Gone`].
    pub fn is_registered(&self, start: u64, end: u64) -> Result<bool, Refusal> {
        // UFFDIO_CONTINUE looks for the mapping, and then rejects it for being anonymous.
        match self.control(CONTINUE, &mut [start, end - start, 0, 0]) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            Err(error) if error.raw_os_error() != Some(libc::EINVAL) => Err(error.into()),
            _ => Ok(true),
        }
    }

    /// Succeeds if the address space exists, and the events of all changes so far have been read.
    ///
    /// # Errors
    /// [`Refusal::Changing`] or [`Refusal::Gone`].
    pub fn check_settled(&self) -> Result<(), Refusal> {
        const ANY_PAGE: u64 = 1 << 32;
        self.is_registered(ANY_PAGE, ANY_PAGE + PAGE).map(drop)
    }

    /// Calls an ioctl whose argument is a structure of `N` 64-bit fields.
    fn control<const N: usize>(&self, number: u64, argument: &mut [u64; N]) -> io::Result<()> {
        let direction = if matches!(number, UNREGISTER | WAKE) { 2 } else { 3 };
        let request = direction << 30 | (size_of::<[u64; N]>() as u64) << 16 | API << 8 | number;
        // SAFETY: the request encodes the size of `argument`, and the kernel rejects it unless that is the size of the
        // structure. UFFDIO_COPY also reads the slice that its caller borrows. Only absent pages are ever supplied.
        check(unsafe { libc::ioctl(self.0.as_raw_fd(), request, argument.as_mut_ptr()) }).map(drop)
    }
}

impl AsFd for FaultHandler {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Reads a byte of each page in a range of another process, and so waits until none of them is missing.
///
/// # Errors
/// The process is gone.
pub fn fault_in(pid: Pid, start: u64, length: u64) -> io::Result<()> {
    /// Above this size, only the mappings that have a handler are read. Finding them takes longer than reading this.
    const SMALL_BYTES: u64 = 1 << 20;
    let end = start.saturating_add(length);
    let mut ranges = vec![(start, end)];
    if length > SMALL_BYTES {
        let handled = vm::detailed_maps(pid)?.into_iter().filter(|detailed| detailed.has(b"um"));
        ranges = handled.map(|detailed| (detailed.mapping.start.max(start), detailed.mapping.end.min(end))).collect();
    }
    for (mut at, end) in ranges {
        while at < end {
            let pages = (at..end).step_by(PAGE as usize).take(MAX_SEGMENTS);
            let pages: Vec<Remote> = pages.map(|address| Remote { address, length: 1 }).collect();
            let read = vm::read_vectored(pid, &mut [0; MAX_SEGMENTS], &pages)?;
            // Skip a page that can't be read.
            at = at.saturating_add(read.max(1) as u64 * PAGE);
        }
    }
    Ok(())
}
