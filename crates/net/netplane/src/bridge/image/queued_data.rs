//! Copies the data queued in a socket pair without consuming it, and writes such data into a new pair.

use std::io::{ErrorKind, IoSlice, IoSliceMut};
use std::os::fd::BorrowedFd;

use sys::socket::unix::{self, Receive};
use sys::{fd, socket};

use crate::bridge::socket::buffers::Size;
use crate::error::NetError;

/// A copy of the unread data of one end of a pair.
#[derive(Default)]
pub(in crate::bridge) struct QueuedData {
    pub(in crate::bridge) bytes: Vec<u8>,
    /// Index of the urgent byte.
    pub(in crate::bridge) mark: Option<usize>,
}

/// Copies the unread data of `end` without consuming it.
pub(in crate::bridge) fn peek(end: BorrowedFd<'_>) -> Result<QueuedData, NetError> {
    let failed = || NetError::io("copy the unread bytes of a socket");
    let length = fd::bytes_waiting(end).map_err(failed())?;
    let mut bytes = vec![0; length];
    if length == 0 {
        return Ok(QueuedData::default());
    }
    if !unix::has_urgent(end) {
        let count = unix::receive(end, &mut [IoSliceMut::new(&mut bytes)], Receive::PEEK).map_err(failed())?;
        if count == length {
            return Ok(QueuedData { bytes, mark: None });
        }
    }
    let mark = unix::peek_across_mark(end, &mut bytes).map_err(failed())?;
    Ok(QueuedData { bytes, mark })
}

/// Like [`peek`], for an end with SO_PEEK_OFF set. The peek offset is preserved and stored in `offset`.
pub(in crate::bridge) fn peek_from_start(end: BorrowedFd<'_>, offset: &mut i32) -> Result<QueuedData, NetError> {
    let failed = || NetError::io("access the peek offset of a socket");
    *offset = socket::int_option(end, libc::SOL_SOCKET, libc::SO_PEEK_OFF).map_err(failed())?;
    socket::set_int_option(end, libc::SOL_SOCKET, libc::SO_PEEK_OFF, -1).map_err(failed())?;
    let waiting = peek(end);
    socket::set_int_option(end, libc::SOL_SOCKET, libc::SO_PEEK_OFF, *offset).map_err(failed())?;
    waiting
}

/// Writes all bytes into an end, and enlarges its buffer if necessary. The caller sizes it afterwards.
pub(in crate::bridge) fn write_queued(end: BorrowedFd<'_>, waiting: &QueuedData) -> std::io::Result<()> {
    let QueuedData { bytes, mark } = waiting;
    match *mark {
        Some(at) if at < bytes.len() => {
            write_all_with(end, &bytes[..at], &|bytes| unix::send(end, &[IoSlice::new(bytes)]))?;
            write_all_with(end, &bytes[at..=at], &|bytes| unix::send_urgent(end, bytes[0]).map(|()| 1))?;
            write_all_with(end, &bytes[at + 1..], &|bytes| unix::send(end, &[IoSlice::new(bytes)]))
        }
        _ => write_all_with(end, bytes, &|bytes| unix::send(end, &[IoSlice::new(bytes)])),
    }
}

fn write_all_with(
    end: BorrowedFd<'_>,
    mut bytes: &[u8],
    send: &dyn Fn(&[u8]) -> std::io::Result<usize>,
) -> std::io::Result<()> {
    let mut room = Size::Large.bytes() / 2;
    while !bytes.is_empty() {
        match send(bytes) {
            Ok(count) => bytes = &bytes[count..],
            Err(error) if error.kind() == ErrorKind::WouldBlock && room < 1 << 29 => {
                room *= 2;
                unix::set_send_buffer(end, room)?;
            }
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
