//! Descriptors on their way through Unix sockets (SCM_RIGHTS).
//!
//! An open file may be in no table: it waits in the queue of a socket, which may wait in the queue of another. To peek at a queue gives us a duplicate
//! of each. So the queues of a frozen job are read as part of the look at what it has open, and what is found there is listed with the rest.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;

use sys::fds::sockets::{self, Peeked};
use sys::fds::{self, Compare};
use sys::{Pid, libc};

use super::scan::{Scan, Seen};
use crate::external::External;

/// What waits in the queue of a Unix socket.
#[derive(Debug)]
pub(super) struct Message {
    pub peeked: Peeked,
    /// What comes with it: indexes of [`Scan::files`].
    pub files: Vec<usize>,
}

/// The queues of Unix sockets, by index of [`Scan::files`].
pub(super) type Queues = HashMap<usize, Vec<Message>>;

/// Reads the queues of all Unix sockets that aren't the caller's, and adds the open files in them to those of the scan. `flags` are those of each.
pub(super) fn follow(scan: &mut Scan, flags: &mut Vec<i32>, external: &dyn External) -> io::Result<Queues> {
    let mut queues = Queues::new();
    let mut index = 0;
    // The list grows on the way.
    while index < scan.files.len() {
        let process = scan.files[index].process;
        let mut messages = Vec::new();
        for (peeked, descriptors) in queue(&scan.files[index], external)? {
            let files = descriptors
                .into_iter()
                .map(|descriptor| add(scan, flags, process, descriptor))
                .collect::<io::Result<Vec<_>>>()?;
            messages.push(Message { peeked, files });
        }
        if !messages.is_empty() {
            queues.insert(index, messages);
        }
        index += 1;
    }
    Ok(queues)
}

fn queue(seen: &Seen, external: &dyn External) -> io::Result<Vec<(Peeked, Vec<OwnedFd>)>> {
    match own_unix_socket(seen, external)? {
        Some(socket) => {
            let kind = sockets::int_option(socket.as_fd(), libc::SOL_SOCKET, libc::SO_TYPE)?;
            sockets::peek_messages(socket.as_fd(), kind == libc::SOCK_STREAM)
        }
        None => Ok(Vec::new()),
    }
}

/// A Unix socket that isn't the caller's and can have something in its queue.
fn own_unix_socket<'a>(seen: &'a Seen, external: &dyn External) -> io::Result<Option<&'a OwnedFd>> {
    let Some(inode) = seen.socket().filter(|_| seen.socket_key(external).is_none()) else {
        return Ok(None);
    };
    let socket = seen.file()?;
    let option = |name| sockets::int_option(socket.as_fd(), libc::SOL_SOCKET, name);
    let can_have = inode != 0
        && option(libc::SO_DOMAIN)? == libc::AF_UNIX
        && option(libc::SO_ACCEPTCONN)? == 0
        && fds::readiness(socket.as_fd(), libc::POLLIN)? & libc::POLLIN != 0;
    Ok(can_have.then_some(socket))
}

/// Adds the open files to a scan that come next in the queues of a job that runs. Returns whether there may be others behind them: more than the
/// beginning of a queue can't be seen while others use it.
pub(super) fn follow_running(scan: &mut Scan, external: &dyn External) -> io::Result<bool> {
    let (mut has_more, mut index) = (false, 0);
    while index < scan.files.len() {
        let next = match own_unix_socket(&scan.files[index], external)? {
            Some(socket) => sockets::peek_descriptors(socket.as_fd())?,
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

/// The index of an open file of which we have a duplicate.
fn add(scan: &mut Scan, flags: &mut Vec<i32>, process: u32, descriptor: OwnedFd) -> io::Result<usize> {
    let ours = (Pid::this(), descriptor.as_raw_fd());
    let status = fds::status(descriptor.as_fd())?;
    let is_socket = status.file_type() == libc::S_IFSOCK && fds::status_flags(descriptor.as_fd())? & libc::O_PATH == 0;
    for (index, known) in scan.files.iter().enumerate() {
        let is_same = match known.status {
            _ if is_socket => known.socket() == Some(status.inode),
            Some(other) if (other.device, other.inode) == (status.device, status.inode) => {
                fds::kcmp(Compare::File, (known.pid, known.number), ours)? == Ordering::Equal
            }
            _ => false,
        };
        if is_same {
            return Ok(index);
        }
    }
    flags.push(fds::status_flags(descriptor.as_fd())?);
    let link = fds::link_of(descriptor.as_fd())?.into_vec();
    scan.files.push(Seen::on_its_way(process, descriptor, link, status, is_socket));
    Ok(scan.files.len() - 1)
}
