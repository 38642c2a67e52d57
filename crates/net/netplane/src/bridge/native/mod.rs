//! Native sockets: kernel TCP sockets that a program holds instead of the pair's end until it connects or accepts.
//!
//! A new, bound or listening TCP socket has states and errors (ENOTCONN, EPIPE with SIGPIPE, POLLHUP) that a Unix
//! socket can't reproduce. A program therefore first gets a TCP socket of the job's network namespace, which no
//! external packet reaches, while the bridge keeps the program's end of the pair. On connect(2), or on an accept(2)
//! that returns a connection or blocks, that end replaces the native socket in the caller's process, under the same fd
//! numbers and in the same epoll instances.
//!
//! * Other processes that share the native socket get the pair's end at their own next call that needs it.
//! * While the native socket is open anywhere, the bridge keeps the program's end, so that the last close of either
//!   shows as a hang-up on the pair. [`close_detection`] detects closed native sockets.
//! * A native listener is made readable by a connection over `lo`, which costs ten times as much as a byte in a pair.
//!   Once any process has the pair, processes with the native listener are therefore woken only for connections that
//!   stay unaccepted.
//! * A process with many epoll registrations gets the pair's end immediately. Such programs often register a socket
//!   before connecting it, and copying that registration requires reading all of them. Every process gets the pair's
//!   end immediately while the job creates hundreds of sockets per second. If a program then calls getpeername(2) on an
//!   unconnected socket, it is probably testing for a connection, and gets a native socket.
//!
//! `pending_error` makes an error pending on a native socket, and `listing` shows listeners in ss(8).

pub(super) mod close_detection;
pub(super) mod listing;
mod pending_error;

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use api::sockets::SocketKey;
use netstack::Instant;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};
use sys::fd::epoll::{Epoll, Interest};
use sys::process::seccomp::Notification;
use sys::socket::unix;
use sys::{fd, socket};

use self::close_detection::{CLOSE_TOKEN, CloseDetector, SWEEP_INTERVAL_MAX, SWEEP_INTERVAL_MIN};
use self::pending_error::inject_error;
use super::Bridge;
use super::notify::{int, resource_errno};
use super::options::keepalive_hook;
use super::sockaddr::{Family, Given, Purpose, reachable};
use super::socket::{Ended, Native, Phase, Socket};

/// Used in place of a notification ID in a deadline, to mean: wake the processes that hold the native listener.
pub(super) const WAKE_NATIVE: u64 = 0;
/// How long a connection may stay unaccepted before the processes that hold the native listener are woken. The delay
/// doubles, up to [`WAKE_DELAY_MAX`], while none of them accepts: the parent of a pre-fork server may never do so.
const WAKE_DELAY: Duration = Duration::from_millis(10);
const WAKE_DELAY_MAX: Duration = Duration::from_millis(160);
/// After this many new sockets within [`WINDOW`], native sockets are skipped, because creating one adds nearly 50% to
/// the cost of a connect.
const MANY: u32 = 64;
const WINDOW: Duration = Duration::from_millis(100);
/// Backlog of a native listener. It never holds more than one connection.
const BACKLOG: i32 = 8;

/// See [`Native`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NativeImage {
    pub(super) key: SocketKey,
    replaced: bool,
}

/// The native sockets of the job.
pub(super) struct Natives {
    pub(super) closes: CloseDetector,
    /// Maps the key of each native socket to the key of the bridge socket that it represents.
    by_key: FxHashMap<SocketKey, SocketKey>,
    /// The start of the current window, and the number of sockets created in it and in the previous one.
    counted: (Instant, u32, u32),
}

impl Natives {
    pub(super) fn new() -> io::Result<Natives> {
        Ok(Natives { closes: CloseDetector::new()?, by_key: FxHashMap::default(), counted: (Instant::ZERO, 0, 0) })
    }

