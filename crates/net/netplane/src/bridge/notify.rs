//! Receives the syscalls that the seccomp filter intercepts, finds their sockets, and replies.

use std::net::SocketAddr;
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::fs::OpenOptionsExt;

use netstack::{Shutdown, SocketError, TcpOption};
use sys::fd;
use sys::process::seccomp::{self, Notification};
use sys::socket::unix::{self, Half};

use super::fds::processes::has_capability;
use super::sockaddr::{self, Family, Given, Purpose};
use super::socket::{End, Ended, Phase, Socket, Undelivered};
use super::{Bridge, RefusedAsyncIo, abi, errno};
use api::sockets::SocketKey;

/// The reply to an intercepted syscall.
pub(super) enum Reply {
    /// Return this value or errno to the caller.
    Done(Result<i64, i32>),
    /// Let the kernel execute the syscall.
    Proceed,
    /// Send no reply now: one was already sent, or the caller stays blocked.
    Taken,
}

impl From<Result<(), i32>> for Reply {
    fn from(result: Result<(), i32>) -> Reply {
        Reply::Done(result.map(|()| 0))
    }
}

/// The flags allowed in the type of socket(2) and in accept4(2).
const TYPE_FLAGS: i32 = libc::SOCK_NONBLOCK | libc::SOCK_CLOEXEC;
/// Binding a lower port requires CAP_NET_BIND_SERVICE, unless the job's `net.ipv4.ip_unprivileged_port_start` is lower.
const FIRST_UNPRIVILEGED_PORT: u16 = 1024;
/// `CAP_NET_BIND_SERVICE`
const CAP_NET_BIND_SERVICE: u32 = 10;

/// Truncates a syscall argument to an `int`, as the kernel does.
pub(super) fn int(argument: u64) -> i32 {
    (argument as u32).cast_signed()
}

impl Bridge {
    /// Receives and handles the oldest pending syscall. The seccomp listener must be readable.
    pub(crate) fn handle_next_call(&mut self) {
        match self.listener.receive() {
            Ok(Some(call)) => self.handle_call(&call),
            // The call was cancelled meanwhile.
            Ok(None) => {}
            Err(error) => tracing::error!(%error, "can't receive a notification"),
        }
    }

    pub(super) fn handle_call(&mut self, call: &Notification) {
        self.take_hooked_options();
        if call.number == libc::SYS_socket && (is_packet_socket(call) || is_raw_socket(call)) {
            self.packet_sockets.expect(is_raw_socket(call));
            self.reply(call, None, Reply::Proceed);
            return;
        }
        if call.number == libc::SYS_socket {
            let reply = self.call_socket(call);
            self.reply(call, None, reply);
            return;
        }
        if abi::ASYNC_IO_SETUP_CALLS.contains(&call.number) {
            let name = if call.number == libc::SYS_io_setup { "native asynchronous I/O" } else { "io_uring" };
            self.refused_async_io = Some(RefusedAsyncIo { name, at: std::time::Instant::now() });
            self.reply(call, None, Reply::Done(Err(libc::ENOSYS)));
            return;
        }
        if let libc::SYS_clock_gettime
        | libc::SYS_getrusage
        | libc::SYS_times
        | libc::SYS_sched_setaffinity
        | libc::SYS_truncate = call.number
        {
            if self.added_calls.as_ref().is_none_or(|calls| calls.send(*call).is_err()) {
                self.reply(call, None, Reply::Proceed);
            }
            return;
        }
        if call.number == libc::SYS_landlock_restrict_self {
            self.landlock_calls += 1;
            self.reply(call, None, Reply::Proceed);
            return;
        }
        if let libc::SYS_add_key | libc::SYS_request_key | libc::SYS_keyctl = call.number {
            self.key_calls += 1;
            self.reply(call, None, Reply::Proceed);
            return;
        }
        if call.number == libc::SYS_fcntl {
            // If this fails, so does the call.
            let _ = self.note_no_atime(call);
            self.reply(call, None, Reply::Proceed);
            return;
        }
        if call.number == libc::SYS_madvise {
            // This fails only if the caller was killed.
            let _ = sys::memory::missing::fault_in(sys::Pid::from_raw(call.thread), call.args[0], call.args[1]);
            self.reply(call, None, Reply::Proceed);
            return;
        }
        if let libc::SYS_epoll_create | libc::SYS_epoll_create1 = call.number {
            self.processes.note_epoll(call.thread);
            self.reply(call, None, Reply::Proceed);
            return;
        }
        if let libc::SYS_splice | libc::SYS_sendfile = call.number {
            let reply = self.call_splice(call);
            self.reply(call, None, reply);
            return;
        }
        let Some((key, end)) = self.find(call) else {
            self.note_lost_option(call);
            self.reply(call, None, Reply::Proceed);
            return;
        };
        if send_flags(call).is_some_and(|flags| flags & libc::MSG_OOB == 0) {
            drop(end);
            self.note_more(call, key);
            return self.reply(call, None, Reply::Proceed);
        }
        if self.defer_for(call, key) {
            return;
        }
        let end = match if self.needs_pair(call, key, &end) { self.enter_pair(call, key, end) } else { Ok(end) } {
            Ok(end) => end,
            Err(number) => return self.reply(call, Some(key), Reply::Done(Err(number))),
        };
        let lost = self.sockets.get_mut(&key).and_then(|socket| socket.undelivered.take());
        let reply = match lost {
            Some(lost) if lost.is_result_of(call) => Reply::Done(lost.result),
            _ => self.dispatch(call, key, &end),
        };
        // Close our duplicate before replying: the program may close its fd immediately, and that must show as a
        // hang-up.
        drop(end);
        self.reply(call, Some(key), reply);
        self.enqueue(key);
    }

