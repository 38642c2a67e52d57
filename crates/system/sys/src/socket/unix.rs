//! I/O on the Unix socket pairs that stand in for a job's TCP sockets. No call here blocks or raises a signal.

use std::io::{self, IoSlice, IoSliceMut};
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use bitflags::bitflags;

use rustix::net::{self, RecvFlags, SendFlags};

use crate::errno::check;
use crate::fd;
use crate::socket::{self, int_option, set_int_option};

bitflags! {
    /// Flags for [`receive`].
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct Receive: i32 {
        /// Leave the data in the queue.
        const PEEK = libc::MSG_PEEK;
    }
}

/// The direction to shut down.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Half {
    /// `SHUT_RD`.
    Read,
    /// `SHUT_WR`: the peer reads EOF.
    Write,
    /// `SHUT_RDWR`.
    Both,
}

/// Encodes a path as a `struct sockaddr_un` of minimal length.
pub fn address(path: &[u8]) -> Vec<u8> {
    [&(libc::AF_UNIX as libc::sa_family_t).to_ne_bytes(), path].concat()
}

/// A pair of connected stream sockets, close-on-exec. `nonblocking` is set on both.
pub fn pair(nonblocking: bool) -> io::Result<(OwnedFd, OwnedFd)> {
    socket::socket_pair(libc::SOCK_STREAM | if nonblocking { libc::SOCK_NONBLOCK } else { 0 })
}

/// Sets `O_NONBLOCK` on the open file description.
pub fn set_nonblocking(fd: BorrowedFd<'_>) -> io::Result<()> {
    let mut on = 1i32;
    // SAFETY: the kernel reads one int.
    check(unsafe { libc::ioctl(fd.as_raw_fd(), libc::FIONBIO, &raw mut on) }).map(drop)
}

/// Sends without blocking and without SIGPIPE; returns the number of bytes accepted.
#[inline]
pub fn send(fd: BorrowedFd<'_>, slices: &[IoSlice<'_>]) -> io::Result<usize> {
    let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
    Ok(match slices {
        // Usually there is one slice; send(2) then saves the kernel from copying an iovec array.
        [only, rest @ ..] if rest.iter().all(|slice| slice.is_empty()) => net::send(fd, only, flags)?,
        _ => net::sendmsg(fd, slices, &mut Default::default(), flags)?,
    })
}

/// Receives without blocking; 0 is the end of file. Descriptors that came with the bytes are dropped.
#[inline]
pub fn receive(fd: BorrowedFd<'_>, slices: &mut [IoSliceMut<'_>], mode: Receive) -> io::Result<usize> {
    let flags = RecvFlags::DONTWAIT | RecvFlags::from_bits_retain(mode.bits().cast_unsigned());
    Ok(match slices {
        [only, rest @ ..] if rest.iter().all(|slice| slice.is_empty()) => net::recv(fd, &mut **only, flags)?.1,
        _ => net::recvmsg(fd, slices, &mut Default::default(), flags)?.bytes,
    })
}

/// `shutdown(2)`.
pub fn shutdown(fd: BorrowedFd<'_>, half: Half) -> io::Result<()> {
    let how = match half {
        Half::Read => libc::SHUT_RD,
        Half::Write => libc::SHUT_WR,
        Half::Both => libc::SHUT_RDWR,
    };
    // SAFETY: takes integers only.
    check(unsafe { libc::shutdown(fd.as_raw_fd(), how) }).map(drop)
}

/// Whether an error is pending on the descriptor. The error stays pending.
pub fn has_error(fd: BorrowedFd<'_>) -> bool {
    shows(fd, libc::POLLERR)
}

/// Whether an urgent byte is unread.
pub fn has_urgent(fd: BorrowedFd<'_>) -> bool {
    shows(fd, libc::POLLPRI)
}

fn shows(fd: BorrowedFd<'_>, event: libc::c_short) -> bool {
    fd::readiness(fd, event).is_ok_and(|shown| shown & event != 0)
}

