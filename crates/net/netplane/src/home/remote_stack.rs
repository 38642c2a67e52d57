//! A proxy for a stack that runs on the job's home node: the process's end of the relay connection.
//!
//! Data and closes are sent asynchronously. A call with a result blocks for one round trip. Received data is only a
//! copy: the home's stack holds it until it is delivered to the program. It therefore needn't be transferred when the
//! process migrates again, and the receive window follows the program's reads.
//!
//! If the relay connection is lost, the program sees every connection as reset, and calls fail with ENETUNREACH.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::time::{Duration, Instant as Time};

use netstack::{Reuse, Shutdown, SocketError, SocketId, State, Status, TcpInfo, TcpOption, TcpOptions};
use serde::{Deserialize, Serialize};
use sys::fd::epoll::{Epoll, Interest};
use sys::net::tun;

use super::connection::HomeConnection;
use super::frame::{Call, DATA_MAX, Frame, Report, Response, SocketImage, SocketSnapshot};
use super::relay::{PACKETS_MAX, Packet, Relay};
use super::state::RelayStats;
use crate::error::NetError;

type Result<T> = std::result::Result<T, SocketError>;

/// How long to wait for a response, while the connection carries nothing, before the home node is considered lost. This detects a crashed machine.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum bytes read from the relay connection before sockets are served.
const READ_BYTES_PER_ROUND: usize = 4 << 20;

/// The saved state of a job's home-routed sockets, as the target of a migration needs it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RemoteStackImage {
    sockets: Vec<SocketImage>,
    /// The sequence number of the first relayed non-TCP packet that the job's kernel hasn't received.
    packet: u64,
}

impl RemoteStackImage {
    /// The sequence number of the first relayed non-TCP packet that the job's kernel hasn't received.
    #[must_use]
    pub fn packet(&self) -> u64 {
        self.packet
    }

    pub(crate) fn of_stack(stack: &netstack::Stack, ids: impl Iterator<Item = SocketId>) -> RemoteStackImage {
        RemoteStackImage { sockets: ids.map(|id| super::socket_image(stack, id)).collect(), packet: 0 }
    }
}

/// See the module documentation.
pub(crate) struct RemoteStack {
    relay: Relay,
    stats: RelayStats,
    /// The epoch under which this node owns the job.
    epoch: u64,
    active: bool,
    /// The reason why the home node is unreachable, if it is.
    lost: Option<String>,
    sockets: HashMap<SocketId, Socket>,
    /// Sockets that changed, without duplicates.
    changed: VecDeque<SocketId>,
    queued: HashSet<SocketId>,
    /// Sockets with data delivered to the program that wasn't yet reported to the home.
    consumed: Vec<SocketId>,
    /// Sockets that reported no send space because the relay connection was congested.
    blocked: RefCell<Vec<SocketId>>,
    /// Non-TCP packets for the job's kernel, with their sequence numbers.
    packets: VecDeque<(u64, Packet)>,
    /// The number of the first packet that the job's kernel hasn't received.
    packet: u64,
    /// The chunks received so far of a response that spans several frames.
    pieces: Vec<u8>,
    next_call: u64,
    finished: bool,
    scratch: Box<[u8]>,
    default_options: TcpOptions,
}

struct Socket {
    local: Option<SocketAddr>,
    remote: Option<SocketAddr>,
    options: TcpOptions,
    look: SocketSnapshot,
    info: TcpInfo,
    /// Whether the home has reported the socket's state since the relay connection was activated.
    settled: bool,
    received: VecDeque<u8>,
    /// Bytes passed to the program and not yet reported.
    taken: u64,
    /// Total bytes sent. `upto` is the limit that the home has granted.
    sent: u64,
    upto: u64,
}

impl Socket {
    fn new(image: SocketImage) -> Socket {
        let SocketImage { id: _, state, local, remote, options, acceptable } = image;
        let look = SocketSnapshot { state, peer_closed: false, acceptable, error: None, unsent: 0, unacked: 0 };
        Socket {
            local,
            remote,
            options,
            look,
            info: TcpInfo::default(),
            settled: false,
            received: VecDeque::new(),
            taken: 0,
            sent: 0,
            upto: 0,
        }
    }