    /// Whether a call needs the pair instead of the native socket: it connects, it accepts or would block in accept, or
    /// another process has connected the socket.
    fn needs_pair(&self, call: &Notification, key: SocketKey, end: &OwnedFd) -> bool {
        let socket = self.sockets.get(&key).filter(|socket| socket.native.is_some());
        match (call.number, socket.map(|socket| &socket.phase)) {
            (libc::SYS_connect, Some(Phase::Idle { .. })) => true,
            (_, Some(Phase::Connecting { .. } | Phase::Connected { .. })) => true,
            (libc::SYS_accept | libc::SYS_accept4, Some(Phase::Listening { .. })) => {
                self.waiting_connections(key) > 0 || !unix::is_nonblocking(end.as_fd()).unwrap_or(true)
            }
            _ => false,
        }
    }

    fn dispatch(&mut self, call: &Notification, key: SocketKey, end: &OwnedFd) -> Reply {
        if let libc::SYS_bind | libc::SYS_connect = call.number {
            self.settle_error(key, end);
        }
        match call.number {
            libc::SYS_bind => self.call_bind(call, key, end).into(),
            libc::SYS_listen => self.call_listen(call, key, end).into(),
            libc::SYS_accept => self.call_accept(call, key, end, 0),
            libc::SYS_accept4 => self.call_accept(call, key, end, int(call.args[3])),
            libc::SYS_connect => self.call_connect(call, key, end),
            libc::SYS_getsockname => self.call_name(call, key, false).into(),
            libc::SYS_getpeername => {
                let result = self.call_name(call, key, true);
                if result == Err(libc::ENOTCONN) {
                    self.enter_native(call, key, end);
                }
                result.into()
            }
            libc::SYS_shutdown => self.call_shutdown(call, key, end).unwrap_or_else(|number| Reply::Done(Err(number))),
            libc::SYS_setsockopt => self.call_setsockopt(call, key, end),
            libc::SYS_getsockopt => self.call_getsockopt(call, key, end),
            libc::SYS_ioctl => self.call_ioctl(call, key),
            libc::SYS_sendto | libc::SYS_sendmsg | libc::SYS_sendmmsg => {
                if let Some(end) = self.sockets.get_mut(&key).and_then(Socket::end_mut) {
                    end.marks = true;
                }
                Reply::Proceed
            }
            libc::SYS_recvfrom | libc::SYS_recvmsg | libc::SYS_recvmmsg => {
                let flags = int(if call.number == libc::SYS_recvmsg { call.args[2] } else { call.args[3] });
                // The error queue is always empty.
                let wants_errors = flags & libc::MSG_ERRQUEUE != 0;
                if wants_errors { Reply::Done(Err(libc::EAGAIN)) } else { self.call_peek(call, key, end) }
            }
            _ => Reply::Proceed,
        }
    }

