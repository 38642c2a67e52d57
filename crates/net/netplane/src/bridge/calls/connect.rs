//! connect(2), blocking and non-blocking.
//!
//! After a non-blocking connect, the fd must not be writable until the connection is established. The bridge therefore
//! shrinks the send buffer of the program's end and fills it with filler bytes. Draining our end later produces the
//! edge that epoll reports. If the attempt fails, closing our end with the filler unread raises an error on the
//! program's end. A blocking connect only blocks its caller, and leaves the pair unchanged on failure.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use netstack::State;
use sys::process::seccomp::Notification;
use sys::socket;
use sys::socket::unix::{self, Receive, Timeout};

use crate::bridge::notify::{Reply, resource_errno};
use crate::bridge::sockaddr::{Given, Purpose, reachable};
use crate::bridge::socket::buffers::Size;
use crate::bridge::socket::{Connected, Connecting, End, Ended, Phase, Socket};
use crate::bridge::{Bridge, errno};
use api::sockets::SocketKey;

/// The outcome of a connect call: return now, or block the caller.
enum Step {
    Done(Result<(), i32>),
    Hold,
}

impl Bridge {
    pub(in crate::bridge) fn call_connect(&mut self, call: &Notification, key: SocketKey, end: &OwnedFd) -> Reply {
        match self.connect(call, key, end) {
            Ok(Step::Done(result)) => result.into(),
            Ok(Step::Hold) => {
                let timeout = unix::timeout(end.as_fd(), Timeout::Send).ok().flatten();
                self.hold(call, key, timeout);
                Reply::Taken
            }
            Err(number) => Reply::Done(Err(number)),
        }
    }

    fn connect(&mut self, call: &Notification, key: SocketKey, end: &OwnedFd) -> Result<Step, i32> {
        let socket = self.sockets.get_mut(&key).ok_or(libc::EBADF)?;
        let family = socket.family;
        let given = self.read_address(call, family, Purpose::Connect)?;
        let Given::Address(address) = given else {
            self.disconnect(key)?;
            self.enter_native(call, key, end);
            return Ok(Step::Done(Ok(())));
        };
        let nonblocking = unix::is_nonblocking(end.as_fd()).unwrap_or(true);
        let socket = self.sockets.get_mut(&key).ok_or(libc::EBADF)?;
        match &mut socket.phase {
            Phase::Idle { .. } => self.start(key, reachable(address), nonblocking, end.as_fd()),
            Phase::Connecting { connecting, .. } => {
                connecting.waiters.retain(|waiter| waiter.call.thread != call.thread);
                if nonblocking { Err(libc::EALREADY) } else { Ok(Step::Hold) }
            }
            Phase::Connected { connected, .. } => {
                if connected.reported {
                    return Err(libc::EISCONN);
                }
                connected.reported = true;
                Ok(Step::Done(Ok(())))
            }
            Phase::Gone { ended: Ended::Failed, .. } => {
                // Reading SO_ERROR also clears the error that is pending in the kernel on a native socket.
                let pending = socket::int_option(end.as_fd(), libc::SOL_SOCKET, libc::SO_ERROR).unwrap_or(0);
                let error = socket.error.take().unwrap_or(pending);
                socket.forget_connection();
                self.enter_native(call, key, end);
                Err(if error == 0 { libc::ECONNABORTED } else { error })
            }
            Phase::Gone { ended: Ended::NotConnected, .. } => {
                socket.error = None;
                let end = self.revive(call, key, end)?;
                self.start(key, reachable(address), nonblocking, end.as_fd())
            }
            Phase::Listening { .. } | Phase::Delegated { .. } | Phase::Gone { .. } => Err(libc::EISCONN),
        }
    }