    fn update(&mut self, image: SocketImage) {
        // Ignore `acceptable`: it is only taken from [`Frame::SocketSnapshot`], which the home sends on every change.
        let SocketImage { id: _, state, local, remote, options, acceptable: _ } = image;
        self.local = local;
        self.remote = remote;
        self.options = options;
        // Take the state from a response only for a closed socket. Later states must stay in order with the data.
        if self.look.state == State::Closed && self.look.error.is_none() {
            self.look.state = state;
        }
    }

    fn can_send(&self) -> bool {
        matches!(self.look.state, State::Established | State::CloseWait | State::SynSent | State::SynReceived)
    }

    fn room(&self) -> usize {
        if matches!(self.look.state, State::Established | State::CloseWait) {
            usize::try_from(self.upto.saturating_sub(self.sent)).unwrap_or(usize::MAX)
        } else {
            0
        }
    }
}

impl RemoteStack {
    /// Creates a proxy for the stack behind `home`. Nothing is sent before [`RemoteStack::activate`].
    pub(crate) fn new(home: HomeConnection, epoch: u64, image: RemoteStackImage) -> RemoteStack {
        let (relay, stats) = home.into_parts();
        let sockets = image.sockets.into_iter().map(|socket| (socket.id, Socket::new(socket))).collect();
        RemoteStack {
            relay,
            stats,
            epoch,
            active: false,
            lost: None,
            sockets,
            changed: VecDeque::new(),
            queued: HashSet::new(),
            consumed: Vec::new(),
            blocked: RefCell::default(),
            packets: VecDeque::new(),
            packet: image.packet,
            pieces: Vec::new(),
            next_call: 0,
            finished: false,
            scratch: vec![0; DATA_MAX].into_boxed_slice(),
            default_options: TcpOptions::default(),
        }
    }

    pub(crate) fn watch(&self, epoll: &Epoll, token: u64) -> std::io::Result<()> {
        epoll.add(self.relay.as_fd(), token, Interest::IN | Interest::OUT | Interest::READ_HANG_UP | Interest::EDGE)
    }

    /// Marks the relay connection as possibly readable and writable.
    pub(crate) fn note_ready(&mut self) {
        self.relay.note_ready();
    }

    /// Tells the home that the process runs on this node. Call this after the commit, or after an abort.
    pub(crate) fn activate(&mut self) {
        if !self.active {
            self.active = true;
            self.relay.outgoing.push(&Frame::Activate { epoch: self.epoch, packet: self.packet });
        } else {
            // A migration from this node was aborted. If the home froze its stack for it, the stack must resume.
            self.relay.outgoing.push(&Frame::Resume);
        }
    }

    /// The reason why the home node is unreachable, if it is.
    pub(crate) fn lost(&self) -> Option<&str> {
        self.lost.as_deref()
    }

    /// Whether there is something to read or to report without waiting.
    pub(crate) fn has_work(&self) -> bool {
        self.active && self.lost.is_none() && (self.relay.is_readable() || !self.consumed.is_empty())
    }

    /// Handles the frames received from the home.
    pub(crate) fn receive(&mut self) {
        if !self.active {
            return;
        }
        let before = self.relay.totals().1;
        while self.relay.fill() {
            self.handle_frames(None);
            if self.relay.totals().1 - before > READ_BYTES_PER_ROUND as u64 {
                break;
            }
        }
        self.note_end();
    }

    /// Sends the queued frames.
    pub(crate) fn transmit(&mut self) {
        if !self.active {
            return;
        }
        self.report_taken();
        self.relay.flush();
        self.stats.note(self.relay.totals(), None);
        if self.relay.outgoing.has_room() {
            for id in self.blocked.take() {
                self.note_change(id);
            }
        }
        self.note_end();
    }

    fn report_taken(&mut self) {
        for id in self.consumed.drain(..) {
            if let Some(socket) = self.sockets.get_mut(&id) {
                let count = std::mem::take(&mut socket.taken);
                self.relay.outgoing.push(&Frame::Taken { id, count });
            }
        }
    }

