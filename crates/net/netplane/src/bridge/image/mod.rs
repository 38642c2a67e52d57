//! Freeze and thaw of the programs' sockets.
//!
//! While the job is paused, the data queued in the pairs is copied in both directions without being consumed. An
//! aborted migration therefore has nothing to undo, and a full stack stays within its limits however often the job
//! migrates. Blocked calls are dropped: stopping their threads cancelled them, and the kernel restarts them.
//!
//! If a program closed a socket whose data still waits for space in the stack, no process receives the program's end
//! that the thaw creates. That end is dropped, which closes the socket again after the queued data.
//!
//! A thaw recreates each pair with the same content and state, so that programs see no difference.
//!
//! `queued_data` reads and fills the pairs. `pair_pool` and `prepared` are what a target builds during pre-copy.

pub(crate) mod pair_pool;
pub(super) mod portable;
pub(crate) mod prepared;
pub(super) mod progress;
mod queued_data;
pub(super) mod queues;

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::io::IoSlice;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::rc::Rc;

use netstack::{SocketCopy, SocketId, TcpOptions};
use rustc_hash::{FxHashMap, FxHashSet};
use serde::{Deserialize, Serialize};
use sys::fd::epoll::Epoll;
use sys::process::seccomp::Listener;
use sys::socket::unix::{self, Half};
use sys::{fd, socket};

use self::prepared::{Prepared, Reserved};
use self::progress::Progress;
use self::queued_data::{QueuedData, peek, peek_from_start, write_queued};
use self::queues::{Copied, OmittedPair};
use super::Bridge;
use super::calls::connect::fill_up;
use super::native::NativeImage;
use super::sockaddr::Family;
use super::socket::buffers::{Buffer, Size};
use super::socket::{BridgeOptions, Connected, Connecting, End, Ended, Listening, Phase, Socket, Undelivered};
use crate::error::NetError;
use crate::freeze::Freeze;
use crate::queues::Update;
use crate::stack::Stack;
use api::sockets::SocketKey;

/// A kernel socket with less data is writable, whatever its `SO_SNDBUF`.
const BACKLOG_BYTES: usize = 1024;

/// The bridge's state, without the stack's.
#[derive(Clone, Debug)]
pub struct BridgeImage {
    pub(crate) next_key: u64,
    pub(crate) sockets: Vec<SocketImage>,
    /// Sockets that are omitted because they haven't changed since pre-copy.
    pub(crate) precopied: Vec<SocketKey>,
    /// The data that was queued after the last round of pre-copy.
    pub(crate) queue_updates: Vec<Update>,
    /// The changes of those omitted sockets that have only carried data. Only the kernel engine makes and takes them.
    pub(crate) progress: Vec<Progress>,
}

/// The bridge's state of one socket.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct SocketImage {
    key: SocketKey,
    family: Family,
    phase: PhaseImage,
    options: BridgeOptions,
    undelivered: Option<Undelivered>,
    error: Option<i32>,
    /// [`Socket::kept`]
    kept: Option<Box<TcpOptions>>,
    bound: bool,
    shut_write: bool,
    shut_read: bool,
    /// [`Socket::former_port`]
    #[serde(default)]
    former_port: u16,
    /// [`Socket::former_peer`]
    #[serde(default, skip_serializing_if = "Option::is_none")]
    former_peer: Option<SocketAddr>,
    /// [`Socket::path_mtu`]
    #[serde(default)]
    path_mtu: Option<u32>,
    /// Bytes in the program's end that the program hasn't read yet.
    #[serde(with = "serde_bytes")]
    unread: Vec<u8>,
    /// Bytes written by the program that the stack hasn't accepted yet.
    #[serde(with = "serde_bytes")]
    written: Vec<u8>,
    /// Index of the urgent byte in `unread`.
    unread_mark: Option<usize>,
    /// Index of the urgent byte in `written`.
    written_mark: Option<usize>,
    /// The native socket of the processes that haven't used the pair yet.
    #[serde(default)]
    native: Option<NativeImage>,
    #[serde(default, skip_serializing_if = "OmittedPair::is_empty")]
    omitted: OmittedPair,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum PhaseImage {
    Idle { id: SocketId },
    Listening { id: SocketId, returned: Vec<SocketId> },
    Connecting { id: SocketId, filled: bool },
    Connected { id: SocketId, reported: bool, end_passed: bool, finished: bool },
    Gone { local: Option<SocketAddr>, ended: Ended, error_pending: bool },
}