/// Sends one byte as urgent, without blocking.
pub fn send_urgent(fd: BorrowedFd<'_>, byte: u8) -> io::Result<()> {
    let flags = libc::MSG_OOB | libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the kernel reads one byte.
    let count = unsafe { libc::send(fd.as_raw_fd(), (&raw const byte).cast(), 1, flags) };
    if count == 1 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

/// Receives the urgent byte if it is the next one to read, and leaves `SO_OOBINLINE` on.
pub fn receive_urgent_at_mark(fd: BorrowedFd<'_>) -> Option<u8> {
    if !is_at_mark(fd) {
        return None;
    }
    // MSG_OOB would return the newest urgent byte, which may have arrived since the check, behind other data.
    set_int_option(fd, libc::SOL_SOCKET, libc::SO_OOBINLINE, 1).ok()?;
    let mut byte = [0];
    match receive(fd, &mut [IoSliceMut::new(&mut byte)], Receive::empty()) {
        Ok(1) => Some(byte[0]),
        _ => None,
    }
}

/// Whether the read position is at the urgent mark (`SIOCATMARK`).
fn is_at_mark(fd: BorrowedFd<'_>) -> bool {
    /// asm-generic/sockios.h
    const SIOCATMARK: libc::c_ulong = 0x8905;
    let mut at_mark = 0i32;
    // SAFETY: the kernel writes one int.
    let result = unsafe { libc::ioctl(fd.as_raw_fd(), SIOCATMARK, &raw mut at_mark) };
    result == 0 && at_mark != 0
}

/// Copies all queued bytes without consuming them, and returns the position of the urgent byte. `bytes` must have
/// exactly the queue's length.
pub fn peek_across_mark(fd: BorrowedFd<'_>, bytes: &mut [u8]) -> io::Result<Option<usize>> {
    let urgent = has_urgent(fd);
    let in_line = int_option(fd, libc::SOL_SOCKET, libc::SO_OOBINLINE)?;
    // A peek stops at the mark, so several are needed, each from where the last one ended. SO_OOBINLINE includes the
    // urgent byte.
    set_int_option(fd, libc::SOL_SOCKET, libc::SO_OOBINLINE, 1)?;
    let mut mark = (urgent && is_at_mark(fd)).then_some(0);
    let looked = set_int_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF, 0).and_then(|()| {
        let mut at = 0;
        while at < bytes.len() {
            let count = receive(fd, &mut [IoSliceMut::new(&mut bytes[at..])], Receive::PEEK)?;
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            at += count;
            if at < bytes.len() && urgent {
                mark.get_or_insert(at);
            }
        }
        Ok(())
    });
    set_int_option(fd, libc::SOL_SOCKET, libc::SO_PEEK_OFF, -1)?;
    set_int_option(fd, libc::SOL_SOCKET, libc::SO_OOBINLINE, in_line)?;
    looked.map(|()| mark)
}

/// Sets the send buffer, which limits the data that the peer hasn't read yet. The kernel doubles the value for its
/// bookkeeping. A privileged caller may exceed `net.core.wmem_max`.
pub fn set_send_buffer(fd: BorrowedFd<'_>, bytes: usize) -> io::Result<()> {
    let value = i32::try_from(bytes).unwrap_or(i32::MAX);
    match set_int_option(fd, libc::SOL_SOCKET, libc::SO_SNDBUFFORCE, value) {
        Err(error) if error.raw_os_error() == Some(libc::EPERM) => {
            set_int_option(fd, libc::SOL_SOCKET, libc::SO_SNDBUF, value)
        }
        result => result,
    }
}

/// Selects the receive or the send timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Timeout {
    /// `SO_RCVTIMEO`.
    Receive,
    /// `SO_SNDTIMEO`.
    Send,
}

impl Timeout {
    fn name(self) -> i32 {
        match self {
            Timeout::Receive => libc::SO_RCVTIMEO,
            Timeout::Send => libc::SO_SNDTIMEO,
        }
    }
}