    /// Handles the buffered frames. Returns the response to the call numbered `awaited`, if it is among them.
    fn handle_frames(&mut self, awaited: Option<u64>) -> Option<Response> {
        let mut found = None;
        loop {
            match self.relay.incoming.next() {
                None => return found,
                Some(Ok(frame)) => {
                    let changed = match frame {
                        Frame::Data { id, bytes } => self.sockets.get_mut(&id).map(|socket| {
                            socket.received.extend(bytes);
                            id
                        }),
                        Frame::Packet { number, header, packet } => {
                            if self.packets.len() < PACKETS_MAX {
                                self.packets.push_back((number, (header, packet.to_vec())));
                            }
                            None
                        }
                        Frame::Piece { bytes } => {
                            self.pieces.extend_from_slice(bytes);
                            None
                        }
                        Frame::Room { id, upto } => self.sockets.get_mut(&id).map(|socket| {
                            socket.upto = socket.upto.max(upto);
                            id
                        }),
                        Frame::SocketSnapshot { id, look } => self.sockets.get_mut(&id).map(|socket| {
                            socket.look = look;
                            socket.settled = true;
                            id
                        }),
                        Frame::Response { number, mut response } => {
                            if let Some(image) = response.socket.clone() {
                                match self.sockets.get_mut(&image.id) {
                                    Some(socket) => socket.update(image),
                                    None => drop(self.sockets.insert(image.id, Socket::new(image))),
                                }
                            }
                            if awaited == Some(number) {
                                found = Some(std::mem::replace(&mut *response, Response::of(Ok(()))));
                            }
                            None
                        }
                        other => {
                            let reason = format!("the home sent a frame that only the process's node sends: {other:?}");
                            self.relay.end(reason);
                            return found;
                        }
                    };
                    if let Some(id) = changed {
                        self.note_change(id);
                    }
                }
                Some(Err(error)) => {
                    self.relay.end(error.to_string());
                    return found;
                }
            }
        }
    }

    /// The next packet for the job's kernel.
    pub(crate) fn poll_packet(&mut self) -> Option<Packet> {
        let (number, packet) = self.packets.pop_front()?;
        self.packet = number.saturating_add(1);
        Some(packet)
    }

    /// Sends a packet of the job's kernel.
    pub(crate) fn send_packet(&mut self, header: &[u8; tun::HEADER_LEN], packet: &[u8]) {
        self.relay.outgoing.push_packet(0, header, packet);
    }

    fn note_change(&mut self, id: SocketId) {
        if self.queued.insert(id) {
            self.changed.push_back(id);
        }
    }

    /// If the relay connection was lost, marks every connection as reset and every other socket as closed.
    fn note_end(&mut self) {
        let Some(reason) = self.relay.ended() else {
            return;
        };
        if self.lost.is_some() || self.finished {
            return;
        }
        tracing::error!(reason, "the job's home node is unreachable; all of the job's connections are lost");
        self.lost = Some(reason.to_owned());
        self.stats.note(self.relay.totals(), self.lost.as_deref());
        let ids: Vec<SocketId> = self.sockets.keys().copied().collect();
        for id in ids {
            if let Some(socket) = self.sockets.get_mut(&id) {
                let error = match socket.look.state {
                    State::SynSent | State::SynReceived => Some(SocketError::NetworkUnreachable),
                    State::Closed | State::Listen => None,
                    _ => Some(SocketError::ConnectionReset),
                };
                socket.look.error = socket.look.error.or(error);
                socket.look.state = State::Closed;
                socket.look.acceptable = 0;
                socket.settled = true;
            }
            self.note_change(id);
        }
    }

    fn call(&mut self, call: Call) -> Result<Response> {
        self.request(call).ok_or(SocketError::NetworkUnreachable)
    }