    /// Counts a new socket, and returns whether the creation rate exceeds [`MANY`] per [`WINDOW`].
    pub(super) fn are_many(&mut self, now: Instant) -> bool {
        let (begun, count, before) = &mut self.counted;
        let since = now.since(*begun);
        if since >= WINDOW {
            *before = if since < WINDOW * 2 { *count } else { 0 };
            (*begun, *count) = (now, 0);
        }
        *count += 1;
        (*count).max(*before) > MANY
    }

    /// The key of the bridge socket that a native socket represents.
    pub(super) fn owner(&self, native: SocketKey) -> Option<SocketKey> {
        self.by_key.get(&native).copied()
    }

    pub(super) fn clear(&mut self) {
        self.by_key.clear();
    }
}

impl Bridge {
    /// Creates the native socket for `key`, and keeps `pair_end`, the program's end of its pair. If that is impossible,
    /// returns `pair_end` as the error.
    pub(super) fn make_native(
        &mut self,
        key: SocketKey,
        image: Option<NativeImage>,
        pair_end: OwnedFd,
    ) -> Result<OwnedFd, OwnedFd> {
        let Some(family) = self.sockets.get(&key).filter(|socket| socket.native.is_none()).map(|socket| socket.family)
        else {
            return Err(pair_end);
        };
        let error = self.sockets.get(&key).and_then(|socket| socket.error);
        let has_failed = matches!(
            self.sockets.get(&key).map(|socket| &socket.phase),
            Some(Phase::Gone { ended: Ended::Failed, .. })
        );
        let image = image.unwrap_or_else(|| NativeImage { key: self.new_key(), replaced: false });
        let Some(natives) = &mut self.natives else { return Err(pair_end) };
        let made = || {
            let end = socket::socket(family.number(), libc::SOCK_STREAM | libc::SOCK_NONBLOCK, 0)?;
            let is_left = error.is_some_and(|number| {
                let left = inject_error(end.as_fd(), family, number, has_failed);
                left.inspect_err(|error| tracing::debug!(%error, number, "can't inject an error into a native socket"))
                    .is_ok_and(|left| left)
            });
            natives.closes.watch(image.key, end.as_fd())?;
            copy_state(pair_end.as_fd(), end.as_fd())?;
            Ok::<_, io::Error>((keepalive_hook::add(end.as_fd())?, end, is_left))
        };
        let (inode, end, is_left) = match made() {
            Ok(made) => made,
            Err(error) => {
                tracing::debug!(%error, "can't create a native socket");
                return Err(pair_end);
            }
        };
        natives.by_key.insert(image.key, key);
        natives.closes.sweep_within(self.now, SWEEP_INTERVAL_MAX);
        self.by_inode.insert(inode, image.key);
        let NativeImage { key: own, replaced } = image;
        let native = Native {
            key: own,
            inode,
            pair_end,
            replaced,
            seen_at: None,
            address: family.wildcard(),
            wake_connection: None,
            due: None,
            wake_delay: WAKE_DELAY,
        };
        if let Some(socket) = self.sockets.get_mut(&key) {
            socket.options.apply(end.as_fd());
            socket.native = Some(Box::new(native));
            if is_left {
                // The error is now pending in the kernel, which reports it once.
                socket.error = None;
            }
        }
        self.listen_natively(key, end.as_fd());
        Ok(end)
    }

    /// Starts watching a socket after shutdown in both directions, so that [`Bridge::has_closed`] can detect its close.
    pub(super) fn watch_for_close(&self, key: SocketKey, end: BorrowedFd<'_>) {
        let watched = self.natives.as_ref().map(|natives| natives.closes.watch(key, end));
        if let Some(Err(error)) = watched {
            tracing::debug!(%error, %key, "can't watch for the close of a socket that was shut; it counts as closed");
        }
    }

    /// Whether every process has closed a socket that was shut in both directions.
    pub(super) fn has_closed(&mut self, key: SocketKey) -> bool {
        let Some(Socket { inode, seen_at, .. }) = self.sockets.get(&key) else { return true };
        let (inode, seen_at) = (*inode, *seen_at);
        if seen_at.is_some_and(|place| self.duplicate_checked(place, inode).is_some()) {
            return false;
        }
        let open = self.natives.as_ref().and_then(|natives| natives.closes.open_keys().ok());
        open.is_none_or(|open| !open.contains(&key))
    }