/// Maps socket inodes to a (PID, fd) in the job. Filled by a scan of /proc on first use.
#[derive(Default)]
struct SocketLocations(OnceCell<FxHashMap<u64, (i32, i32)>>);

impl Bridge {
    /// Handles all pending work and returns the bridge's image. The job must be paused, its connections must have been
    /// recalled from the workers, and all epoll events must have been passed to the bridge.
    ///
    /// Also returns the queues that the stack's image must omit.
    pub(crate) fn freeze(&mut self, freeze: &mut Freeze) -> Result<(BridgeImage, Copied), NetError> {
        let check_time = |freeze: &Freeze| freeze.check_time().map_err(NetError::io("freeze the sockets"));
        self.take_hooked_options();
        self.sweep();
        if !freeze.changed_only {
            self.sockets.reset_precopied();
        }
        let keys = self.changed_keys();
        for &key in &keys {
            self.enqueue(key);
        }
        while self.has_work() {
            check_time(freeze)?;
            self.serve();
        }
        self.finish_resets();
        for &key in &keys {
            self.forget_calls(key);
        }
        self.deadlines.clear();
        self.pending_peeks.clear();
        let places = SocketLocations::default();
        self.drop_closed(&places);
        let mut copied = Copied::default();
        for id in self.changed_sockets() {
            check_time(freeze)?;
            let Some(ledger) = &mut freeze.ledger else { break };
            self.copy_queues(id, ledger, &mut copied);
        }
        // Serving one socket may have changed another.
        let keys = self.changed_keys();
        let precopied = Vec::from_iter(self.sockets.precopied().keys().copied());
        self.verify(&precopied, &places)?;
        let image = |key| {
            check_time(freeze)?;
            self.image(key, &places, copied.in_pairs.remove(&key).unwrap_or_default())
        };
        let sockets = keys.into_iter().map(image).collect::<Result<Vec<_>, _>>()?;
        let image = BridgeImage {
            progress: Vec::new(),
            next_key: self.next_key,
            sockets: sockets.into_iter().flatten().collect(),
            precopied,
            queue_updates: Vec::new(),
        };
        Ok((image, copied))
    }

    /// Returns images of the sockets in `keys` that have no data queued in the stack or the pair, and marks them as
    /// pre-copied.
    pub(crate) fn precopy(&mut self, keys: &[SocketKey]) -> (Vec<SocketCopy>, Vec<SocketImage>) {
        let (mut copies, mut images) = (Vec::new(), Vec::new());
        for &key in keys {
            let Some(socket) = self.sockets.get(&key).filter(|socket| is_empty(socket)) else { continue };
            let Some(id) = socket.id().filter(|_| !self.queued.contains(&key)) else { continue };
            let Some(copy) = self.stack.precopy(id) else { continue };
            let image = socket_image(key, socket, false, QueuedData::default(), QueuedData::default());
            if let Some(sent) = &mut self.sent_copies {
                sent.insert(key, (copy.clone(), image.clone()));
            }
            copies.push(copy);
            self.sockets.mark_precopied(key, id);
            images.push(image);
        }
        (copies, images)
    }

    /// Compares the sockets that count as unchanged with their pre-copied images, if that was requested.
    fn verify(&mut self, unchanged: &[SocketKey], places: &SocketLocations) -> Result<(), NetError> {
        let Some(sent) = self.sent_copies.take() else { return Ok(()) };
        let encode = |copy: Option<&SocketCopy>| codec::to_vec(copy?).ok();
        for &key in unchanged {
            let copy = self.sockets.get(&key).and_then(Socket::id).and_then(|id| self.stack.precopy(id));
            let (sent_copy, sent_image) = sent.get(&key).map(|(copy, image)| (copy, image)).unzip();
            if encode(copy.as_ref()) != encode(sent_copy)
                || self.image(key, places, OmittedPair::default())?.as_ref() != sent_image
            {
                return Err(NetError::Corrupt(format!("socket {key} has changed unnoticed since it was pre-copied")));
            }
        }
        Ok(())
    }