    /// Sends a call and waits for the response. Returns `None` if the home is unreachable.
    fn request(&mut self, call: Call) -> Option<Response> {
        if self.lost.is_some() {
            return None;
        }
        let number = self.next_call;
        self.next_call += 1;
        self.report_taken();
        self.relay.outgoing.push(&Frame::Call { number, call });
        let (mut deadline, mut carried) = (Time::now() + CALL_TIMEOUT, self.relay.totals());
        loop {
            self.relay.flush();
            while self.relay.fill() {
                if let Some(response) = self.handle_frames(Some(number)) {
                    return Some(response);
                }
            }
            // On a slow link, the call and its response wait behind the sockets' data.
            if std::mem::replace(&mut carried, self.relay.totals()) != carried {
                deadline = Time::now() + CALL_TIMEOUT;
            }
            let left = deadline.saturating_duration_since(Time::now());
            if left.is_zero() {
                self.relay.end(format!("no response within {} s", CALL_TIMEOUT.as_secs()));
            }
            if self.relay.ended().is_some() {
                self.note_end();
                return None;
            }
            if let Err(error) = self.relay.wait(left) {
                self.relay.end(error.to_string());
            }
        }
    }

    fn lost_error(&self) -> NetError {
        NetError::HomeLost(self.lost.clone().unwrap_or_default())
    }

    /// Waits until the home has handled all frames, and returns the state that the migration's target needs.
    pub(crate) fn freeze(&mut self) -> std::result::Result<RemoteStackImage, NetError> {
        if self.request(Call::Settle).is_none() {
            return Err(self.lost_error());
        }
        let image = |(id, socket): (&SocketId, &Socket)| SocketImage {
            id: *id,
            state: socket.look.state,
            local: socket.local,
            remote: socket.remote,
            options: socket.options.clone(),
            acceptable: socket.look.acceptable,
        };
        Ok(RemoteStackImage { sockets: self.sockets.iter().map(image).collect(), packet: self.packet })
    }

    /// Tells the home that the job has exited, so that it sends the remaining data on its own. Always returns `true`,
    /// since nothing remains to be done on this node.
    pub(crate) fn finish(&mut self) -> bool {
        if !self.finished && self.active {
            let heard = self.request(Call::Finish).is_some();
            self.finished = heard;
        }
        true
    }

    pub(crate) fn is_settled(&self, id: SocketId) -> bool {
        self.sockets.get(&id).is_none_or(|socket| socket.settled)
    }

    pub(crate) fn poll_changed(&mut self) -> Option<SocketId> {
        let id = self.changed.pop_front()?;
        self.queued.remove(&id);
        Some(id)
    }

    pub(crate) fn sockets(&self) -> Vec<SocketId> {
        self.sockets.keys().copied().collect()
    }

    pub(crate) fn status(&self, id: SocketId) -> Status {
        let Some(socket) = self.sockets.get(&id) else {
            return Status::CLOSED;
        };
        let SocketSnapshot { state, peer_closed, acceptable, error, unsent, unacked } = socket.look;
        let mut send_space = socket.room();
        if send_space > 0 && !self.relay.outgoing.has_room() {
            self.blocked.borrow_mut().push(id);
            send_space = 0;
        }
        Status {
            state,
            readable: socket.received.len(),
            send_space,
            peer_closed,
            acceptable,
            error,
            unsent,
            unacked,
            urgent: None,
        }
    }

    pub(crate) fn refresh(&mut self, id: SocketId) {
        if let Some(Response { look: Some(look), info: Some(info), .. }) = self.request(Call::Inform { id }) {
            self.note_report(Report { id, look, info });
        }
    }

    pub(crate) fn refresh_all(&mut self) {
        self.pieces.clear();
        let responded = self.active && self.request(Call::Report).is_some();
        let pieces = std::mem::take(&mut self.pieces);
        match rmp_serde::from_slice::<Vec<Report>>(&pieces) {
            Ok(reports) => reports.into_iter().for_each(|report| self.note_report(report)),
            Err(error) if responded => tracing::warn!(%error, "the home's report of its sockets can't be read"),
            Err(_) => {}
        }
    }

    fn note_report(&mut self, Report { id, look, info }: Report) {
        if let Some(socket) = self.sockets.get_mut(&id) {
            socket.look.unsent = look.unsent;
            socket.look.unacked = look.unacked;
            socket.info = info;
        }
    }

    pub(crate) fn tcp_open(&mut self) -> Result<SocketId> {
        let response = self.call(Call::Open)?;
        response.result?;
        Ok(response.socket.ok_or(SocketError::NoBuffers)?.id)
    }