    /// Whether the program's descriptor, of which this is a duplicate, is the native socket.
    pub(super) fn is_native(&self, key: SocketKey, end: &OwnedFd) -> bool {
        let native = self.sockets.get(&key).and_then(|socket| socket.native.as_ref());
        native.is_some_and(|native| unix::inode(end.as_fd()).is_ok_and(|inode| inode == native.inode))
    }

    /// Replaces the native socket with the pair's end in the caller's process, if it still holds the native one.
    pub(super) fn enter_pair(&mut self, call: &Notification, key: SocketKey, end: OwnedFd) -> Result<OwnedFd, i32> {
        if !self.is_native(key, &end) {
            if call.number == libc::SYS_connect {
                self.sweep_soon();
            }
            return Ok(end);
        }
        let socket = self.sockets.get(&key).ok_or(libc::EBADF)?;
        let native = socket.native.as_ref().ok_or(libc::EBADF)?;
        let (own, inode) = (native.key, native.inode);
        let pair_end = native.pair_end.try_clone().map_err(|error| resource_errno(&error))?;
        if matches!(socket.phase, Phase::Idle { .. } | Phase::Listening { .. }) {
            copy_state(end.as_fd(), pair_end.as_fd()).map_err(|error| resource_errno(&error))?;
            socket.options.apply(pair_end.as_fd());
            self.size_pair(socket, pair_end.as_fd());
        }
        let listens = matches!(socket.phase, Phase::Listening { .. });
        let number: RawFd = int(call.args[0]);
        self.replace(call, &[number], end.as_fd(), pair_end.as_fd())?;
        let place = (self.processes.process(call.thread), number);
        if let Some(socket) = self.sockets.get_mut(&key) {
            socket.seen_at = Some(place);
            if let Some(native) = &mut socket.native {
                native.replaced = true;
                native.wake_delay = WAKE_DELAY;
            }
        }
        let outlives = |natives: &Natives| listens || natives.closes.outlives(own, end);
        if self.natives.as_ref().is_some_and(outlives) {
            // The native socket may be open under another number of this process, or in another process.
            self.sweep_soon();
            let numbers = self.processes.numbers_of(call.thread, inode);
            if let Some(end) = numbers.first().and_then(|&first| self.processes.duplicate(call.thread, first).ok()) {
                self.replace(call, &numbers, end.as_fd(), pair_end.as_fd())?;
            }
        } else {
            self.forget_native(key);
        }
        if listens {
            self.list_replaced(key);
        }
        Ok(pair_end)
    }

    /// Replaces the pair's end in the caller's process by a native socket, if the socket isn't connected.
    pub(super) fn enter_native(&mut self, call: &Notification, key: SocketKey, end: &OwnedFd) {
        let Some(Socket { phase, native: None, inode, error, .. }) = self.sockets.get(&key) else {
            return;
        };
        let is_unconnected = match phase {
            Phase::Idle { .. } | Phase::Listening { .. } => true,
            // Some programs call getpeername(2) after a failed connect, and then read to get the errno.
            Phase::Gone { ended: Ended::Failed, .. } => *error == Some(libc::ECONNREFUSED),
            Phase::Gone { ended, .. } => *ended == Ended::NotConnected,
            Phase::Connecting { .. } | Phase::Connected { .. } | Phase::Delegated { .. } => false,
        };
        if !is_unconnected {
            return;
        }
        let numbers = self.processes.numbers_of(call.thread, *inode);
        let Ok(Ok(native)) = end.try_clone().map(|pair_end| self.make_native(key, None, pair_end)) else {
            return;
        };
        if let Some(native) = self.sockets.get_mut(&key).and_then(|socket| socket.native.as_mut()) {
            // Other processes may have the pair's end.
            native.replaced = true;
        }
        if let Err(number) = self.replace(call, &numbers, end.as_fd(), native.as_fd()) {
            tracing::debug!(%key, number, "can't replace the end of a pair by a native socket");
        }
        self.signal_native(key);
    }