    /// Handles a call that sets `O_NOATIME`. The tracking of shared memory relies on access times to notice new mappings,
    /// but also stops when the file is opened. The flag is set first, so that tracking that starts later finds it.
    fn note_no_atime(&mut self, call: &Notification) -> std::io::Result<()> {
        let file = std::fs::File::from(self.processes.duplicate(call.thread, int(call.args[0]))?);
        // Only files in memory have seals.
        if nix::fcntl::fcntl(&file, nix::fcntl::FcntlArg::F_GET_SEALS).is_ok() {
            sys::fd::set_status_flags(file.as_fd(), sys::fd::status_flags(file.as_fd())? | libc::O_NOATIME)?;
            let path = format!("/proc/self/fd/{}", file.as_raw_fd());
            std::fs::File::options().read(true).custom_flags(libc::O_NONBLOCK).open(path)?;
        }
        Ok(())
    }

    /// Handles splice(2) and sendfile(2). If the input is a bridge socket, zero-copy pages can leave the pair and stay
    /// in use elsewhere. In that case zero-copy is disabled, and the slots in flight get new pages.
    fn call_splice(&mut self, call: &Notification) -> Reply {
        if self.spliced {
            return Reply::Proceed;
        }
        let number = if call.number == libc::SYS_splice { call.args[0] } else { call.args[1] };
        let end = self.processes.duplicate(call.thread, int(number));
        let is_ours = match end.and_then(|end| unix::inode(end.as_fd())) {
            Ok(inode) => self.by_inode.open(inode).is_some(),
            // If the fd can't be inspected, assume that it is a bridge socket.
            Err(error) => error.raw_os_error() != Some(libc::EBADF),
        };
        if is_ours && self.defer_for_all(call) {
            return Reply::Taken;
        }
        if is_ours {
            self.spliced = true;
            for key in self.zero_copy_sockets.drain(..) {
                if let Some(end) = self.sockets.get_mut(&key).and_then(Socket::end_mut) {
                    end.in_flight.clear();
                }
            }
        }
        Reply::Proceed
    }

    /// Returns the socket that a call's first argument refers to, and a duplicate of that fd. Returns `None` if the fd
    /// isn't a bridge socket.
    fn find(&mut self, call: &Notification) -> Option<(SocketKey, OwnedFd)> {
        let number: RawFd = int(call.args[0]);
        let end = self.processes.duplicate(call.thread, number).ok()?;
        let inode = unix::inode(end.as_fd()).ok()?;
        let key = self.by_inode.open(inode)?;
        let place = (self.processes.process(call.thread), number);
        if let Some(key) = self.natives.as_ref().and_then(|natives| natives.owner(key)) {
            self.note_native(key, place);
            return Some((key, end));
        }
        self.sockets.get_mut(&key)?.seen_at = Some(place);
        Some((key, end))
    }

    pub(super) fn reply(&mut self, call: &Notification, key: Option<SocketKey>, reply: Reply) {
        let sent = match reply {
            Reply::Taken => return,
            Reply::Proceed => self.listener.proceed(call.id),
            Reply::Done(result) => {
                let sent = self.listener.respond(call.id, result);
                // These errors mean that the call was cancelled before it took effect, so its restart must execute it.
                let was_cancelled = matches!(result, Err(libc::EINTR | libc::ENOENT | libc::ESRCH));
                if sent.is_err() && has_lasting_effect(call) && !was_cancelled {
                    let socket = key.and_then(|key| self.sockets.get_mut(&key));
                    if let Some(socket) = socket {
                        socket.undelivered = Some(Undelivered::of(call, result));
                    }
                }
                sent
            }
        };
        if let Err(error) = sent
            && error.raw_os_error() != Some(libc::ENOENT)
        {
            tracing::warn!(%error, call = call.number, thread = call.thread, "can't respond to a system call");
        }
    }

    /// Reads a structure from the calling thread's memory.
    pub(super) fn read_bytes(&self, call: &Notification, address: u64, length: usize) -> Result<Vec<u8>, i32> {
        let mut bytes = vec![0; length];
        self.read_into(call, address, &mut bytes).map(|()| bytes)
    }

    /// Reads an int from the calling thread's memory.
    pub(super) fn read_int(&self, call: &Notification, address: u64) -> Result<i32, i32> {
        let mut bytes = [0; 4];
        self.read_into(call, address, &mut bytes).map(|()| i32::from_ne_bytes(bytes))
    }

