//! Zero-copy sends: the socket queues references to the sender's pages, and data is copied only when the peer reads.
//!
//! vmsplice(2) puts page references into a pipe, and splice(2) moves them into the socket, which queues them without
//! copying since Linux 6.5 (`MSG_SPLICE_PAGES`). The sender must not modify the pages until the peer has read them, or
//! the peer reads the new content. [`crate::socket::send_memory`] gives an upper bound of the unread data.

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::ptr::NonNull;

use crate::errno::{check, counted};
use crate::fd;

/// Size of a page, in bytes.
pub const PAGE: usize = 4096;

/// Page-aligned anonymous memory, initially zero. It is marked `MADV_DONTFORK`, because a fork would make the next
/// write to each page a copy-on-write fault.
#[derive(Debug)]
pub struct Pages {
    start: NonNull<u8>,
    len: usize,
}

// SAFETY: the value owns its mapping exclusively, like a boxed slice.
unsafe impl Send for Pages {}

impl Pages {
    /// Maps `count` pages; the kernel allocates each when it is first written.
    pub fn new(count: usize) -> io::Result<Pages> {
        let len = count.checked_mul(PAGE).ok_or_else(|| io::Error::from_raw_os_error(libc::ENOMEM))?;
        let (protection, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: a new mapping at an address of the kernel's choice.
        let start = unsafe { libc::mmap(std::ptr::null_mut(), len, protection, flags, -1, 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        let pages = Pages { start: NonNull::new(start.cast()).ok_or_else(io::Error::last_os_error)?, len };
        pages.advise(0..count, libc::MADV_DONTFORK)?;
        Ok(pages)
    }

    /// The bytes of these pages.
    pub fn bytes(&self, pages: Range<usize>) -> &[u8] {
        let (offset, len) = self.place(&pages);
        // SAFETY: `place` has checked that the range is within the mapping.
        let start = unsafe { self.start.add(offset) };
        // SAFETY: the memory is initialised, and can't be written while `self` is borrowed.
        unsafe { std::slice::from_raw_parts(start.as_ptr(), len) }
    }

    /// The bytes of these pages, mutably.
    pub fn bytes_mut(&mut self, pages: Range<usize>) -> &mut [u8] {
        let (offset, len) = self.place(&pages);
        // SAFETY: `place` has checked that the range is within the mapping.
        let start = unsafe { self.start.add(offset) };
        // SAFETY: the memory is initialised, and only `self` refers to it. The kernel only reads queued pages.
        unsafe { std::slice::from_raw_parts_mut(start.as_ptr(), len) }
    }

    /// Replaces these pages with fresh zero pages (`MADV_DONTNEED`). Sockets that have queued the old pages keep them.
    pub fn discard(&mut self, pages: Range<usize>) -> io::Result<()> {
        self.advise(pages, libc::MADV_DONTNEED)
    }

    /// Leaves these pages out of core dumps.
    pub fn hide_from_dumps(&mut self, pages: Range<usize>) -> io::Result<()> {
        self.advise(pages, libc::MADV_DONTDUMP)
    }

    fn advise(&self, pages: Range<usize>, advice: i32) -> io::Result<()> {
        let (offset, len) = self.place(&pages);
        // SAFETY: `place` has checked that the range is within the mapping.
        let start = unsafe { self.start.add(offset) };
        // SAFETY: `discard` only changes bytes, for which any value is valid, and no reference to them is alive.
        check(unsafe { libc::madvise(start.as_ptr().cast(), len, advice) }).map(drop)
    }

    fn place(&self, pages: &Range<usize>) -> (usize, usize) {
        assert!(pages.start <= pages.end && pages.end <= self.len / PAGE, "pages outside of the mapping");
        (pages.start * PAGE, (pages.end - pages.start) * PAGE)
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: no reference into the mapping remains. Pages queued in a socket live on until they are read.
        unsafe { libc::munmap(self.start.as_ptr().cast(), self.len) };
    }
}

/// The pipe through which pages reach a socket. Empty between calls.
#[derive(Debug)]
pub struct SplicePipe {
    read: OwnedFd,
    write: OwnedFd,
    /// `/dev/null`, to drain the bytes that a socket has no room for.
    null: OwnedFd,
    /// Whether bytes were left in the pipe, which the next socket would receive.
    poisoned: Cell<bool>,
}

impl SplicePipe {
    /// Creates a pipe for up to `pages` pages per call, or fewer if `pipe-user-pages-soft` (pipe(7)) limits its size.
    pub fn new(pages: usize) -> io::Result<SplicePipe> {
        let (read, write) = fd::pipe(libc::O_NONBLOCK)?;
        drop(fd::set_pipe_capacity(write.as_fd(), pages * PAGE));
        let null = std::fs::OpenOptions::new().write(true).open("/dev/null")?;
        Ok(SplicePipe { read, write, null: null.into(), poisoned: Cell::new(false) })
    }

    /// Queues the pages that hold `bytes` in `socket`, which must be non-blocking. Returns how many of the bytes the
    /// socket accepted.
    ///
    /// Fails with EIO if the pipe [is poisoned](SplicePipe::is_poisoned). If the peer has closed, this raises SIGPIPE,
    /// which the caller must ignore (as Rust programs do by default).
    pub fn send(&self, socket: BorrowedFd<'_>, bytes: &[u8]) -> io::Result<usize> {
        if self.is_poisoned() {
            return Err(io::Error::from_raw_os_error(libc::EIO));
        }
        let part = libc::iovec { iov_base: bytes.as_ptr().cast_mut().cast(), iov_len: bytes.len() };
        // SAFETY: the kernel takes references to the pages of `bytes`, and doesn't write to them.
        let put = unsafe { libc::vmsplice(self.write.as_raw_fd(), &raw const part, 1, libc::SPLICE_F_NONBLOCK) };
        let put = counted(put)?;
        let mut taken = 0;
        let mut outcome = Ok(());
        while taken < put {
            match self.splice(socket, put - taken) {
                Ok(0) => break,
                Ok(count) => taken += count,
                Err(error) => {
                    outcome = Err(error);
                    break;
                }
            }
        }
        let mut left = put - taken;
        while left > 0 {
            match self.splice(self.null.as_fd(), left) {
                Ok(count @ 1..) => left = left.saturating_sub(count),
                _ => {
                    self.poisoned.set(true);
                    break;
                }
            }
        }
        if taken > 0 { Ok(taken) } else { outcome.map(|()| 0) }
    }

    /// Whether the pipe is unusable, because bytes were left in it.
    pub fn is_poisoned(&self) -> bool {
        self.poisoned.get()
    }

    fn splice(&self, to: BorrowedFd<'_>, len: usize) -> io::Result<usize> {
        let none = std::ptr::null_mut();
        let (from, to, flags) = (self.read.as_raw_fd(), to.as_raw_fd(), libc::SPLICE_F_NONBLOCK);
        // SAFETY: no offsets are given, so that the kernel takes integers only.
        let count = unsafe { libc::splice(from, none, to, none, len, flags) };
        counted(count)
    }
}

#[cfg(test)]
mod tests {
    use std::io::IoSliceMut;

    use super::*;
    use crate::socket::unix::{self, Receive};

    fn receive(from: BorrowedFd<'_>, buffer: &mut [u8]) -> io::Result<usize> {
        unix::receive(from, &mut [IoSliceMut::new(buffer)], Receive::empty())
    }

    #[test]
    fn queued_pages_show_later_writes_until_they_are_discarded() {
        let (ours, theirs) = unix::pair(true).expect("pair");
        let pipe = SplicePipe::new(32).expect("pipe");
        let mut pages = Pages::new(2).expect("pages");
        pages.bytes_mut(0..2).fill(b'a');
        assert_eq!(pipe.send(ours.as_fd(), pages.bytes(0..2)).expect("send"), 2 * PAGE);
        // The pages were not copied.
        pages.bytes_mut(0..1)[0] = b'b';
        pages.discard(1..2).expect("discard");
        assert_eq!(pages.bytes(1..2)[0], 0);
        pages.bytes_mut(1..2).fill(b'c');
        let mut buffer = [0; 2 * PAGE];
        assert_eq!(receive(theirs.as_fd(), &mut buffer).expect("receive"), 2 * PAGE);
        assert_eq!((buffer[0], buffer[1], buffer[PAGE], buffer[2 * PAGE - 1]), (b'b', b'a', b'a', b'a'));
    }

    #[test]
    fn send_memory_is_an_upper_bound_of_unread_data() {
        let (ours, theirs) = unix::pair(true).expect("pair");
        let pipe = SplicePipe::new(32).expect("pipe");
        let pages = Pages::new(17).expect("pages");
        let unread = || crate::socket::send_memory(ours.as_fd()).expect("SIOCOUTQ");
        let bytes = &pages.bytes(0..17)[100..100 + 65_483];
        assert_eq!(pipe.send(ours.as_fd(), bytes).expect("send"), bytes.len());
        assert!(unread() >= bytes.len());
        let mut buffer = vec![0; bytes.len() - 1];
        assert_eq!(receive(theirs.as_fd(), &mut buffer).expect("all but a byte"), buffer.len());
        assert!(unread() >= 1);
        assert_eq!(receive(theirs.as_fd(), &mut buffer).expect("the last byte"), 1);
        assert_eq!(unread(), 0);
    }

    #[test]
    fn a_full_socket_accepts_a_part_and_a_closed_one_fails() {
        let (ours, theirs) = unix::pair(true).expect("pair");
        let pipe = SplicePipe::new(32).expect("pipe");
        let pages = Pages::new(16).expect("pages");
        let mut sent = 0;
        let full = loop {
            match pipe.send(ours.as_fd(), pages.bytes(0..16)) {
                Ok(count) => sent += count,
                Err(error) => break error,
            }
        };
        assert_eq!(full.kind(), io::ErrorKind::WouldBlock);
        let mut buffer = vec![0; sent + 1];
        let mut read = 0;
        while let Ok(count) = receive(theirs.as_fd(), &mut buffer[read..]) {
            read += count;
        }
        assert_eq!(read, sent);
        drop(theirs);
        let closed = pipe.send(ours.as_fd(), pages.bytes(0..16)).expect_err("the peer has closed");
        assert_eq!(closed.raw_os_error(), Some(libc::EPIPE));
    }
}
