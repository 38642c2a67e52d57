//! Finds the socket of a trapped bind(2) or listen(2).

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use libc::SOL_SOCKET;
use sys::Pid;
use sys::process::seccomp::Notification;
use sys::process::{pidfd_getfd, pidfd_open_thread};
use sys::socket;

use crate::bridge::notify::int;

/// Identifies a job's network namespace.
#[derive(Clone, Copy, Debug)]
pub(super) struct NamespaceCookie(u64);

impl NamespaceCookie {
    /// That of the calling thread.
    pub fn current() -> io::Result<NamespaceCookie> {
        let own = socket::socket(libc::AF_INET, libc::SOCK_STREAM, 0)?;
        socket::namespace_cookie(own.as_fd()).map(NamespaceCookie)
    }

    /// A duplicate of the socket, if the call binds a TCP socket of this namespace or makes it a listener. Drop it before
    /// the call returns, because the program's next close must be the last one.
    pub fn socket_of(self, call: &Notification) -> Option<OwnedFd> {
        let (libc::SYS_bind | libc::SYS_listen) = call.number else { return None };
        let thread = pidfd_open_thread(Pid::from_raw(call.thread)).ok()?;
        let socket = pidfd_getfd(thread.as_fd(), int(call.args[0])).ok()?;
        let has = |name, value| socket::int_option(socket.as_fd(), SOL_SOCKET, name).ok() == Some(value);
        let is_tcp = has(libc::SO_TYPE, libc::SOCK_STREAM) && has(libc::SO_PROTOCOL, libc::IPPROTO_TCP);
        let is_here = socket::namespace_cookie(socket.as_fd()).ok()? == self.0;
        (is_tcp && is_here && has(libc::SO_ACCEPTCONN, 0)).then_some(socket)
    }
}