    /// Starts connecting an idle socket. Discards data that the program wrote earlier, which Linux would have rejected.
    fn start(
        &mut self,
        key: SocketKey,
        remote: SocketAddr,
        nonblocking: bool,
        program_end: BorrowedFd<'_>,
    ) -> Result<Step, i32> {
        let socket = self.sockets.get_mut(&key).ok_or(libc::EBADF)?;
        let Phase::Idle { id, end } = &socket.phase else {
            return Err(libc::EISCONN);
        };
        let id = *id;
        if self.stack.tcp_options(id).v6only && remote.is_ipv4() {
            return Err(libc::ENETUNREACH);
        }
        socket.options.check_route(remote)?;
        drain(end.fd.as_fd(), usize::MAX);
        self.sweep_for_port(remote.port());
        self.stack.tcp_connect(self.now, id, remote).map_err(errno)?;
        let socket = self.sockets.get_mut(&key).ok_or(libc::EBADF)?;
        let fill = if nonblocking { fill_up(program_end) } else { 0 };
        let gone = Phase::Gone { local: None, ended: Ended::NotConnected };
        if let Phase::Idle { id, end } = std::mem::replace(&mut socket.phase, gone) {
            let connecting = Connecting { fill, ..Connecting::default() };
            socket.phase = Phase::Connecting { id, end, connecting };
        }
        if nonblocking { Ok(Step::Done(Err(libc::EINPROGRESS))) } else { Ok(Step::Hold) }
    }

    /// Implements `connect(AF_UNSPEC)`, which returns the socket to the unconnected state.
    pub(in crate::bridge) fn disconnect(&mut self, key: SocketKey) -> Result<(), i32> {
        let socket = self.sockets.get_mut(&key).ok_or(libc::EBADF)?;
        match &mut socket.phase {
            Phase::Idle { .. } => Ok(()),
            Phase::Delegated { .. } => Err(libc::EISCONN),
            Phase::Gone { ended, .. } => {
                if *ended == Ended::Shut {
                    socket.error = Some(libc::ECONNRESET);
                }
                socket.forget_connection();
                Ok(())
            }
            Phase::Listening { .. } => {
                self.stop_listening(key);
                Ok(())
            }
            Phase::Connecting { .. } | Phase::Connected { .. } => {
                self.abandon(key, (libc::ECONNRESET, Ended::NotConnected));
                Ok(())
            }
        }
    }

    /// Resets the connection at the program's request.
    fn abandon(&mut self, key: SocketKey, (number, ended): (i32, Ended)) {
        if let Some(id) = self.sockets.get(&key).and_then(Socket::id) {
            self.break_pair(key, number, ended);
            self.stack.tcp_abort(self.now, id);
        }
    }

    /// Replaces a pair that was closed with its connection by a new pair, in all fds of the caller's process. The
    /// socket keeps its options and its bound address. `former` is a duplicate of the program's end of the old pair.
    pub(in crate::bridge) fn revive(
        &mut self,
        call: &Notification,
        key: SocketKey,
        former: &OwnedFd,
    ) -> Result<OwnedFd, i32> {
        let inode = unix::inode(former.as_fd()).map_err(|_| libc::EBADF)?;
        let nonblocking = unix::is_nonblocking(former.as_fd()).unwrap_or(true);
        let numbers = self.processes.numbers_of(call.thread, inode);
        let short = |error: io::Error| resource_errno(&error);
        let (ours, theirs, inode) = self.make_pair(nonblocking).map_err(short)?;
        self.watch(key, &ours).map_err(short)?;
        // Other processes that share the socket keep the old pair.
        self.replace(call, &numbers, former.as_fd(), theirs.as_fd())?;
        let number = self.stack_for(call.thread)?.unwrap_or(0);
        let id = self.stack.tcp_open(number).map_err(errno)?;
        self.assign_party(id, call.thread);
        self.forget_native(key);
        let Some(mut socket) = self.remove(key) else {
            return Err(libc::EBADF);
        };
        socket.options.impose(&mut self.stack, id);
        if let Some(kept) = socket.kept.take() {
            let reuse = netstack::Reuse { address: kept.reuse_address, port: kept.reuse_port };
            for option in crate::bridge::options::all(&kept) {
                let _ = self.stack.tcp_set(self.now, id, option);
            }
            // Another socket may have bound the port meanwhile; then the socket is no longer bound.
            socket.bound = match &socket.phase {
                Phase::Gone { local: Some(local), .. } if socket.bound => {
                    self.stack.tcp_bind(id, *local, reuse).is_ok()
                }
                _ => false,
            };
        }
        self.gone.retain(|&gone| gone != key);
        socket.inode = inode;
        socket.phase = Phase::Idle { id, end: End::new(ours) };
        socket.shut_read = false;
        socket.shut_write = false;
        socket.options.apply(theirs.as_fd());
        self.insert(key, socket);
        Ok(theirs)
    }