    /// Forgets which sockets were pre-copied.
    pub(crate) fn reset_precopied(&mut self) {
        self.sockets.reset_precopied();
        self.stack.reset_precopied();
    }

    /// The sockets that may have changed since pre-copy. The pairs needn't be inspected: received data would have
    /// modified the stack's socket, and a write by the program would have caused an event.
    fn changed_keys(&mut self) -> Vec<SocketKey> {
        self.sockets.retain_precopied(|key, id| self.stack.is_unchanged(id) && !self.queued.contains(&key));
        self.sockets.changed()
    }

    fn forget_calls(&mut self, key: SocketKey) {
        match self.sockets.get_mut(&key).map(|socket| &mut socket.phase) {
            Some(Phase::Listening { listener, .. }) => listener.waiters.clear(),
            Some(Phase::Connecting { connecting, .. }) => connecting.waiters.clear(),
            _ => {}
        }
    }

    /// Removes terminated sockets that no process has open.
    fn drop_closed(&mut self, places: &SocketLocations) {
        let gone: Vec<SocketKey> = self.gone.drain(..).collect();
        for key in gone {
            let Some(Socket { phase: Phase::Gone { .. }, native, inode, .. }) = self.sockets.get(&key) else {
                continue;
            };
            if native.is_some() || places.get(self, *inode).is_some() {
                self.gone.push_back(key);
            } else {
                self.remove(key);
            }
        }
    }

    fn image(
        &mut self,
        key: SocketKey,
        places: &SocketLocations,
        omitted: OmittedPair,
    ) -> Result<Option<SocketImage>, NetError> {
        let Some(socket) = self.sockets.get(&key) else {
            return Ok(None);
        };
        let inode = socket.inode;
        // Locating the program's end is expensive, so do it only if the socket has unread data.
        let waits = match &socket.phase {
            Phase::Connected { end, .. } if omitted.unread == 0 => {
                socket::send_memory(end.fd.as_fd()).map_err(NetError::io("query the unread bytes of a socket pair"))?
                    > 0
            }
            Phase::Gone { .. } => true,
            _ => false,
        };
        let mut unread = QueuedData::default();
        let mut error_pending = false;
        let mut peek_offset = socket.options.peek_offset;
        if waits {
            let program_end = match self.seen(key) {
                Some(end) => Some(end),
                None => places.get(self, inode).and_then(|place| self.duplicate_checked(place, inode)),
            };
            let program_end = program_end.ok_or(NetError::Unreachable { key, inode })?;
            unread = match &mut peek_offset {
                Some(offset) => peek_from_start(program_end.as_fd(), offset)?,
                None => peek(program_end.as_fd())?,
            };
            error_pending = unix::has_error(program_end.as_fd());
        }
        let Some(socket) = self.sockets.get(&key) else {
            return Ok(None);
        };
        // Some errors are pending only on the native socket.
        let left = socket.native.is_some() && matches!(socket.phase, Phase::Gone { .. });
        let left = left.then(|| self.native_end(key)).flatten().is_some_and(|end| unix::has_error(end.as_fd()));
        let Some(socket) = self.sockets.get(&key) else {
            return Ok(None);
        };
        let written = match &socket.phase {
            Phase::Connecting { end, connecting, .. } if connecting.fill == 0 => peek(end.fd.as_fd())?,
            Phase::Connected { end, connected, .. } if !connected.finished && omitted.written == 0 => {
                peek(end.fd.as_fd())?
            }
            _ => QueuedData::default(),
        };
        let mut image = socket_image(key, socket, error_pending, unread, written);
        (image.options.peek_offset, image.omitted) = (peek_offset, omitted);
        if left {
            let refused = matches!(socket.phase, Phase::Gone { ended: Ended::Failed, .. });
            image.error = image.error.or(Some(if refused { libc::ECONNREFUSED } else { libc::ECONNRESET }));
        }
        Ok(Some(image))
    }

    fn seen(&mut self, key: SocketKey) -> Option<OwnedFd> {
        let socket = self.sockets.get(&key)?;
        if let Some(native) = &socket.native {
            return native.pair_end.try_clone().ok();
        }
        let (place, inode) = (socket.seen_at?, socket.inode);
        self.duplicate_checked(place, inode)
    }