    fn read_into(&self, call: &Notification, address: u64, bytes: &mut [u8]) -> Result<(), i32> {
        seccomp::read_memory(call.thread, address, bytes).map_err(|_| libc::EFAULT)?;
        // The thread may have died since the notification, and its TID may have been reused.
        if self.listener.is_valid(call.id) { Ok(()) } else { Err(libc::EINTR) }
    }

    /// Writes into the calling thread's memory.
    pub(super) fn write_bytes(&self, call: &Notification, address: u64, bytes: &[u8]) -> Result<(), i32> {
        if !self.listener.is_valid(call.id) {
            return Err(libc::EINTR);
        }
        seccomp::write_memory(call.thread, address, bytes).map_err(|_| libc::EFAULT)
    }

    /// Writes a value-result argument: as much of `value` as fits in the caller's buffer, and then `length`.
    pub(super) fn write_sized(
        &self,
        call: &Notification,
        address: u64,
        length_address: u64,
        value: &[u8],
        length: usize,
    ) -> Result<(), i32> {
        // The read verifies that the notification is still valid, so the write needs no separate check.
        let room = usize::try_from(self.read_int(call, length_address)?).map_err(|_| libc::EINVAL)?;
        let length = i32::try_from(length).expect("values are short");
        let places = [(address, &value[..room.min(value.len())]), (length_address, &length.to_ne_bytes()[..])];
        seccomp::write_memory_at(call.thread, places).map_err(|_| libc::EFAULT)
    }

    pub(super) fn read_address(&self, call: &Notification, family: Family, purpose: Purpose) -> Result<Given, i32> {
        let length = usize::try_from(int(call.args[2])).map_err(|_| libc::EINVAL)?;
        if length > sockaddr::LEN_MAX {
            return Err(libc::EINVAL);
        }
        let bytes = self.read_bytes(call, call.args[1], length)?;
        family.decode(&bytes, purpose)
    }

    /// Emulates `socket(AF_INET | AF_INET6, SOCK_STREAM | flags, 0 | IPPROTO_TCP)`.
    fn call_socket(&mut self, call: &Notification) -> Reply {
        let family = if int(call.args[0]) == libc::AF_INET6 { Family::V6 } else { Family::V4 };
        let kind = int(call.args[1]);
        if kind & !0xf & !TYPE_FLAGS != 0 {
            return Reply::Done(Err(libc::EINVAL));
        }
        let number = match self.stack_for(call.thread) {
            Ok(Some(number)) => number,
            Ok(None) => return Reply::Proceed,
            Err(number) => return Reply::Done(Err(number)),
        };
        let (ours, theirs, inode) = match self.make_pair(kind & libc::SOCK_NONBLOCK != 0) {
            Ok(pair) => pair,
            Err(error) => return Reply::Done(Err(resource_errno(&error))),
        };
        let key = self.new_key();
        if let Err(error) = self.watch(key, &ours) {
            return Reply::Done(Err(resource_errno(&error)));
        }
        let id = match self.stack.tcp_open(number) {
            Ok(id) => id,
            Err(error) => return Reply::Done(Err(errno(error))),
        };
        self.assign_party(id, call.thread);
        self.insert(key, Socket::new(family, inode, Phase::Idle { id, end: End::new(ours) }));
        let are_many = self.natives.as_mut().is_none_or(|natives| natives.are_many(self.now));
        let is_used_soon = are_many || self.processes.has_many_watches(call.thread);
        let given = if is_used_soon { Err(theirs) } else { self.make_native(key, None, theirs) };
        let (Ok(given) | Err(given)) = given;
        let result = self.listener.respond_with_descriptor(call.id, given.as_fd(), kind & libc::SOCK_CLOEXEC != 0);
        match result {
            Ok(number) => {
                let place = (self.processes.process(call.thread), number);
                self.note_native(key, place);
                if let Some(socket) = self.sockets.get_mut(&key) {
                    socket.seen_at = Some(place);
                }
                Reply::Taken
            }
            Err(error) => {
                self.close(key);
                refusal(&error)
            }
        }
    }

