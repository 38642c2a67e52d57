//! Listening sockets: listen, accept, and readiness.
//!
//! The program's end of a listener must be readable while the accept queue is not empty. The bridge keeps one signal
//! byte in the pair for each pending connection, up to [`SIGNALS_MAX`]. These bytes only wake pollers; the stack has
//! the authoritative count. A surplus byte costs the program one accept that fails with EAGAIN and removes the byte.

use std::io::{IoSlice, IoSliceMut};
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};

use netstack::{SocketError, SocketId};
use sys::process::seccomp::Notification;
use sys::socket::unix::{self, Receive, Timeout};

use super::connect::fill_up;
use crate::bridge::fds::processes::file_system_user;
use crate::bridge::native::WAKE_NATIVE;
use crate::bridge::notify::{Reply, int, refusal, resource_errno};
use crate::bridge::socket::{BridgeOptions, Connected, End, Ended, Listening, Phase, Socket, Waiter};
use crate::bridge::{Bridge, errno};
use api::sockets::SocketKey;

/// Maximum number of signal bytes in a listener's pair. Each occupies its own kernel buffer.
pub(in crate::bridge) const SIGNALS_MAX: usize = 64;
/// `net.core.somaxconn`
const BACKLOG_MAX: i32 = 4096;

impl Bridge {
    pub(in crate::bridge) fn call_listen(
        &mut self,
        call: &Notification,
        key: SocketKey,
        program_end: &OwnedFd,
    ) -> Result<(), i32> {
        // The kernel treats a negative backlog as a huge one and clamps it.
        let backlog = int(call.args[1]);
        let backlog = if (0..BACKLOG_MAX).contains(&backlog) { backlog } else { BACKLOG_MAX };
        let backlog = backlog.cast_unsigned();
        let socket = self.sockets.get_mut(&key).ok_or(libc::EBADF)?;
        let revived = match socket.phase {
            Phase::Gone { ended: Ended::NotConnected, .. } => Some(self.revive(call, key, program_end)?),
            _ => None,
        };
        let program_end = revived.as_ref().unwrap_or(program_end);
        let socket = self.sockets.get_mut(&key).ok_or(libc::EBADF)?;
        match &socket.phase {
            Phase::Idle { id, .. } => {
                let id = *id;
                if self.stack.tcp_endpoints(id).0.is_none() {
                    let wildcard = socket.family.wildcard();
                    self.stack.tcp_bind(id, wildcard, netstack::Reuse::default()).map_err(errno)?;
                }
                let mut listens = self.stack.tcp_listen(self.now, id, backlog);
                if matches!(listens, Err(SocketError::AddressInUse))
                    && let Some(local) = self.stack.tcp_endpoints(id).0
                {
                    self.sweep_for_port(local.port());
                    listens = self.stack.tcp_listen(self.now, id, backlog);
                }
                listens.map_err(errno)?;
                let socket = self.sockets.get_mut(&key).ok_or(libc::EBADF)?;
                // With the kernel engine, only a socket of the same owner can join its `SO_REUSEPORT` group.
                socket.options.owner = socket.options.owner.or_else(|| file_system_user(call.thread));
                let gone = Phase::Gone { local: None, ended: Ended::NotConnected };
                if let Phase::Idle { id, end } = std::mem::replace(&mut socket.phase, gone) {
                    // A listener is never writable.
                    fill_up(socket.native.as_ref().map_or(program_end, |native| &native.pair_end).as_fd());
                    socket.phase = Phase::Listening { id, end, listener: Listening::default() };
                }
                if self.is_native(key, program_end) {
                    self.listen_natively(key, program_end.as_fd());
                }
                if self.list(key) {
                    self.list_soon(key);
                }
                Ok(())
            }
            Phase::Listening { id, .. } => self.stack.tcp_listen(self.now, *id, backlog).map_err(errno),
            _ => Err(libc::EINVAL),
        }
    }

    /// `shutdown(SHUT_RD)` on a listener stops it; it keeps its port, and waiting accepts fail.
    pub(in crate::bridge) fn stop_listening(&mut self, key: SocketKey) {
        let Some(socket) = self.sockets.get_mut(&key) else {
            return;
        };
        let gone = Phase::Gone { local: None, ended: Ended::NotConnected };
        let Phase::Listening { id, end, listener } = std::mem::replace(&mut socket.phase, gone) else {
            return;
        };
        for &connection in &listener.returned {
            self.stack.tcp_abort(self.now, connection);
        }
        if socket.native.as_ref().is_none_or(|native| native.sole_inode().is_none()) {
            // Wake blocked pollers too: EOF makes the program's end readable.
            drop(unix::shutdown(end.fd.as_fd(), unix::Half::Write));
        }
        socket.phase = Phase::Idle { id, end };
        self.stop_listening_natively(key);
        self.reopen(key);
        for waiter in listener.waiters {
            self.reply(&waiter.call, None, Reply::Done(Err(libc::EINVAL)));
        }
    }