    /// Rebuilds a bridge from an image, using the `prepared` pairs where possible. Also returns the programs' ends
    /// of all other pairs.
    pub(crate) fn thaw(
        stack: Stack,
        mut image: BridgeImage,
        listener: Listener,
        epoll: Rc<Epoll>,
        init_pid: Option<i32>,
        mut prepared: Prepared,
    ) -> Result<(Bridge, BTreeMap<SocketKey, OwnedFd>), NetError> {
        let mut bridge = Bridge::new(stack, listener, epoll, init_pid);
        let mut programs_ends = BTreeMap::new();
        bridge.next_key = image.next_key;
        image.check_filled()?;
        prepared.reconcile(&mut image)?;
        let Prepared { mut pairs, sockets, by_inode, by_id, images: _ } = prepared;
        (bridge.sockets, bridge.by_inode, bridge.by_id) = (sockets, by_inode, by_id);
        bridge.reserve(image.sockets.len());
        let known: FxHashSet<SocketId> = bridge.stack.sockets().into_iter().collect();
        let mut early = bridge.sockets.precopied().iter();
        if let Some((key, _)) = early.find(|(key, id)| key.0 >= image.next_key || !known.contains(id)) {
            return Err(NetError::Corrupt(format!("the pre-copied socket {key} is out of range or not in the stack")));
        }
        for socket in image.sockets {
            let key = socket.key;
            let native = socket.native;
            if native.is_some_and(|native| native.key.0 >= image.next_key) {
                return Err(NetError::Corrupt(format!("the native socket of {key} is out of range")));
            }
            if key.0 >= image.next_key || bridge.sockets.contains_key(&key) {
                return Err(NetError::Corrupt(format!("socket {key} occurs twice or out of range")));
            }
            if let Some(id) = socket.phase.ids().find(|id| !known.contains(id)) {
                return Err(NetError::Corrupt(format!("socket {key} refers to {id:?}, which the stack doesn't have")));
            }
            let end = bridge.thaw_socket(socket, pairs.remove(&key)).map_err(NetError::io("rebuild a socket pair"))?;
            if let Some(end) = end {
                if let Some(native) = native {
                    let pair_end = end.try_clone().map_err(NetError::io("duplicate the end of a socket pair"))?;
                    // If no native socket can be created, its processes get the pair's end.
                    let (Ok(end) | Err(end)) = bridge.make_native(key, Some(native), pair_end);
                    programs_ends.insert(native.key, end);
                    bridge.signal(key);
                }
                programs_ends.insert(key, end);
            }
        }
        Ok((bridge, programs_ends))
    }

