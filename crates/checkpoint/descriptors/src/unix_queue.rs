//! Reads the receive queue of a Unix socket, with the parts that a plain peek gets wrong: it doesn't tell an urgent byte
//! from the others, and it returns an empty message only once.

use std::io;
use std::os::fd::{BorrowedFd, OwnedFd};

use checkpoint_model::obstacles::cause::Cause;
use sys::file_internals::{self, UrgentMark};
use sys::libc;
use sys::socket::{self, Peeked, unix};

/// A message, or a part of a stream.
#[derive(Debug)]
pub(crate) struct Queued {
    pub peeked: Peeked,
    /// Duplicates of the attached fds.
    pub descriptors: Vec<OwnedFd>,
    /// See [`checkpoint_model::image::descriptors::UnixMessage::is_urgent`].
    pub is_urgent: bool,
}

/// Reports a queue that [`peek`] can't read.
pub(crate) fn obstacle(socket: BorrowedFd<'_>, kind: i32) -> Option<Cause> {
    if kind == libc::SOCK_STREAM {
        (file_internals::load().is_err() && unix::has_urgent(socket)).then_some(Cause::UrgentByteUnread)
    } else {
        file_internals::has_hidden_message(socket, false).unwrap_or(false).then_some(Cause::EmptyMessageUnread)
    }
}

/// Reads the queue of a socket that isn't in use, and leaves it unchanged.
pub(crate) fn peek(socket: BorrowedFd<'_>, kind: i32) -> io::Result<Vec<Queued>> {
    if let Some(cause) = obstacle(socket, kind) {
        return Err(io::Error::other(cause));
    }
    let is_stream = kind == libc::SOCK_STREAM;
    let plain = || {
        let messages = socket::peek_messages(socket, is_stream)?.into_iter();
        Ok(messages.map(|(peeked, descriptors)| Queued { peeked, descriptors, is_urgent: false }).collect())
    };
    let has_marks = is_stream && file_internals::load().is_ok();
    let marks = if has_marks { file_internals::urgent_marks(socket)? } else { Vec::new() };
    if marks.is_empty() {
        return plain();
    }
    // Without this option, a peek skips the urgent byte only if that is the first.
    let was_inline = socket::int_option(socket, libc::SOL_SOCKET, libc::SO_OOBINLINE)?;
    socket::set_int_option(socket, libc::SOL_SOCKET, libc::SO_OOBINLINE, 1)?;
    let queue = plain();
    socket::set_int_option(socket, libc::SOL_SOCKET, libc::SO_OOBINLINE, was_inline)?;
    let mut queue = queue?;
    for UrgentMark { offset, is_read } in marks {
        let at = split(&mut queue, offset)?;
        if is_read {
            queue.insert(at, Queued { peeked: Peeked::default(), descriptors: Vec::new(), is_urgent: true });
        } else {
            let after = split(&mut queue, offset + 1)?;
            queue[after - 1].is_urgent = true;
        }
    }
    Ok(queue)
}

/// Makes a part of a stream begin at this offset, and returns its index.
fn split(stream: &mut Vec<Queued>, mut offset: usize) -> io::Result<usize> {
    for (index, part) in stream.iter_mut().enumerate() {
        let length = part.peeked.data.len();
        if offset >= length {
            offset -= length;
        } else if offset == 0 {
            return Ok(index);
        } else {
            // A peek ends with the bytes that carry fds, so the second half keeps them.
            let data = part.peeked.data.drain(..offset).collect();
            let peeked = Peeked { data, credentials: part.peeked.credentials, ..Peeked::default() };
            stream.insert(index, Queued { peeked, descriptors: Vec::new(), is_urgent: false });
            return Ok(index + 1);
        }
    }
    if offset == 0 { Ok(stream.len()) } else { Err(io::Error::other("an urgent mark lies beyond the queued data")) }
}
