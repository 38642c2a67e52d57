//! The bridge gives unmodified programs sockets whose TCP runs in the user-space stack.
//!
//! A program's socket is one end of a Unix socket pair (the *program's end*), and the bridge holds the other (*our
//! end*). Reads, writes and polls therefore run in the kernel. Syscalls for which a Unix socket behaves differently
//! from TCP arrive as seccomp notifications, and the bridge emulates them. Until a socket connects or accepts, the
//! program holds a kernel TCP socket (a *native socket*) instead of the pair's end.
//!
//! | module | content |
//! | --- | --- |
//! | `notify` | receives the trapped syscalls, and dispatches them |
//! | `calls`, `options` | emulate connect, listen, accept and the like; getsockopt and setsockopt |
//! | `socket` | the state of one socket, and the table of all |
//! | `native` | the kernel sockets that stand in for pairs |
//! | `data` | copies data between the pairs and the stack, in one thread or several |
//! | `image` | freeze and thaw |
//! | `fds` | finds sockets among the job's fds |
//! | `takeover` | tells the sockets of two versions of the job apart during an upgrade |
//! | `abi`, `sockaddr` | the constants and structures of the socket API |

pub(super) mod abi;
mod calls;
pub(crate) mod data;
pub(crate) mod fds;
pub(crate) mod image;
mod native;
pub(crate) mod notify;
pub(crate) mod options;
pub(crate) mod sockaddr;
pub(crate) mod socket;
pub(crate) mod takeover;