    /// Rebuilds one socket. Returns the program's end, or `None` if `reserved` was used, whose other end is already
    /// installed in the process.
    fn thaw_socket(&mut self, mut image: SocketImage, reserved: Option<Reserved>) -> std::io::Result<Option<OwnedFd>> {
        if let Some(reserved) = reserved
            && let PhaseImage::Connected { id, reported, end_passed, finished } = image.phase
            && image.fits_reserved_pair(self.stack.tcp_options(id))
            && let is_writing = (!image.written.is_empty() || self.has_backlog(id))
            && let theirs =
                reserved.place.filter(|_| is_writing).and_then(|at| self.duplicate_checked(at, reserved.inode))
            && theirs.is_some() == is_writing
        {
            let written = QueuedData { bytes: std::mem::take(&mut image.written), mark: image.written_mark };
            theirs.iter().try_for_each(|theirs| write_queued(theirs.as_fd(), &written))?;
            let unread = QueuedData { bytes: std::mem::take(&mut image.unread), mark: image.unread_mark };
            write_queued(reserved.ours.as_fd(), &unread)?;
            if end_passed {
                unix::shutdown(reserved.ours.as_fd(), Half::Write)?;
            }
            let key = image.key;
            let mut socket = image.into_connection(id, Connected { reported, end_passed, finished }, reserved);
            self.note_queued(&mut socket, theirs.as_ref().map(AsFd::as_fd), &unread, &written);
            self.insert(key, socket);
            return Ok(None);
        }
        let SocketImage {
            key,
            family,
            phase,
            options,
            undelivered,
            error,
            kept,
            bound,
            shut_write,
            shut_read,
            former_port,
            former_peer,
            path_mtu,
            unread,
            written,
            unread_mark,
            written_mark,
            native: _,
            omitted: _,
        } = image;
        let unread = QueuedData { bytes: unread, mark: unread_mark };
        let written = QueuedData { bytes: written, mark: written_mark };
        let (ours, theirs, inode) = self.make_pair(false)?;
        options.apply(theirs.as_fd());
        self.watch(key, &ours)?;
        write_queued(ours.as_fd(), &unread)?;
        write_queued(theirs.as_fd(), &written)?;
        let phase = match phase {
            PhaseImage::Idle { id } => Phase::Idle { id, end: End::new(ours) },
            PhaseImage::Listening { id, returned } => {
                fill_up(theirs.as_fd());
                self.list_soon(key);
                let listener = Listening { returned: returned.into(), ..Listening::default() };
                Phase::Listening { id, end: End::new(ours), listener }
            }
            PhaseImage::Connecting { id, filled } => {
                let fill = if filled { fill_up(theirs.as_fd()) } else { 0 };
                Phase::Connecting { id, end: End::new(ours), connecting: Connecting { fill, ..Connecting::default() } }
            }
            PhaseImage::Connected { id, reported, end_passed, finished } => {
                if end_passed {
                    unix::shutdown(ours.as_fd(), Half::Write)?;
                }
                if shut_write {
                    unix::shutdown(theirs.as_fd(), Half::Write)?;
                }
                if shut_read {
                    unix::shutdown(theirs.as_fd(), Half::Read)?;
                }
                let connected = Connected { reported, end_passed, finished };
                Phase::Connected { id, end: End::new(ours), connected }
            }
            PhaseImage::Gone { local, ended, error_pending } => {
                if error_pending {
                    // This byte is unread when our end is closed, which causes the error.
                    unix::send(theirs.as_fd(), &[IoSlice::new(b"x")])?;
                }
                drop(ours);
                Phase::Gone { local, ended }
            }
        };
        let mut socket = Socket::new(family, inode, phase);
        socket.options = options;
        socket.id().into_iter().for_each(|id| socket.options.impose(&mut self.stack, id));
        socket.undelivered = undelivered;
        socket.error = error;
        socket.kept = kept;
        socket.bound = bound;
        socket.shut_write = shut_write;
        socket.shut_read = shut_read;
        socket.former_port = former_port;
        socket.former_peer = former_peer;
        socket.path_mtu = path_mtu;
        if shut_read && shut_write {
            self.watch_for_close(key, theirs.as_fd());
        }
        self.size_pair(&socket, theirs.as_fd());
        self.note_queued(&mut socket, Some(theirs.as_fd()), &unread, &written);
        self.insert(key, socket);
        self.signal(key);
        Ok(Some(theirs))
    }

    /// Whether a connection has so much to send that its program may be waiting for room.
    fn has_backlog(&self, id: SocketId) -> bool {
        let status = self.stack.status(id);
        status.unsent + status.unacked >= BACKLOG_BYTES
    }

    /// Adapts a thawed socket to the data that was written into its pair.
    fn note_queued(
        &self,
        socket: &mut Socket,
        theirs: Option<BorrowedFd<'_>>,
        unread: &QueuedData,
        written: &QueuedData,
    ) {
        let is_connected = matches!(socket.phase, Phase::Connected { .. });
        let (Some(id), Some(end)) = (socket.id(), socket.end_mut()) else { return };
        let options = self.stack.tcp_options(id);
        (end.marks, end.has_written_urgent) = (written.mark.is_some(), unread.mark.is_some());
        if !unread.bytes.is_empty() {
            // It grows again if the budget allows. Otherwise each migration would let the pair take more.
            end.to_program = Buffer::new(Size::Small);
            end.to_program.size.apply(end.fd.as_fd(), options.receive_buffer);
            end.to_program.measure_unread(end.fd.as_fd(), &self.budget);
        }
        if let Some(theirs) = theirs.filter(|_| is_connected && (!written.bytes.is_empty() || self.has_backlog(id))) {
            let is_full = self.stack.status(id).send_space == 0 && !self.stack.is_looped(id);
            end.from_program = Buffer::new(if is_full { Size::Minimal } else { Size::Default });
            // This also wakes a writer whose full kernel socket has become an empty pair.
            end.from_program.size.apply(theirs, options.send_buffer);
        }
    }