    pub(crate) fn tcp_bind(&mut self, id: SocketId, address: SocketAddr, reuse: Reuse) -> Result<()> {
        self.call(Call::Bind { id, address, reuse })?.result
    }

    pub(crate) fn tcp_listen(&mut self, id: SocketId, backlog: u32) -> Result<()> {
        self.call(Call::Listen { id, backlog })?.result
    }

    pub(crate) fn tcp_connect(&mut self, id: SocketId, remote: SocketAddr) -> Result<()> {
        self.call(Call::Connect { id, remote })?.result
    }

    pub(crate) fn tcp_accept(&mut self, id: SocketId) -> Option<SocketId> {
        // The reported number is never too high: only this end accepts connections.
        if self.sockets.get(&id)?.look.acceptable == 0 {
            return None;
        }
        let accepted = self.call(Call::Accept { id }).ok()?.socket?;
        self.note_change(accepted.id);
        Some(accepted.id)
    }

    pub(crate) fn tcp_send_with(&mut self, id: SocketId, fill: impl FnOnce([&mut [u8]; 2]) -> usize) -> Result<usize> {
        let socket = self.sockets.get_mut(&id).ok_or(SocketError::NoSuchSocket)?;
        if !socket.can_send() {
            return Err(socket.look.error.unwrap_or(SocketError::BrokenPipe));
        }
        let room = socket.room().min(self.scratch.len());
        let count = fill([&mut self.scratch[..room], &mut []]).min(room);
        if count > 0 {
            socket.sent += count as u64;
            self.relay.outgoing.push_data(id, [&self.scratch[..count], &[]]);
            if !self.relay.outgoing.has_room() {
                self.relay.flush();
            }
        }
        Ok(count)
    }

    pub(crate) fn tcp_recv_with(&mut self, id: SocketId, take: impl FnOnce([&[u8]; 2]) -> usize) -> Result<usize> {
        let socket = self.sockets.get_mut(&id).ok_or(SocketError::NoSuchSocket)?;
        let (first, second) = socket.received.as_slices();
        let count = take([first, second]).min(socket.received.len());
        if count > 0 {
            socket.received.drain(..count);
            if socket.taken == 0 {
                self.consumed.push(id);
            }
            socket.taken += count as u64;
        }
        Ok(count)
    }

    pub(crate) fn tcp_shutdown(&mut self, id: SocketId, how: Shutdown) -> Result<()> {
        self.relay.outgoing.push(&Frame::Shutdown { id, how });
        Ok(())
    }

    pub(crate) fn tcp_close(&mut self, id: SocketId) {
        if self.sockets.remove(&id).is_some() {
            self.relay.outgoing.push(&Frame::Close { id });
        }
    }

    pub(crate) fn tcp_abort(&mut self, id: SocketId) {
        if self.sockets.remove(&id).is_some() {
            self.relay.outgoing.push(&Frame::Abort { id });
        }
    }

    pub(crate) fn tcp_endpoints(&self, id: SocketId) -> (Option<SocketAddr>, Option<SocketAddr>) {
        self.sockets.get(&id).map_or((None, None), |socket| (socket.local, socket.remote))
    }

    pub(crate) fn tcp_set(&mut self, id: SocketId, option: TcpOption) -> Result<()> {
        self.call(Call::Set { id, option })?.result
    }

    pub(crate) fn tcp_options(&self, id: SocketId) -> &TcpOptions {
        self.sockets.get(&id).map_or(&self.default_options, |socket| &socket.options)
    }

    /// As of the last [`RemoteStack::refresh`].
    pub(crate) fn tcp_info(&self, id: SocketId) -> TcpInfo {
        self.sockets.get(&id).map(|socket| socket.info.clone()).unwrap_or_default()
    }

    pub(crate) fn take_error(&mut self, id: SocketId) -> Option<SocketError> {
        let error = self.sockets.get_mut(&id)?.look.error.take();
        if error.is_some() {
            self.relay.outgoing.push(&Frame::ErrorTaken { id });
        }
        error
    }
}