use std::collections::{BTreeSet, HashSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::rc::Rc;

use netstack::{Instant, MemoryBudget, SocketError, SocketId, State};
use rustc_hash::{FxHashMap, FxHashSet};
use sys::fd::epoll::{Epoll, Interest};
use sys::process::seccomp::Listener;
use sys::socket::unix;

use crate::stack::Stack;
use api::sockets::{SocketDescription, TcpDetail};
use fds::packet_sockets::PacketSocketTracker;
use fds::processes::Processes;
use native::Natives;
use socket::{Phase, Socket};

pub use api::sockets::SocketKey;
pub use fds::keys::DescriptorKeys;
pub(super) use fds::keys::Scan;
pub(crate) use image::BridgeImage;
pub(super) use image::SocketImage;
pub(super) use image::portable::{Connect, ProgramSocket, socket_error};
pub(super) use image::progress::Progress;
pub(super) use image::queues::Copied;
pub(super) use sockaddr::Family;

/// Maximum number of terminated sockets that are remembered; see [`Phase::Gone`].
const GONE_MAX: usize = 4096;
/// Maximum number of events per epoll_wait(2).
pub(super) const EVENTS_PER_ROUND: usize = 256;
/// Maximum number of sockets served before the pump reads packets again.
pub(super) const SOCKETS_PER_ROUND: usize = 1024;

/// A Unix socket pair. It belongs to the network namespace of the thread that created it.
pub(super) struct Pair {
    pub(super) ours: OwnedFd,
    pub(super) theirs: OwnedFd,
    /// Inode of the program's end.
    pub(super) inode: u64,
}

impl Pair {
    pub(super) fn new(nonblocking: bool) -> io::Result<Pair> {
        let (ours, theirs) = unix::pair(nonblocking)?;
        let inode = options::keepalive_hook::add(theirs.as_fd())?;
        Ok(Pair { ours, theirs, inode })
    }
}

/// The epoll events watched on our end of a pair. EPOLLOUT is omitted because each read by the program would cause an
/// event, and often a wake-up, even if the pair is never full. [`socket::End::watch_for_room`] adds it on demand.
const WATCHED: Interest = Interest::IN.union(Interest::READ_HANG_UP).union(Interest::EDGE);

/// Adds our end of a socket's pair to the epoll instance.
pub(super) fn watch(epoll: &Epoll, key: SocketKey, ours: BorrowedFd<'_>) -> io::Result<()> {
    epoll.add(ours, key.0, WATCHED)
}

/// A program's attempt to set up io_uring or Linux AIO, which failed with ENOSYS.
#[derive(Debug, Clone, Copy)]
pub struct RefusedAsyncIo {
    /// The name of the interface.
    pub name: &'static str,
    /// The time of the attempt.
    pub at: std::time::Instant,
}

/// The bridge of one job, together with the stack that it feeds.
pub(super) struct Bridge {
    pub(super) stack: Stack,
    /// Shared by the pairs and the stacks.
    pub(super) budget: MemoryBudget,
    listener: Listener,
    epoll: Rc<Epoll>,
    now: Instant,
    sockets: socket::table::SocketTable,
    by_inode: DescriptorKeys,
    by_id: FxHashMap<SocketId, SocketKey>,
    next_key: u64,
    /// Bytes read from pairs since the last [`Bridge::take_pulled`].
    pulled: usize,
    /// Sockets whose pairs hold zero-copy pages.
    zero_copy_sockets: Vec<SocketKey>,
    /// Zero-copy is disabled because a program has spliced from a socket, so pages may stay in use after they leave the
    /// pair.
    spliced: bool,
    /// Sockets that need service, without duplicates.
    queue: VecDeque<SocketKey>,
    queued: FxHashSet<SocketKey>,
    /// Connections to reset once their queued bytes have been sent.
    resets: Vec<SocketId>,
    /// The sockets in [`Phase::Gone`], oldest first.
    gone: VecDeque<SocketKey>,
    /// Deadlines of blocked calls, as (time, socket, notification ID).
    deadlines: BTreeSet<(Instant, SocketKey, u64)>,
    /// MSG_PEEK | MSG_WAITALL calls that are blocked until more data arrives.
    pending_peeks: Vec<calls::peek::PendingPeek>,
    processes: Processes,
    /// `None` if closes can't be detected (no /proc). Programs then get the pair's end immediately.
    natives: Option<Natives>,
    /// The listeners whose entry in the kernel's table can change without an event: see `listing`.
    unsettled_listeners: FxHashSet<SocketKey>,
    /// Tracks whether the stack's packets must be mirrored to the job's packet sockets.
    pub(super) packet_sockets: PacketSocketTracker,
    /// The images that were sent to the target during pre-copy, if a freeze must verify them.
    pub(super) sent_copies: Option<FxHashMap<SocketKey, (netstack::SocketCopy, SocketImage)>>,
    refused_async_io: Option<RefusedAsyncIo>,
    /// Number of landlock_restrict_self(2) calls by the job.
    pub(super) landlock_calls: u64,
    /// Number of its calls that add or look up a kernel key.
    pub(super) key_calls: u64,
    /// See [`crate::NetConfig::added_calls`].
    pub(super) added_calls: Option<std::sync::mpsc::Sender<sys::process::seccomp::Notification>>,
    pub(super) lost_options: std::collections::BTreeSet<crate::LostOption>,
    hooked: options::hooked_options::HookedOptions,
    takeover: Option<takeover::Takeover>,
    delegation: data::delegation::Delegation,
}

impl Bridge {
    pub(super) fn new(stack: Stack, listener: Listener, epoll: Rc<Epoll>, init_pid: Option<i32>) -> Bridge {
        let natives = Natives::new().inspect_err(
            |error| tracing::warn!(%error, "/proc is unavailable, so reading an unconnected socket will block instead of failing"),
        );
        Bridge {
            budget: stack.budget.clone(),
            stack,
            listener,
            epoll,
            now: Instant::ZERO,
            sockets: socket::table::SocketTable::default(),
            by_inode: DescriptorKeys::default(),
            by_id: FxHashMap::default(),
            next_key: 1,
            pulled: 0,
            zero_copy_sockets: Vec::new(),
            spliced: false,
            queue: VecDeque::new(),
            queued: FxHashSet::default(),
            resets: Vec::new(),
            gone: VecDeque::new(),
            deadlines: BTreeSet::new(),
            pending_peeks: Vec::new(),
            processes: Processes::new(init_pid),
            natives: natives.ok(),
            unsettled_listeners: FxHashSet::default(),
            packet_sockets: PacketSocketTracker::default(),
            sent_copies: None,
            refused_async_io: None,
            landlock_calls: 0,
            key_calls: 0,
            added_calls: None,
            lost_options: std::collections::BTreeSet::new(),
            hooked: options::hooked_options::HookedOptions::default(),
            takeover: None,
            delegation: data::delegation::Delegation::default(),
        }
    }

    pub(super) fn refused_async_io(&self) -> Option<RefusedAsyncIo> {
        self.refused_async_io
    }

    pub(super) fn listener(&self) -> &Listener {
        &self.listener
    }

    /// Sets the current time for subsequent calls.
    pub(super) fn set_now(&mut self, now: Instant) {
        self.now = now;
    }

    /// Records an epoll event on our end of a pair.
    pub(super) fn handle_event(&mut self, key: SocketKey, ready: Interest) {
        if key == native::close_detection::CLOSE_TOKEN {
            self.sweep_soon();
            return;
        }
        let Some(end) = self.sockets.get_mut(&key).and_then(Socket::end_mut) else {
            return;
        };
        end.note(ready);
        self.enqueue(key);
    }

    fn enqueue(&mut self, key: SocketKey) {
        if self.queued.insert(key) {
            self.queue.push_back(key);
        }
    }

    /// Queues every socket with bytes waiting on either side, at the end of a pause.
    pub(super) fn enqueue_busy(&mut self) {
        let is_idle = |socket: &Socket| {
            image::has_no_pending_events(socket) && socket.id().is_some_and(|id| self.stack.is_idle(id))
        };
        let mut keys = self.sockets.changed();
        keys.retain(|key| !is_idle(&self.sockets[key]));
        self.sockets.reset_precopied();
        for key in keys {
            self.enqueue(key);
        }
    }

    /// Whether any socket needs service.
    pub(super) fn has_work(&mut self) -> bool {
        self.note_changes();
        !self.queue.is_empty()
    }

    /// Queues the sockets that have changed in the stack.
    fn note_changes(&mut self) {
        while let Some(id) = self.stack.poll_changed() {
            if let Some(&key) = self.by_id.get(&id) {
                self.enqueue(key);
            }
        }
    }

    /// Serves the sockets that changed on either side.
    pub(super) fn serve(&mut self) {
        for _ in 0..SOCKETS_PER_ROUND {
            if self.serve_next().is_none() {
                return;
            }
        }
    }

    /// Returns and resets the number of bytes read from the pairs.
    pub(super) fn take_pulled(&mut self) -> usize {
        std::mem::take(&mut self.pulled)
    }

    /// Serves one socket that changed, and returns its key; `None` when there is none.
    pub(super) fn serve_next(&mut self) -> Option<SocketKey> {
        self.note_changes();
        let key = self.queue.pop_front()?;
        self.queued.remove(&key);
        self.serve_socket(key);
        Some(key)
    }

    fn serve_socket(&mut self, key: SocketKey) {
        let Some(socket) = self.sockets.get(&key) else {
            return;
        };
        if socket.id().is_some_and(|id| !self.stack.is_settled(id)) {
            // The home node hasn't sent this socket's state yet. The socket is queued again when it arrives.
            return;
        }
        match &socket.phase {
            Phase::Idle { end, .. } => {
                if end.hung_up {
                    self.close(key);
                }
            }
            Phase::Listening { .. } => self.serve_listener(key),
            Phase::Connecting { .. } => self.serve_connecting(key),
            Phase::Connected { .. } => self.serve_connected(key),
            Phase::Delegated { .. } | Phase::Gone { .. } => {}
        }
    }

    /// Resets the connections whose reset was deferred until their data was sent. Returns whether there were any.
    pub(super) fn finish_resets(&mut self) -> bool {
        let any = !self.resets.is_empty();
        for id in self.resets.drain(..) {
            self.stack.tcp_abort(self.now, id);
        }
        any
    }

    /// Creates a socket pair. Returns our end, the program's end, and the inode of the program's end.
    fn make_pair(&self, nonblocking: bool) -> io::Result<(OwnedFd, OwnedFd, u64)> {
        let Pair { ours, theirs, inode } = Pair::new(nonblocking)?;
        if self.budget.is_exhausted() {
            socket::buffers::Size::Small.apply(theirs.as_fd(), None);
        }
        Ok((ours, theirs, inode))
    }

    /// Number of sockets that the job has created so far.
    pub(super) fn sockets_made(&self) -> u64 {
        self.next_key
    }

    /// Returns the number of the stack that serves the thread's network namespace, creating it if needed. Returns
    /// `None` for a nested namespace with interfaces other than loopback, which is left to the kernel's TCP.
    fn stack_for(&mut self, thread: i32) -> Result<Option<u8>, i32> {
        let Some(network) = self.processes.own_network(thread) else { return Ok(Some(0)) };
        if let Some(number) = self.stack.number_of(network) {
            return Ok(Some(number));
        }
        if fds::processes::has_devices(thread) {
            return Ok(None);
        }
        self.place_stacks();
        let known = self.stack.number_of(network).map(Ok);
        let made = known.unwrap_or_else(|| self.stack.add(self.now, network)).map(Some);
        made.map_err(|error| {
            tracing::warn!(%error, "can't create a TCP stack for a nested network namespace");
            libc::ENOBUFS
        })
    }

    /// After a migration, finds the network namespace of each nested stack through the processes that hold its sockets.
    fn place_stacks(&mut self) {
        let unplaced = self.stack.unplaced();
        if unplaced.is_empty() {
            return;
        }
        let places = self.processes.scan();
        for socket in self.sockets.values() {
            let Some(number) = socket.id().map(SocketId::stack).filter(|number| unplaced.contains(number)) else {
                continue;
            };
            let inodes = [Some(socket.inode), socket.native.as_ref().map(|native| native.inode)];
            let holder = inodes.into_iter().flatten().find_map(|inode| places.get(&inode));
            if let Some(network) = holder.and_then(|&(process, _)| self.processes.own_network(process)) {
                self.stack.place(number, network);
            }
        }
    }

    fn new_key(&mut self) -> SocketKey {
        let key = SocketKey(self.next_key);
        self.next_key += 1;
        key
    }

    fn watch(&self, key: SocketKey, ours: &OwnedFd) -> io::Result<()> {
        watch(&self.epoll, key, ours.as_fd())
    }

    /// Reserves capacity for `count` more sockets.
    fn reserve(&mut self, count: usize) {
        self.sockets.reserve(count);
        self.by_id.reserve(count);
        self.by_inode.reserve(count);
    }

    fn insert(&mut self, key: SocketKey, socket: Socket) {
        self.by_inode.insert(socket.inode, key);
        if let Some(id) = socket.id() {
            self.by_id.insert(id, key);
        } else {
            self.gone.push_back(key);
        }
        self.sockets.insert(key, socket);
    }

    /// Forgets a socket; the caller closes the stack's socket.
    fn remove(&mut self, key: SocketKey) -> Option<Socket> {
        let socket = self.sockets.remove(&key)?;
        self.by_inode.remove(socket.inode, key);
        if let Some(native) = &socket.native {
            self.unregister(native);
        }
        if let Some(id) = socket.id() {
            self.by_id.remove(&id);
        }
        Some(socket)
    }

    /// Handles the last close of a socket that isn't connected.
    fn close(&mut self, key: SocketKey) {
        let Some(socket) = self.remove(key) else {
            return;
        };
        if let Phase::Listening { listener, .. } = &socket.phase {
            for &connection in &listener.returned {
                self.stack.tcp_abort(self.now, connection);
            }
            // Another listener may have the same address.
            self.sweep_soon();
        }
        if let Some(id) = socket.id() {
            self.stack.tcp_close(self.now, id);
        }
    }

    /// Closes our end of the pair and records how the socket terminated. The caller closes the stack's socket.
    fn set_gone(&mut self, key: SocketKey, ended: socket::Ended) {
        let Some(socket) = self.sockets.get_mut(&key) else {
            return;
        };
        if let Some(id) = socket.id() {
            let (local, peer) = self.stack.tcp_endpoints(id);
            socket.former_peer = peer;
            let pmtu = self.stack.tcp_info(self.now, id).pmtu;
            socket.path_mtu = (pmtu > 0).then_some(pmtu);
            socket.kept = Some(Box::new(self.stack.tcp_options(id).clone()));
            self.by_id.remove(&id);
            socket.phase = Phase::Gone { local, ended };
            if ended == socket::Ended::NotConnected {
                socket.forget_connection();
            }
            self.gone.push_back(key);
        }
        while self.gone.len() > GONE_MAX {
            if let Some(oldest) = self.gone.pop_front()
                && matches!(self.sockets.get(&oldest), Some(Socket { phase: Phase::Gone { .. }, native: None, .. }))
            {
                self.remove(oldest);
            }
        }
    }

    /// Duplicates the program's end from any process of the job. Returns `None` if no process has it open.
    fn program_end(&mut self, key: SocketKey) -> Option<OwnedFd> {
        let socket = self.sockets.get(&key)?;
        if let Some(native) = &socket.native {
            return native.pair_end.try_clone().ok();
        }
        let inode = socket.inode;
        if let Some(end) = socket.seen_at.and_then(|place| self.duplicate_checked(place, inode)) {
            return Some(end);
        }
        // Cache the location of every socket found, so that the next search needs no scan.
        for (inode, place) in self.processes.scan() {
            if let Some(socket) = self.by_inode.open(inode).and_then(|key| self.sockets.get_mut(&key)) {
                socket.seen_at = Some(place);
            }
        }
        let place = self.sockets.get(&key)?.seen_at?;
        self.duplicate_checked(place, inode)
    }

    fn duplicate_checked(&mut self, (process, number): (i32, i32), inode: u64) -> Option<OwnedFd> {
        let end = self.processes.duplicate(process, number).ok()?;
        (unix::inode(end.as_fd()).ok()? == inode).then_some(end)
    }

    /// The local and remote address of a socket.
    fn endpoints(&self, socket: &Socket) -> (Option<SocketAddr>, Option<SocketAddr>) {
        match &socket.phase {
            Phase::Gone { local, .. } => (*local, None),
            _ => socket.id().map_or((None, None), |id| self.stack.tcp_endpoints(id)),
        }
    }

    /// Describes all sockets: first those that programs hold, then unaccepted and orphaned connections.
    pub(super) fn describe(&mut self) -> Vec<SocketDescription> {
        self.stack.refresh_all();
        // No event reports the close of a terminated socket.
        let open = std::cell::LazyCell::new(|| self.processes.scan());
        let is_held =
            |socket: &Socket| socket.id().is_some() || socket.native.is_some() || open.contains_key(&socket.inode);
        let mut held: Vec<_> = self.sockets.iter().filter(|(_, socket)| is_held(socket)).collect();
        held.sort_unstable_by_key(|(key, _)| **key);
        let known: HashSet<SocketId> = held.iter().filter_map(|(_, socket)| socket.id()).collect();
        let programs = held.iter().map(|(key, socket)| {
            let (local, remote) = self.endpoints(socket);
            let described = socket.id().map(|id| self.describe_in_stack(id));
            let described = described.unwrap_or_else(|| SocketDescription::closed(local, remote));
            let native = socket.native.as_ref().and_then(|native| native.sole_inode());
            SocketDescription { key: Some(**key), inode: native.or(Some(socket.inode)), ..described }
        });
        let others =
            self.stack.sockets().into_iter().filter(|id| !known.contains(id)).map(|id| self.describe_in_stack(id));
        programs.chain(others).collect()
    }

    fn describe_in_stack(&self, id: SocketId) -> SocketDescription {
        let (local, remote) = self.stack.tcp_endpoints(id);
        let status = self.stack.status(id);
        let info = self.stack.tcp_info(self.now, id);
        let backlog = usize::try_from(info.sacked).unwrap_or(usize::MAX);
        let (receive_queue, send_queue) = match status.state {
            State::Listen => (status.acceptable, backlog),
            _ => (status.readable, status.unsent + status.unacked),
        };
        let tcp = remote.is_some().then(|| TcpDetail::from(&info));
        let state = state_name(status.state).to_owned();
        SocketDescription { state, receive_queue, send_queue, tcp, ..SocketDescription::closed(local, remote) }
    }

    /// Whether all data has been acknowledged, and with `awaits_fins` each FIN. Call this only after the job has exited.
    pub(super) fn is_quiet(&mut self, awaits_fins: bool) -> bool {
        self.sweep();
        // A closed socket stays in the map while its data waits for space in the stack.
        let leaving = |socket: &Socket| socket.end().is_some_and(|end| end.hung_up);
        if !self.queue.is_empty() || !self.resets.is_empty() || self.sockets.values().any(leaving) {
            return false;
        }
        match self.stack.as_remote() {
            Some(remote) => remote.finish(),
            None => !self.stack.sockets().into_iter().any(|id| is_busy(&self.stack.status(id), awaits_fins)),
        }
    }

    /// The IDs of the stack's sockets that programs hold.
    pub(super) fn ids(&self) -> Vec<SocketId> {
        let returned = self.sockets.values().flat_map(|socket| match &socket.phase {
            Phase::Listening { listener, .. } => listener.returned.iter().copied().collect(),
            _ => Vec::new(),
        });
        self.by_id.keys().copied().chain(returned).collect()
    }

    /// Drops all pairs after the processes have migrated away. The sockets stay in the stack.
    pub(super) fn leave(&mut self) {
        self.hooked = options::hooked_options::HookedOptions::default();
        self.sockets.clear();
        self.by_inode = DescriptorKeys::default();
        self.by_id.clear();
        self.natives.iter_mut().for_each(Natives::clear);
        self.queue.clear();
        self.queued.clear();
        self.gone.clear();
        self.deadlines.clear();
    }

    /// The map from the inode of each program's end to its socket key.
    pub(super) fn descriptor_keys(&self) -> DescriptorKeys {
        self.by_inode.clone()
    }
}

/// Whether a socket of the stack has unsent or unacknowledged bytes, or a FIN that is awaited.
pub(super) fn is_busy(status: &netstack::Status, awaits_fin: bool) -> bool {
    let closing = matches!(status.state, State::FinWait1 | State::Closing | State::LastAck);
    // `unacked` counts the FIN.
    status.unsent > 0 || status.unacked > usize::from(closing) || closing && awaits_fin
}

/// Names of states as ss(8) prints them.
pub(super) fn state_name(state: State) -> &'static str {
    match state {
        State::Closed => "UNCONN",
        State::Listen => "LISTEN",
        State::SynSent => "SYN-SENT",
        State::SynReceived => "SYN-RECV",
        State::Established => "ESTAB",
        State::FinWait1 => "FIN-WAIT-1",
        State::FinWait2 => "FIN-WAIT-2",
        State::CloseWait => "CLOSE-WAIT",
        State::Closing => "CLOSING",
        State::LastAck => "LAST-ACK",
        State::TimeWait => "TIME-WAIT",
    }
}