    /// Applies the program's SO_SNDBUF and SO_RCVBUF to the pair.
    pub(super) fn size_pair(&self, socket: &Socket, program_end: BorrowedFd<'_>) {
        let (Some(id), Some(end)) = (socket.id(), socket.end()) else {
            return;
        };
        let options = self.stack.tcp_options(id);
        if let Some(bytes) = options.send_buffer
            && !matches!(socket.phase, Phase::Connecting { .. } | Phase::Listening { .. })
        {
            Size::Default.apply(program_end, Some(bytes));
        }
        if let Some(bytes) = options.receive_buffer {
            Size::Default.apply(end.fd.as_fd(), Some(bytes));
        }
    }
}

impl BridgeImage {
    /// Adds the pre-copied sockets that were omitted from the image. If a pool has some of them, the thaw adds those.
    pub(crate) fn complete(&mut self, mut precopied: Vec<SocketImage>, has_pool: bool) -> Result<(), NetError> {
        if has_pool && precopied.is_empty() {
            return Ok(());
        }
        // The copies stay where they are: moving thousands to new memory would take milliseconds.
        let mut omitted: FxHashSet<SocketKey> = std::mem::take(&mut self.precopied).into_iter().collect();
        precopied.retain(|image| omitted.remove(&image.key));
        if let Some(key) = omitted.iter().next().filter(|_| !has_pool) {
            return Err(NetError::Corrupt(format!("socket {key} was never copied")));
        }
        self.precopied.extend(omitted);
        precopied.append(&mut self.sockets);
        self.sockets = precopied;
        Ok(())
    }
}

impl Prepared {
    /// Whether a socket has a pair here, or had one when it was pre-copied.
    pub(crate) fn knows(&self, key: SocketKey) -> bool {
        self.pairs.contains_key(&key) || self.sockets.contains_key(&key) || self.images.contains_key(&key)
    }

    /// Builds a pre-copied connection if that leaves its pair untouched, and otherwise keeps its image.
    pub(crate) fn thaw(&mut self, image: SocketImage, copy: &SocketCopy) {
        let key = image.key;
        self.revert(key);
        self.images.remove(&key);
        if let PhaseImage::Connected { id, reported, end_passed: end_passed @ false, finished } = image.phase
            && id == copy.id()
            && image.unread.is_empty()
            && image.written.is_empty()
            && image.fits_reserved_pair(copy.options())
            && let Some(reserved) = self.pairs.remove(&key)
        {
            self.insert(key, id, image.into_connection(id, Connected { reported, end_passed, finished }, reserved));
        } else {
            self.images.insert(key, image);
        }
    }

    /// Drops the pairs for which `is_kept` returns `false`. Their connections become images again.
    pub(super) fn retain(&mut self, is_kept: impl Fn(SocketKey) -> bool) {
        for key in Vec::from_iter(self.sockets.precopied().keys().copied().filter(|key| !is_kept(*key))) {
            let image = socket_image(key, &self.sockets[&key], false, QueuedData::default(), QueuedData::default());
            self.images.insert(key, image);
            self.revert(key);
        }
        self.pairs.retain(|key, _| is_kept(*key));
    }

    /// Reverts the connections that have changed, and adds the other omitted sockets to the image.
    fn reconcile(&mut self, image: &mut BridgeImage) -> Result<(), NetError> {
        let mut changed = self.sockets.precopied().clone();
        for key in image.precopied.drain(..).filter(|key| changed.remove(key).is_none()) {
            let missing = || NetError::Corrupt(format!("socket {key} was never copied"));
            image.sockets.push(self.images.remove(&key).ok_or_else(missing)?);
        }
        changed.into_keys().for_each(|key| self.revert(key));
        Ok(())
    }
}

impl SocketImage {
    /// Whether a connected socket needs no setting on its program's end, like most.
    fn fits_reserved_pair(&self, options: &TcpOptions) -> bool {
        let is_default = options.send_buffer.is_none() && options.receive_buffer.is_none();
        is_default && self.native.is_none() && !self.shut_write && !self.shut_read && self.options.is_in_bridge_only()
    }

