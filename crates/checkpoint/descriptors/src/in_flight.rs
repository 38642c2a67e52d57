//! Finds fds in flight over Unix sockets (SCM_RIGHTS).
//!
//! An open file may be in no fd table, but queued on a socket, which may itself be queued on another. Peeking at a
//! queue yields a duplicate of each fd in it. The scan of a frozen job therefore reads all queues, and adds the files
//! in them.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;

use checkpoint_model::external::External;
use sys::fd::{self, Compare};
use sys::socket::{self, Peeked};
use sys::{Pid, libc};

use crate::scan::{Scan, ScannedFile};
use crate::unix_queue::{self, Queued};

/// A message queued on a Unix socket.
#[derive(Debug)]
pub(crate) struct Message {
    pub peeked: Peeked,
    /// The attached fds, as indexes into [`Scan::files`].
    pub files: Vec<usize>,
    pub is_urgent: bool,
}

/// The queues of Unix sockets, by index of [`Scan::files`].
pub(crate) type Queues = HashMap<usize, Vec<Message>>;

/// Reads the queues of all non-external Unix sockets. Appends the files in flight to `scan`, and their status flags to
/// `flags`.
pub(crate) fn follow(scan: &mut Scan, flags: &mut Vec<i32>, external: &dyn External) -> io::Result<Queues> {
    let mut queues = Queues::new();
    let mut index = 0;
    // `scan.files` grows during the loop.
    while index < scan.files.len() {
        let process = scan.files[index].process;
        let mut messages = Vec::new();
        for Queued { peeked, descriptors, is_urgent } in queue(&scan.files[index], external)? {
            let files = descriptors
                .into_iter()
                .map(|descriptor| add(scan, flags, process, descriptor))
                .collect::<io::Result<Vec<_>>>()?;
            messages.push(Message { peeked, files, is_urgent });
        }
        if !messages.is_empty() {
            queues.insert(index, messages);
        }
        index += 1;
    }
    Ok(queues)
}

fn queue(seen: &ScannedFile, external: &dyn External) -> io::Result<Vec<Queued>> {
    match own_unix_socket(seen, external)? {
        Some(socket) => {
            let kind = socket::int_option(socket.as_fd(), libc::SOL_SOCKET, libc::SO_TYPE)?;
            unix_queue::peek(socket.as_fd(), kind)
        }
        None => Ok(Vec::new()),
    }
}

/// Returns the fd if `seen` is a non-external Unix socket that may have queued messages.
fn own_unix_socket<'a>(seen: &'a ScannedFile, external: &dyn External) -> io::Result<Option<&'a OwnedFd>> {
    let Some(inode) = seen.socket().filter(|_| seen.socket_key(external).is_none()) else {
        return Ok(None);
    };
    let socket = seen.file()?;
    let option = |name| socket::int_option(socket.as_fd(), libc::SOL_SOCKET, name);
    let can_have = inode != 0
        && option(libc::SO_DOMAIN)? == libc::AF_UNIX
        && option(libc::SO_ACCEPTCONN)? == 0
        && fd::readiness(socket.as_fd(), libc::POLLIN)? & libc::POLLIN != 0;
    Ok(can_have.then_some(socket))
}

/// Adds the fds at the head of each queue of a running job to `scan`. Returns whether more may follow: only the head of
/// a queue can be peeked while the socket is in use.
pub(crate) fn follow_running(scan: &mut Scan, external: &dyn External) -> io::Result<bool> {
    let (mut has_more, mut index) = (false, 0);
    while index < scan.files.len() {
        let next = match own_unix_socket(&scan.files[index], external)? {
            Some(socket) => socket::peek_descriptors(socket.as_fd())?,
            None => (Vec::new(), false),
        };
        let process = scan.files[index].process;
        has_more |= next.1;
        for descriptor in next.0 {
            add(scan, &mut Vec::new(), process, descriptor)?;
        }
        index += 1;
    }
    Ok(has_more)
}

/// Finds or adds the open file of a duplicated fd, and returns its index.
fn add(scan: &mut Scan, flags: &mut Vec<i32>, process: u32, descriptor: OwnedFd) -> io::Result<usize> {
    let ours = (Pid::this(), descriptor.as_raw_fd());
    let status = fd::status(descriptor.as_fd())?;
    let is_socket = status.file_type() == libc::S_IFSOCK && fd::status_flags(descriptor.as_fd())? & libc::O_PATH == 0;
    for (index, known) in scan.files.iter().enumerate() {
        let is_same = match known.status {
            _ if is_socket => known.socket() == Some(status.inode),
            Some(other) if (other.device, other.inode) == (status.device, status.inode) => {
                fd::kcmp(Compare::File, (known.pid, known.number), ours)? == Ordering::Equal
            }
            _ => false,
        };
        if is_same {
            return Ok(index);
        }
    }
    flags.push(fd::status_flags(descriptor.as_fd())?);
    let link = fd::link_of(descriptor.as_fd())?.into_vec();
    scan.files.push(ScannedFile::in_flight(process, descriptor, link, status, is_socket));
    Ok(scan.files.len() - 1)
}