    fn call_bind(&mut self, call: &Notification, key: SocketKey, end: &OwnedFd) -> Result<(), i32> {
        let socket = self.sockets.get(&key).ok_or(libc::EBADF)?;
        let family = socket.family;
        let Given::Address(address) = self.read_address(call, family, Purpose::Bind)? else {
            return Err(libc::EAFNOSUPPORT);
        };
        if let Phase::Gone { ended, .. } = socket.phase
            && ended != Ended::Shut
            && !socket.bound
        {
            let end = self.revive(call, key, end)?;
            self.enter_native(call, key, &end);
            if ended != Ended::NotConnected
                && let Some(native) = self.native_end(key)
            {
                // Shut the native socket down, so that it still polls as hung up and reports ENOTCONN.
                drop(unix::shutdown(native.as_fd(), Half::Both));
            }
        }
        let socket = self.sockets.get(&key).ok_or(libc::EBADF)?;
        let Phase::Idle { id, .. } = &socket.phase else {
            return Err(libc::EINVAL);
        };
        if !may_bind(call.thread, address.port()) {
            return Err(libc::EACCES);
        }
        let options = self.stack.tcp_options(*id);
        if family == Family::V6 && options.v6only && address.is_ipv4() {
            return Err(libc::EINVAL);
        }
        let reuse = netstack::Reuse { address: options.reuse_address, port: options.reuse_port };
        let id = *id;
        let mut bound = self.stack.tcp_bind(id, address, reuse);
        if matches!(bound, Err(SocketError::AddressInUse)) {
            self.sweep_for_port(address.port());
            bound = self.stack.tcp_bind(id, address, reuse);
        }
        bound.map_err(errno)?;
        if address.is_ipv6() && !address.ip().is_unspecified() {
            // Linux sets this option, because the socket can no longer use IPv4.
            self.set_stack_option(key, TcpOption::V6Only(true))?;
        }
        if let Some(socket) = self.sockets.get_mut(&key) {
            socket.bound = true;
        }
        Ok(())
    }

    fn call_name(&mut self, call: &Notification, key: SocketKey, peer: bool) -> Result<(), i32> {
        let socket = self.sockets.get(&key).ok_or(libc::EBADF)?;
        let (local, remote) = self.endpoints(socket);
        let address = if peer {
            let connected = matches!(socket.phase, Phase::Connected { .. });
            remote.filter(|_| connected).ok_or(libc::ENOTCONN)?
        } else {
            local.unwrap_or_else(|| SocketAddr::new(socket.family.wildcard().ip(), socket.former_port))
        };
        let bytes = socket.family.encode(address);
        self.write_sized(call, call.args[1], call.args[2], &bytes, bytes.len())
    }

    fn call_shutdown(&mut self, call: &Notification, key: SocketKey, end: &OwnedFd) -> Result<Reply, i32> {
        let (half, read, write) = match int(call.args[1]) {
            libc::SHUT_RD => (Half::Read, true, false),
            libc::SHUT_WR => (Half::Write, false, true),
            libc::SHUT_RDWR => (Half::Both, true, true),
            _ => return Err(libc::EINVAL),
        };
        let is_native = self.is_native(key, end);
        let socket = self.sockets.get_mut(&key).ok_or(libc::EBADF)?;
        let result = match &mut socket.phase {
            Phase::Connected { id, connected, .. } => {
                let id = *id;
                // A later connect(2) must not report the connection as new.
                connected.reported = true;
                socket.shut_read |= read;
                socket.shut_write |= write;
                if read {
                    // Linux still acknowledges and buffers incoming data. The program can't read it any more, so the
                    // stack may discard it.
                    let _ = self.stack.tcp_shutdown(self.now, id, Shutdown::Read);
                }
                if socket.shut_read && socket.shut_write {
                    self.watch_for_close(key, end.as_fd());
                }
                // The caller shuts the pair down itself, so that EOF follows the data written so far. If the bridge did,
                // a call that a signal or a migration restarts could find its connection finished, and fail.
                return Ok(Reply::Proceed);
            }
            Phase::Listening { .. } => {
                if read {
                    self.stop_listening(key);
                    self.enter_native(call, key, end);
                }
                Ok(())
            }
            // Linux aborts the connection attempt.
            Phase::Connecting { .. } => {
                self.disconnect(key)?;
                self.enter_native(call, key, end);
                Ok(())
            }
            Phase::Gone { ended: Ended::Shut, .. } => Ok(()),
            // Let the native socket produce the result, so that reads and polls also see the shutdown.
            Phase::Idle { .. } | Phase::Gone { .. } if is_native => {
                unix::shutdown(end.as_fd(), half).map_err(|error| error.raw_os_error().unwrap_or(libc::ENOTCONN))
            }
            _ => Err(libc::ENOTCONN),
        };
        Ok(result.into())
    }