/// A socket's timeout; `None` if it has none.
pub fn timeout(fd: BorrowedFd<'_>, which: Timeout) -> io::Result<Option<Duration>> {
    let mut value = libc::timeval { tv_sec: 0, tv_usec: 0 };
    let mut length = libc::socklen_t::try_from(size_of::<libc::timeval>()).expect("sixteen fits");
    // SAFETY: the kernel writes at most `length` bytes, one timeval.
    check(unsafe {
        libc::getsockopt(fd.as_raw_fd(), libc::SOL_SOCKET, which.name(), (&raw mut value).cast(), &raw mut length)
    })?;
    let seconds = u64::try_from(value.tv_sec).unwrap_or(0);
    let micros = u64::try_from(value.tv_usec).unwrap_or(0);
    Ok((seconds != 0 || micros != 0).then(|| Duration::from_secs(seconds) + Duration::from_micros(micros)))
}

/// Sets a socket's timeout; `None` disables it.
pub fn set_timeout(fd: BorrowedFd<'_>, which: Timeout, timeout: Option<Duration>) -> io::Result<()> {
    let timeout = timeout.unwrap_or_default();
    let value = libc::timeval {
        tv_sec: libc::time_t::try_from(timeout.as_secs()).unwrap_or(libc::time_t::MAX),
        tv_usec: libc::suseconds_t::from(timeout.subsec_micros()),
    };
    let length = libc::socklen_t::try_from(size_of::<libc::timeval>()).expect("sixteen fits");
    // SAFETY: the kernel reads one timeval.
    check(unsafe {
        libc::setsockopt(fd.as_raw_fd(), libc::SOL_SOCKET, which.name(), (&raw const value).cast(), length)
    })
    .map(drop)
}

/// A socket's inode number, which identifies it across duplicated descriptors.
#[inline]
pub fn inode(fd: BorrowedFd<'_>) -> io::Result<u64> {
    let status = rustix::fs::fstat(fd)?;
    if status.st_mode & libc::S_IFMT == libc::S_IFSOCK {
        Ok(status.st_ino)
    } else {
        Err(io::Error::from_raw_os_error(libc::ENOTSOCK))
    }
}

/// Whether the descriptor has `O_NONBLOCK`.
pub fn is_nonblocking(fd: BorrowedFd<'_>) -> io::Result<bool> {
    Ok(fd::status_flags(fd)? & libc::O_NONBLOCK != 0)
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn closing_with_unread_bytes_resets_after_what_was_sent() {
        let (ours, theirs) = pair(true).expect("pair");
        send(theirs.as_fd(), &[IoSlice::new(b"unread")]).expect("send");
        send(ours.as_fd(), &[IoSlice::new(b"last words")]).expect("send");
        drop(ours);
        let mut buffer = [0u8; 32];
        let mut read = || receive(theirs.as_fd(), &mut [IoSliceMut::new(&mut buffer)], Receive::empty());
        assert_eq!(read().expect("what was sent"), 10);
        assert_eq!(read().expect_err("then the reset").raw_os_error(), Some(libc::ECONNRESET));
    }

    #[test]
    fn peeking_reads_across_messages() {
        let (ours, theirs) = pair(true).expect("pair");
        for chunk in [&b"ab"[..], b"cde", b"f"] {
            send(ours.as_fd(), &[IoSlice::new(chunk)]).expect("send");
        }
        assert!(socket::send_memory(ours.as_fd()).expect("outq") > 0);
        let waiting = fd::bytes_waiting(theirs.as_fd()).expect("inq");
        let mut buffer = vec![0u8; waiting];
        let count = receive(theirs.as_fd(), &mut [IoSliceMut::new(&mut buffer)], Receive::PEEK).expect("peek");
        assert_eq!((count, &buffer[..]), (6, &b"abcdef"[..]));
        let count = receive(theirs.as_fd(), &mut [IoSliceMut::new(&mut buffer)], Receive::empty()).expect("read");
        assert_eq!(count, 6);
        assert_eq!(socket::send_memory(ours.as_fd()).expect("outq"), 0);
    }
}