    /// Replaces the stack's socket of an idle socket with a new one that has the same options and address.
    pub(in crate::bridge) fn reopen(&mut self, key: SocketKey) {
        let Some(socket) = self.sockets.get_mut(&key) else {
            return;
        };
        let Phase::Idle { id, .. } = &mut socket.phase else {
            return;
        };
        let old = *id;
        let (local, _) = self.stack.tcp_endpoints(old);
        let options = crate::bridge::options::all(self.stack.tcp_options(old));
        let reuse = {
            let options = self.stack.tcp_options(old);
            netstack::Reuse { address: options.reuse_address, port: options.reuse_port }
        };
        let party = self.stack.as_here().filter(|_| old.stack() == 0).map(|stack| stack.party(old));
        self.stack.tcp_close(self.now, old);
        let Ok(new) = self.stack.tcp_open(old.stack()) else {
            // The home node is unreachable, so the socket stays unusable.
            return;
        };
        *id = new;
        if let (Some(stack), Some(party)) = (self.stack.as_here(), party) {
            stack.set_party(new, party);
        }
        socket.options.impose(&mut self.stack, new);
        for option in options {
            let _ = self.stack.tcp_set(self.now, new, option);
        }
        if let Some(local) = local.filter(|_| socket.bound) {
            let _ = self.stack.tcp_bind(new, local, reuse);
        }
        self.by_id.remove(&old);
        self.by_id.insert(new, key);
    }

    pub(in crate::bridge) fn call_accept(
        &mut self,
        call: &Notification,
        key: SocketKey,
        end: &OwnedFd,
        flags: i32,
    ) -> Reply {
        if flags & !(libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC) != 0 {
            return Reply::Done(Err(libc::EINVAL));
        }
        let Some(socket) = self.sockets.get_mut(&key) else {
            return Reply::Done(Err(libc::EBADF));
        };
        let Phase::Listening { listener, .. } = &mut socket.phase else {
            return Reply::Done(Err(libc::EINVAL));
        };
        if self.stack.is_lost() {
            return Reply::Done(Err(libc::ENETDOWN));
        }
        // A thread blocks in one call at a time, so any older call of this thread was cancelled.
        listener.waiters.retain(|waiter| waiter.call.thread != call.thread);
        let connection = self.next_connection(key);
        // Update readiness before replying: a program that polls right after accept must not see the listener as
        // readable because of the connection that it just accepted.
        self.settle_signals(key, end);
        match connection {
            Some(connection) => self.give_connection(call, key, connection, flags),
            None if unix::is_nonblocking(end.as_fd()).unwrap_or(true) => Reply::Done(Err(libc::EAGAIN)),
            None => {
                let timeout = unix::timeout(end.as_fd(), Timeout::Receive).ok().flatten();
                self.hold(call, key, timeout);
                Reply::Taken
            }
        }
    }

    fn next_connection(&mut self, key: SocketKey) -> Option<SocketId> {
        let Some(Socket { phase: Phase::Listening { id, listener, .. }, .. }) = self.sockets.get_mut(&key) else {
            return None;
        };
        listener.returned.pop_front().or_else(|| self.stack.tcp_accept(self.now, *id))
    }

    pub(in crate::bridge) fn waiting_connections(&self, key: SocketKey) -> usize {
        match self.sockets.get(&key) {
            Some(Socket { phase: Phase::Listening { id, listener, .. }, .. }) => {
                listener.returned.len() + self.stack.status(*id).acceptable
            }
            _ => 0,
        }
    }

    /// Keeps the caller blocked until its call can complete or times out.
    pub(in crate::bridge) fn hold(
        &mut self,
        call: &Notification,
        key: SocketKey,
        timeout: Option<std::time::Duration>,
    ) {
        let deadline = timeout.map(|timeout| self.now + timeout);
        let waiter = Waiter { call: *call, deadline };
        match self.sockets.get_mut(&key).map(|socket| &mut socket.phase) {
            Some(Phase::Listening { listener, .. }) => listener.waiters.push_back(waiter),
            Some(Phase::Connecting { connecting, .. }) => connecting.waiters.push(waiter),
            _ => return,
        }
        if let Some(deadline) = deadline {
            self.deadlines.insert((deadline, key, call.id));
        }
    }