/// The errno that a program gets for an error of the stack.
fn errno(error: SocketError) -> i32 {
    match error {
        SocketError::AddressInUse => libc::EADDRINUSE,
        SocketError::AddressNotAvailable => libc::EADDRNOTAVAIL,
        SocketError::ConnectionRefused => libc::ECONNREFUSED,
        SocketError::ConnectionReset => libc::ECONNRESET,
        SocketError::TimedOut => libc::ETIMEDOUT,
        SocketError::HostUnreachable => libc::EHOSTUNREACH,
        SocketError::NetworkUnreachable => libc::ENETUNREACH,
        SocketError::BrokenPipe => libc::EPIPE,
        SocketError::NotConnected => libc::ENOTCONN,
        SocketError::IsConnected => libc::EISCONN,
        SocketError::AlreadyInProgress => libc::EALREADY,
        SocketError::InvalidArgument => libc::EINVAL,
        SocketError::MessageTooLong => libc::EMSGSIZE,
        SocketError::Protocol => libc::EPROTO,
        SocketError::ProtocolNotAvailable => libc::ENOPROTOOPT,
        SocketError::AddressFamily => libc::EAFNOSUPPORT,
        SocketError::NoSuchSocket => libc::EBADF,
        SocketError::NoBuffers => libc::ENOBUFS,
    }
}