    /// Replaces the fds `numbers` of the caller's process, which refer to `former`, with `new`. Also updates their
    /// epoll registrations.
    pub(super) fn replace(
        &mut self,
        call: &Notification,
        numbers: &[RawFd],
        former: BorrowedFd<'_>,
        new: BorrowedFd<'_>,
    ) -> Result<(), i32> {
        let inode = unix::inode(former).map_err(|_| libc::EBADF)?;
        let watches = self.processes.watches(call.thread, inode);
        for &number in numbers {
            let close_on_exec = self.processes.closes_on_exec(call.thread, number);
            self.listener
                .replace_descriptor(call.id, new, number, close_on_exec)
                .map_err(|error| error.raw_os_error().unwrap_or(libc::EINTR))?;
        }
        for watch in watches.into_iter().filter(|watch| numbers.contains(&watch.number)) {
            let replaced = self.processes.duplicate(call.thread, watch.instance).and_then(|instance| {
                let event = (watch.events, watch.data);
                sys::fd::epoll::replace_watch(instance.as_fd(), watch.number, former, new, event)
            });
            if let Err(error) = replaced {
                tracing::warn!(%error, thread = call.thread, ?watch, "a program's epoll instance can't watch a replaced socket");
            }
        }
        Ok(())
    }

    /// If the socket listens, makes its native socket `end` listen as well.
    pub(super) fn listen_natively(&mut self, key: SocketKey, end: BorrowedFd<'_>) {
        let listing = self.listing(key);
        let Some(Socket { phase: Phase::Listening { listener, .. }, native: Some(native), family, .. }) =
            self.sockets.get_mut(&key)
        else {
            return;
        };
        listener.stand_in = None;
        // If the address is taken, the kernel chooses a port.
        drop(listing.map(|listing| listing.bind(end)));
        let address = socket::listen(end, BACKLOG).and_then(|()| socket::local_address(end));
        match address.map(|address| family.decode(&address, Purpose::Bind)) {
            Ok(Ok(Given::Address(address))) => native.address = address,
            other => tracing::warn!(?other, %key, "can't listen on a native socket"),
        }
        self.list_soon(key);
    }

    /// Makes a native socket stop listening, which wakes its pollers.
    pub(super) fn stop_listening_natively(&mut self, key: SocketKey) {
        if let Some(end) = self.native_end(key) {
            drop(unix::shutdown(end.as_fd(), unix::Half::Read));
        }
        if let Some(native) = self.sockets.get_mut(&key).and_then(|socket| socket.native.as_mut()) {
            native.wake_connection = None;
        }
    }

    /// Makes a native listener readable if and only if connections are pending.
    pub(super) fn signal_native(&mut self, key: SocketKey) {
        let now = self.now;
        let waits = self.waiting_connections(key) > 0;
        let Some(Socket { native: Some(native), family, .. }) = self.sockets.get_mut(&key) else {
            return;
        };
        let is_called = native.wake_connection.is_some();
        if !waits {
            if is_called {
                self.hang_up(key);
            }
        } else if !native.replaced {
            if !is_called {
                native.make_readable(*family, &self.epoll);
            }
        } else if native.due.is_none_or(|due| due <= now) {
            let due = now + native.wake_delay;
            native.due = Some(due);
            self.deadlines.insert((due, key, WAKE_NATIVE));
        }
    }

    /// Wakes the processes that hold the native listener, after a connection has stayed unaccepted for the wake delay.
    pub(super) fn wake_native_listeners(&mut self, key: SocketKey) {
        if self.waiting_connections(key) == 0 {
            return;
        }
        // Reconnect, because only a new edge wakes processes that ignored the previous one.
        self.hang_up(key);
        if let Some(Socket { native: Some(native), family, .. }) = self.sockets.get_mut(&key) {
            native.wake_delay = (native.wake_delay * 2).min(WAKE_DELAY_MAX);
            native.make_readable(*family, &self.epoll);
        }
        self.signal_native(key);
    }