    /// Builds such a socket, without its queued data.
    fn into_connection(self, id: SocketId, connected: Connected, Reserved { ours, inode, place }: Reserved) -> Socket {
        let mut socket = Socket::new(self.family, inode, Phase::Connected { id, end: End::new(ours), connected });
        socket.options = self.options;
        socket.undelivered = self.undelivered;
        socket.error = self.error;
        socket.bound = self.bound;
        socket.seen_at = place;
        socket
    }

    /// The socket's key.
    pub(crate) fn key(&self) -> SocketKey {
        self.key
    }
}

/// Whether a socket is connected, and no event at our end of its pair waits to be handled.
pub(super) fn has_no_pending_events(socket: &Socket) -> bool {
    let Phase::Connected { end, .. } = &socket.phase else { return false };
    end.writable && !end.readable && !end.read_hung_up && !end.hung_up
}

/// Whether a socket has no pending events and no data in its pair. Only our end is queried, because the program may be
/// using its own.
fn is_empty(socket: &Socket) -> bool {
    has_no_pending_events(socket)
        && socket.end().is_some_and(|end| {
            let fd = end.fd.as_fd();
            matches!(socket::send_memory(fd), Ok(0)) && matches!(fd::bytes_waiting(fd), Ok(0))
        })
}

fn socket_image(
    key: SocketKey,
    socket: &Socket,
    error_pending: bool,
    unread: QueuedData,
    written: QueuedData,
) -> SocketImage {
    // A shutdown(2) that was interrupted before it reached the pair will be restarted.
    let is_writing =
        matches!(&socket.phase, Phase::Connected { end, connected, .. } if !end.read_hung_up && !connected.finished);
    SocketImage {
        key,
        family: socket.family,
        phase: phase_image(&socket.phase, error_pending),
        options: socket.options.clone(),
        undelivered: socket.undelivered,
        error: socket.error,
        kept: socket.kept.clone(),
        bound: socket.bound,
        shut_write: socket.shut_write && !is_writing,
        shut_read: socket.shut_read,
        former_port: socket.former_port,
        former_peer: socket.former_peer,
        path_mtu: socket.path_mtu,
        unread: unread.bytes,
        written: written.bytes,
        unread_mark: unread.mark,
        written_mark: written.mark,
        native: socket.native.as_ref().map(|native| native.image()),
        omitted: OmittedPair::default(),
    }
}

impl SocketLocations {
    fn get(&self, bridge: &Bridge, inode: u64) -> Option<(i32, i32)> {
        self.0.get_or_init(|| bridge.processes.scan()).get(&inode).copied()
    }
}

impl PhaseImage {
    /// The stack's sockets that belong to this phase.
    fn ids(&self) -> impl Iterator<Item = SocketId> + '_ {
        let (id, returned) = match self {
            PhaseImage::Idle { id } | PhaseImage::Connecting { id, .. } | PhaseImage::Connected { id, .. } => {
                (Some(*id), &[][..])
            }
            PhaseImage::Listening { id, returned } => (Some(*id), &returned[..]),
            PhaseImage::Gone { .. } => (None, &[][..]),
        };
        id.into_iter().chain(returned.iter().copied())
    }
}

fn phase_image(phase: &Phase, error_pending: bool) -> PhaseImage {
    match phase {
        Phase::Idle { id, end: _ } => PhaseImage::Idle { id: *id },
        Phase::Listening { id, end: _, listener } => {
            // `signalled` isn't saved: the thaw derives it from the length of the accept queue.
            let Listening { signalled: _, waiters: _, returned, stand_in: _ } = listener;
            PhaseImage::Listening { id: *id, returned: returned.iter().copied().collect() }
        }
        Phase::Connecting { id, end: _, connecting } => {
            let Connecting { fill, waiters: _ } = connecting;
            PhaseImage::Connecting { id: *id, filled: *fill > 0 }
        }
        Phase::Connected { id, end: _, connected } => {
            let Connected { reported, end_passed, finished } = connected;
            PhaseImage::Connected { id: *id, reported: *reported, end_passed: *end_passed, finished: *finished }
        }
        Phase::Delegated { .. } => unreachable!("delegated sockets are recalled before a freeze, and never pre-copied"),
        Phase::Gone { local, ended } => PhaseImage::Gone { local: *local, ended: *ended, error_pending },
    }
}