    /// The time of the next timeout of a blocked call, or of the next sweep.
    pub(crate) fn next_deadline(&self) -> Option<netstack::Instant> {
        let sweep = self.natives.as_ref().and_then(|natives| natives.closes.due());
        self.deadlines.first().map(|&(deadline, ..)| deadline).into_iter().chain(sweep).chain(self.hooked.poll_at).min()
    }

    /// Handles expired timers: timeouts of blocked calls, sweeps, and wake-ups of native listeners.
    pub(crate) fn handle_deadlines(&mut self) {
        self.serve_pending_peeks();
        self.sweep_if_due();
        while let Some(&(deadline, key, call)) = self.deadlines.first() {
            if deadline > self.now {
                return;
            }
            self.deadlines.pop_first();
            if call == WAKE_NATIVE {
                self.wake_native_listeners(key);
                continue;
            }
            let (waiter, result) = match self.sockets.get_mut(&key).map(|socket| &mut socket.phase) {
                Some(Phase::Listening { listener, .. }) => {
                    let at = listener.waiters.iter().position(|waiter| waiter.call.id == call);
                    (at.and_then(|at| listener.waiters.remove(at)), libc::EAGAIN)
                }
                Some(Phase::Connecting { connecting, .. }) => {
                    let at = connecting.waiters.iter().position(|waiter| waiter.call.id == call);
                    (at.map(|at| connecting.waiters.swap_remove(at)), libc::EINPROGRESS)
                }
                _ => {
                    self.end_peek(call);
                    continue;
                }
            };
            if let Some(waiter) = waiter {
                self.reply(&waiter.call, None, Reply::Done(Err(result)));
            }
        }
    }

    /// Removes the deadline of a completed call.
    pub(in crate::bridge) fn forget_deadline(&mut self, key: SocketKey, waiter: &Waiter) {
        if let Some(deadline) = waiter.deadline {
            self.deadlines.remove(&(deadline, key, waiter.call.id));
        }
    }

    /// Completes blocked accept calls with pending connections, and wakes pollers for the remaining connections.
    pub(in crate::bridge) fn serve_listener(&mut self, key: SocketKey) {
        let Some(Socket { phase: Phase::Listening { end, .. }, .. }) = self.sockets.get(&key) else {
            return;
        };
        if end.hung_up {
            self.close(key);
            return;
        }
        if self.stack.is_lost() {
            self.fail_listener(key);
            return;
        }
        while self.waiting_connections(key) > 0 {
            let Some(Socket { phase: Phase::Listening { listener, .. }, .. }) = self.sockets.get_mut(&key) else {
                return;
            };
            let Some(waiter) = listener.waiters.pop_front() else {
                break;
            };
            if !self.listener.is_valid(waiter.call.id) {
                self.forget_deadline(key, &waiter);
                continue;
            }
            let Some(connection) = self.next_connection(key) else {
                if let Some(Socket { phase: Phase::Listening { listener, .. }, .. }) = self.sockets.get_mut(&key) {
                    listener.waiters.push_front(waiter);
                }
                break;
            };
            self.forget_deadline(key, &waiter);
            let flags = if waiter.call.number == libc::SYS_accept4 { int(waiter.call.args[3]) } else { 0 };
            let reply = self.give_connection(&waiter.call, key, connection, flags);
            self.reply(&waiter.call, None, reply);
        }
        self.signal(key);
    }

    /// Wakes the listener's pollers and fails its blocked calls, after the home node became unreachable.
    fn fail_listener(&mut self, key: SocketKey) {
        let Some(Socket { phase: Phase::Listening { end, listener, .. }, .. }) = self.sockets.get_mut(&key) else {
            return;
        };
        if listener.signalled == 0 && unix::send(end.fd.as_fd(), &[IoSlice::new(b"c")]).is_ok() {
            // The byte is never removed: every poll finds the listener readable, and every accept fails.
            listener.signalled = 1;
        }
        let waiters = std::mem::take(&mut listener.waiters);
        for waiter in waiters {
            self.forget_deadline(key, &waiter);
            self.reply(&waiter.call, None, Reply::Done(Err(libc::ENETDOWN)));
        }
        self.fail_native(key);
    }

    /// Writes signal bytes until there is one for each pending connection.
    pub(in crate::bridge) fn signal(&mut self, key: SocketKey) {
        self.signal_native(key);
        let wanted = self.waiting_connections(key).min(SIGNALS_MAX);
        let Some(Socket { phase: Phase::Listening { end, listener, .. }, .. }) = self.sockets.get_mut(&key) else {
            return;
        };
        while listener.signalled < wanted {
            if unix::send(end.fd.as_fd(), &[IoSlice::new(b"c")]).is_err() {
                return;
            }
            listener.signalled += 1;
        }
    }