    /// Makes a native listener permanently readable, so that its processes call accept and see the error.
    pub(super) fn fail_native(&mut self, key: SocketKey) {
        if let Some(Socket { native: Some(native), family, .. }) = self.sockets.get_mut(&key)
            && native.wake_connection.is_none()
        {
            native.make_readable(*family, &self.epoll);
        }
    }

    /// Accepts and discards the loopback connection that makes a native listener readable.
    fn hang_up(&mut self, key: SocketKey) {
        let native = self.sockets.get_mut(&key).and_then(|socket| socket.native.as_mut());
        if native.and_then(|native| native.wake_connection.take()).is_none() {
            return;
        }
        if let Some(end) = self.native_end(key) {
            // The program's fd may be blocking, so poll before each accept.
            while fd::readiness(end.as_fd(), libc::POLLIN).is_ok_and(|ready| ready & libc::POLLIN != 0) {
                if socket::accept(end.as_fd()).is_err() {
                    return;
                }
            }
        }
    }

    /// Duplicates the native socket from any process of the job.
    pub(super) fn native_end(&mut self, key: SocketKey) -> Option<OwnedFd> {
        let native = self.sockets.get(&key)?.native.as_ref()?;
        let (inode, seen_at) = (native.inode, native.seen_at);
        if let Some(end) = seen_at.and_then(|place| self.duplicate_checked(place, inode)) {
            return Some(end);
        }
        let place = self.processes.scan().get(&inode).copied()?;
        self.note_native(key, place);
        self.duplicate_checked(place, inode)
    }

    /// Caches the (PID, fd) at which a native socket was seen.
    pub(super) fn note_native(&mut self, key: SocketKey, place: (i32, RawFd)) {
        if let Some(native) = self.sockets.get_mut(&key).and_then(|socket| socket.native.as_mut()) {
            native.seen_at = Some(place);
        }
    }

    pub(super) fn sweep_soon(&mut self) {
        self.natives.iter_mut().for_each(|natives| natives.closes.sweep_within(self.now, SWEEP_INTERVAL_MIN));
    }

    /// Runs a sweep if one is due, and schedules another if a peer may be waiting for a close.
    pub(super) fn sweep_if_due(&mut self) {
        let Some(pause) = self.natives.as_mut().and_then(|natives| natives.closes.take_due(self.now)) else { return };
        self.sweep();
        self.list_listeners();
        let Some(natives) = &mut self.natives else { return };
        // With a home-routed stack, SYNs arrive on the home node and can't trigger a sweep here.
        let sees_syns = self.stack.as_remote().is_none();
        let is_awaited =
            |socket: &Socket| !sees_syns || matches!(socket.phase, Phase::Connecting { .. } | Phase::Connected { .. });
        if natives.by_key.values().filter_map(|key| self.sockets.get(key)).any(is_awaited) {
            natives.closes.sweep_within(self.now, (pause * 2).min(SWEEP_INTERVAL_MAX));
        } else if !self.unsettled_listeners.is_empty() {
            // The interval has no limit, so that an idle job stays idle.
            natives.closes.sweep_within(self.now, pause * 2);
        }
    }

    /// Sweeps before a SYN is handled, so that a closed listener doesn't accept it. Rate-limited.
    pub(crate) fn sweep_for_syn(&mut self) {
        if let Some(Natives { closes, by_key, .. }) = &mut self.natives
            && !by_key.is_empty()
            && closes.can_afford_sweep(self.now, by_key.len())
        {
            self.sweep();
        }
    }

    /// Sweeps if a socket bound to `port` has a native socket.
    pub(super) fn sweep_for_port(&mut self, port: u16) {
        let keys = self.natives.iter().flat_map(|natives| natives.by_key.values());
        if keys.filter_map(|key| self.endpoints(self.sockets.get(key)?).0).any(|local| local.port() == port) {
            self.sweep();
        }
    }