    fn call_ioctl(&mut self, call: &Notification, key: SocketKey) -> Reply {
        let Some(socket) = self.sockets.get(&key) else {
            return Reply::Proceed;
        };
        // Until the socket is connected, the pair holds filler bytes, which must not be counted.
        let connected = matches!(socket.phase, Phase::Connected { .. });
        let end = socket.end().filter(|_| connected);
        let waiting = end.map_or(0, |end| fd::bytes_waiting(end.fd.as_fd()).unwrap_or(0));
        let status = socket.id().filter(|_| connected).map(|id| {
            self.stack.refresh(id);
            self.stack.status(id)
        });
        let (unsent, unacked) = status.map_or((0, 0), |status| (status.unsent, status.unacked));
        if matches!(socket.phase, Phase::Listening { .. }) {
            return Reply::Done(Err(libc::EINVAL));
        }
        let value = match int(call.args[1]) {
            abi::SIOCOUTQNSD => unsent + waiting,
            abi::SIOCOUTQ => unsent + unacked + waiting,
            _ => return Reply::Proceed,
        };
        let value = i32::try_from(value).unwrap_or(i32::MAX);
        self.write_bytes(call, call.args[2], &value.to_ne_bytes()).into()
    }

    /// Sets an option of the stack's socket.
    pub(super) fn set_stack_option(&mut self, key: SocketKey, option: TcpOption) -> Result<(), i32> {
        match self.sockets.get(&key).and_then(Socket::id) {
            Some(id) => self.stack.tcp_set(self.now, id, option).map_err(errno),
            None => {
                if let Some(kept) = self.sockets.get_mut(&key).and_then(|socket| socket.kept.as_mut()) {
                    kept.set(option);
                }
                Ok(())
            }
        }
    }
}

/// The errno that a program gets when the shim itself runs out of fds or memory.
pub(super) fn resource_errno(error: &std::io::Error) -> i32 {
    match error.raw_os_error() {
        Some(libc::EMFILE | libc::ENFILE) => libc::ENFILE,
        Some(number @ (libc::ENOMEM | libc::ENOBUFS)) => number,
        _ => libc::ENOBUFS,
    }
}

/// The reply to send when an fd couldn't be installed in the program.
pub(super) fn refusal(error: &std::io::Error) -> Reply {
    match error.raw_os_error() {
        // The call was cancelled, so no reply is needed.
        Some(libc::ENOENT | libc::ESRCH | libc::EINTR) => Reply::Taken,
        Some(number) => Reply::Done(Err(number)),
        None => Reply::Done(Err(libc::ENOBUFS)),
    }
}

/// The flags of a call, if it is a send.
fn send_flags(call: &Notification) -> Option<i32> {
    match call.number {
        libc::SYS_sendto | libc::SYS_sendmmsg => Some(int(call.args[3])),
        libc::SYS_sendmsg => Some(int(call.args[2])),
        _ => None,
    }
}

/// Whether a socket(2) call creates a packet socket, with AF_PACKET or the obsolete SOCK_PACKET.
fn is_packet_socket(call: &Notification) -> bool {
    int(call.args[0]) == libc::AF_PACKET || int(call.args[1]) & 0xf == abi::SOCK_PACKET
}

/// Whether a socket(2) call creates a raw IP socket.
fn is_raw_socket(call: &Notification) -> bool {
    !is_packet_socket(call) && int(call.args[1]) & 0xf == libc::SOCK_RAW
}

/// Whether the call has a side effect that would change its result if the kernel restarted it.
fn has_lasting_effect(call: &Notification) -> bool {
    match call.number {
        libc::SYS_bind | libc::SYS_connect => true,
        libc::SYS_getsockopt => int(call.args[1]) == libc::SOL_SOCKET && int(call.args[2]) == libc::SO_ERROR,
        _ => false,
    }
}

/// Whether a thread has the privileges to bind a port.
fn may_bind(thread: i32, port: u16) -> bool {
    !is_privileged(port) || has_capability(thread, CAP_NET_BIND_SERVICE)
}

/// Whether binding a port requires a capability. The net thread is in the job's network namespace.
fn is_privileged(port: u16) -> bool {
    let setting = || std::fs::read_to_string("/proc/sys/net/ipv4/ip_unprivileged_port_start").ok()?.trim().parse().ok();
    (1..FIRST_UNPRIVILEGED_PORT).contains(&port) && port < setting().unwrap_or(FIRST_UNPRIVILEGED_PORT)
}