    /// Adjusts the number of signal bytes to the number of pending connections. Removing bytes needs the program's end.
    fn settle_signals(&mut self, key: SocketKey, program_end: &OwnedFd) {
        let wanted = self.waiting_connections(key).min(SIGNALS_MAX);
        let Some(Socket { phase: Phase::Listening { listener, .. }, native, .. }) = self.sockets.get_mut(&key) else {
            return;
        };
        if listener.signalled > wanted {
            let mut bytes = [0u8; SIGNALS_MAX];
            let surplus = &mut bytes[..listener.signalled - wanted];
            let program_end = native.as_ref().map_or(program_end, |native| &native.pair_end);
            match unix::receive(program_end.as_fd(), &mut [IoSliceMut::new(surplus)], Receive::empty()) {
                Ok(taken) if taken > 0 => listener.signalled -= taken,
                // The program has read the bytes itself.
                _ => listener.signalled = wanted,
            }
        }
        self.signal(key);
    }

    /// Completes an accept: creates a pair, writes the peer's address, and installs the fd in the caller.
    fn give_connection(&mut self, call: &Notification, key: SocketKey, connection: SocketId, flags: i32) -> Reply {
        match self.try_give(call, key, connection, flags) {
            Ok(()) => Reply::Taken,
            Err((reply, keep)) => {
                if keep {
                    if let Some(Socket { phase: Phase::Listening { listener, .. }, .. }) = self.sockets.get_mut(&key) {
                        listener.returned.push_front(connection);
                    }
                    self.enqueue(key);
                } else {
                    self.stack.tcp_abort(self.now, connection);
                }
                reply
            }
        }
    }

    /// On failure, returns the reply for the caller and whether the connection goes back to the accept queue.
    fn try_give(
        &mut self,
        call: &Notification,
        listener: SocketKey,
        connection: SocketId,
        flags: i32,
    ) -> Result<(), (Reply, bool)> {
        let short = |error: std::io::Error| (Reply::Done(Err(resource_errno(&error))), true);
        let (ours, theirs, inode) = self.make_pair(flags & libc::SOCK_NONBLOCK != 0).map_err(short)?;
        let key = self.new_key();
        self.watch(key, &ours).map_err(short)?;
        let parent = self.sockets.get(&listener).ok_or((Reply::Taken, true))?;
        let connected = Connected { reported: true, end_passed: false, finished: false };
        let phase = Phase::Connected { id: connection, end: End::new(ours), connected };
        let mut socket = Socket::new(parent.family, inode, phase);
        // Linux resets SO_PRIORITY in an accepted socket.
        socket.options = BridgeOptions { priority: None, ..parent.options.clone() };
        socket.options.apply(theirs.as_fd());
        self.size_pair(&socket, theirs.as_fd());
        if call.args[1] != 0 {
            let remote: Option<SocketAddr> = self.stack.tcp_endpoints(connection).1;
            let bytes = remote.map(|remote| socket.family.encode(remote)).unwrap_or_default();
            match self.write_sized(call, call.args[1], call.args[2], &bytes, bytes.len()) {
                Ok(()) => {}
                Err(libc::EINTR) => return Err((Reply::Taken, true)),
                Err(number) => return Err((Reply::Done(Err(number)), false)),
            }
        }
        let early = self.copy_received(&mut socket);
        let close_on_exec = flags & libc::SOCK_CLOEXEC != 0;
        // Register the inode first: once the call returns, a scan of the job's fds must recognise this socket.
        self.by_inode.insert(inode, key);
        let number =
            self.listener.respond_with_descriptor(call.id, theirs.as_fd(), close_on_exec).map_err(|error| {
                self.by_inode.remove(inode, key);
                (refusal(&error), true)
            })?;
        socket.seen_at = Some((self.processes.process(call.thread), number));
        if early > 0 {
            // The stack still holds these bytes; now that the program has the pair, they are removed.
            let _ = self.stack.tcp_recv_with(self.now, connection, |_| early);
        }
        self.note_accepted(connection);
        self.insert(key, socket);
        self.enqueue(key);
        Ok(())
    }

    /// Copies the data that a connection has already received into its pair, and returns the length. A program that
    /// reads or polls right after accept then finds the data without another wake-up. The stack keeps the data until
    /// the fd is installed in the program.
    fn copy_received(&mut self, socket: &mut Socket) -> usize {
        let Phase::Connected { id, end, .. } = &mut socket.phase else {
            return 0;
        };
        let status = self.stack.status(*id);
        if status.readable == 0 || status.urgent.is_some() {
            return 0;
        }
        let mut copied = 0;
        let _ = self.stack.tcp_recv_with(self.now, *id, |parts| {
            copied = end.write(&parts.map(IoSlice::new)).unwrap_or(0);
            0
        });
        copied
    }
}