    /// Releases the native sockets that no process has open.
    pub(crate) fn sweep(&mut self) {
        let Some(natives) = self.natives.as_ref().filter(|natives| !natives.by_key.is_empty()) else { return };
        let Ok(open) = natives.closes.open_keys() else { return };
        let closed = natives.by_key.iter().filter(|(own, _)| !open.contains(own));
        for key in closed.map(|(_, key)| *key).collect::<Vec<_>>() {
            self.lose_native(key);
        }
    }

    /// Handles the last close of a native socket. This closes the bridge socket too, unless a process has the pair.
    fn lose_native(&mut self, key: SocketKey) {
        let native = self.sockets.get(&key).and_then(|socket| socket.native.as_ref());
        let is_closed = native.is_some_and(|native| !native.replaced);
        self.forget_native(key);
        if is_closed {
            return self.close(key);
        }
        if self.unsettled_listeners.contains(&key) {
            self.sweep_soon();
        }
        // Check for a hang-up now: its epoll event would arrive too late for the call that triggered the sweep.
        let end = self.sockets.get(&key).and_then(Socket::end);
        if end.is_some_and(|end| fd::readiness(end.fd.as_fd(), 0).is_ok_and(|ready| ready & libc::POLLHUP != 0)) {
            self.handle_event(key, Interest::HANG_UP);
            self.serve_socket(key);
        }
    }

    /// Forgets a native socket, and drops the bridge's duplicate of the program's end.
    pub(super) fn forget_native(&mut self, key: SocketKey) {
        if let Some(native) = self.sockets.get_mut(&key).and_then(|socket| socket.native.take()) {
            self.unregister(&native);
        }
    }

    pub(super) fn unregister(&mut self, native: &Native) {
        self.by_inode.remove(native.inode, native.key);
        if let Some(natives) = &mut self.natives {
            natives.by_key.remove(&native.key);
        }
    }
}

impl Native {
    pub(super) fn image(&self) -> NativeImage {
        NativeImage { key: self.key, replaced: self.replaced }
    }

    /// The native socket's inode, as long as no process has the pair's end.
    pub(super) fn sole_inode(&self) -> Option<u64> {
        (!self.replaced).then_some(self.inode)
    }

    /// Connects to the native listener to make it readable. Closing the listener resets this connection, which `epoll`
    /// reports.
    fn make_readable(&mut self, family: Family, epoll: &Epoll) {
        let address = family.encode(reachable(self.address));
        let call = || {
            let wake_connection = socket::socket(family.number(), libc::SOCK_STREAM | libc::SOCK_NONBLOCK, 0)?;
            listing::admit(wake_connection.as_fd(), family)?;
            // l_onoff = 1, l_linger = 0: close sends a reset and leaves no TIME-WAIT.
            socket::set_option(wake_connection.as_fd(), libc::SOL_SOCKET, libc::SO_LINGER, &[1, 0, 0, 0, 0, 0, 0, 0])?;
            match socket::connect(wake_connection.as_fd(), &address) {
                Err(error) if !matches!(error.raw_os_error(), Some(libc::EINPROGRESS | libc::ECONNREFUSED)) => {
                    Err(error)
                }
                _ => epoll.add(wake_connection.as_fd(), CLOSE_TOKEN.0, Interest::ONCE).map(|()| wake_connection),
            }
        };
        match call() {
            Ok(wake_connection) => self.wake_connection = Some(wake_connection),
            Err(error) => tracing::debug!(%error, "a native listener can't be made readable"),
        }
    }
}

/// Copies the state of the open file description: status flags, and the owner and signal for async I/O.
fn copy_state(from: BorrowedFd<'_>, to: BorrowedFd<'_>) -> io::Result<()> {
    if let Some(owner) = fd::io_owner(from)? {
        fd::set_io_owner(to, owner)?;
        fd::set_io_signal(to, fd::io_signal(from)?)?;
    }
    fd::set_status_flags(to, fd::status_flags(from)?)
}