    /// Completes or fails a connection attempt according to the stack's state.
    pub(in crate::bridge) fn serve_connecting(&mut self, key: SocketKey) {
        let Some(Socket { phase: Phase::Connecting { id, end, .. }, .. }) = self.sockets.get(&key) else {
            return;
        };
        let id = *id;
        let hung_up = end.hung_up;
        match self.stack.status(id).state {
            _ if hung_up => self.close(key),
            State::SynSent | State::SynReceived => {}
            State::Closed => self.fail(key),
            _ => self.establish(key),
        }
    }

    fn establish(&mut self, key: SocketKey) {
        let fill = match self.sockets.get(&key) {
            Some(Socket { phase: Phase::Connecting { connecting, .. }, .. }) => connecting.fill,
            _ => return,
        };
        if fill > 0 {
            // Restore the buffer size before draining, so that the whole buffer is available when the program wakes.
            match self.program_end(key) {
                Some(end) => Size::Default.apply(end.as_fd(), None),
                None => tracing::debug!(%key, "the program's end of a socket can't be found; its buffer stays small"),
            }
        }
        let Some(socket) = self.sockets.get_mut(&key) else {
            return;
        };
        let gone = Phase::Gone { local: None, ended: Ended::NotConnected };
        let Phase::Connecting { id, end, connecting } = std::mem::replace(&mut socket.phase, gone) else {
            return;
        };
        drain(end.fd.as_fd(), connecting.fill);
        let mut connected = Connected { reported: false, end_passed: false, finished: false };
        connected.reported = connecting.waiters.iter().any(|waiter| self.listener.is_valid(waiter.call.id));
        socket.phase = Phase::Connected { id, end, connected };
        for waiter in connecting.waiters {
            self.forget_deadline(key, &waiter);
            self.reply(&waiter.call, Some(key), Reply::Done(Ok(0)));
        }
        if let Some(end) = self.sockets.get_mut(&key).and_then(Socket::end_mut) {
            end.readable = true;
            end.writable = true;
        }
        self.enqueue(key);
    }

    fn fail(&mut self, key: SocketKey) {
        let Some(socket) = self.sockets.get_mut(&key) else {
            return;
        };
        let gone = Phase::Gone { local: None, ended: Ended::NotConnected };
        let Phase::Connecting { id, end, connecting } = std::mem::replace(&mut socket.phase, gone) else {
            return;
        };
        let number = self.stack.take_error(id).map_or(libc::ECONNREFUSED, errno);
        let waiters: Vec<_> =
            connecting.waiters.into_iter().filter(|waiter| self.listener.is_valid(waiter.call.id)).collect();
        socket.phase = Phase::Idle { id, end };
        if waiters.is_empty() || connecting.fill > 0 {
            self.break_pair(key, number, Ended::Failed);
            self.stack.tcp_close(self.now, id);
        } else {
            let port = self.stack.tcp_endpoints(id).0.map_or(0, |local| local.port());
            if let Some(socket) = self.sockets.get_mut(&key) {
                socket.former_port = port;
            }
            self.reopen(key);
            if let (Some(waiter), Some(end)) = (waiters.first(), self.program_end(key)) {
                self.enter_native(&waiter.call, key, &end);
            }
        }
        for (index, waiter) in waiters.into_iter().enumerate() {
            self.forget_deadline(key, &waiter);
            // The error is reported once; other threads in the same connect get Linux's error for an unconnected
            // socket.
            let number = if index == 0 { number } else { libc::ECONNABORTED };
            self.reply(&waiter.call, Some(key), Reply::Done(Err(number)));
        }
    }
}

/// Writes filler bytes to the program's end until it is no longer writable. Returns their number.
pub(in crate::bridge) fn fill_up(program_end: BorrowedFd<'_>) -> usize {
    // The kernel raises this to its minimum of some 4.5 KiB.
    drop(socket::set_int_option(program_end, libc::SOL_SOCKET, libc::SO_SNDBUF, 0));
    let block = [0u8; 2048];
    let mut filled = 0;
    while let Ok(count) = unix::send(program_end, &[IoSlice::new(&block)]) {
        filled += count;
    }
    filled
}

/// Reads and discards up to `fill` filler bytes from our end.
fn drain(end: BorrowedFd<'_>, mut fill: usize) {
    let mut block = [0u8; 4096];
    while fill > 0 {
        let length = fill.min(block.len());
        match unix::receive(end, &mut [IoSliceMut::new(&mut block[..length])], Receive::empty()) {
            Ok(count) if count > 0 => fill -= count,
            _ => return,
        }
    }
}
