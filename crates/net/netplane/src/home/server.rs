//! The home node's end of the relay connections. It runs the stack for a process on another node.
//!
//! At most one connection is *active*: the one to the job's owner according to the cluster store. Others exist during a
//! migration, until their node becomes the owner or disconnects. Received data is only copied to the active connection.
//! It stays in the stack until the other end has delivered it to the program, so that another connection can become
//! active at any time.
//!
//! A migration that transfers the sockets freezes the stack here. The stack resumes if that migration aborts, which
//! only the process's current node or the cluster store can confirm.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::rc::Rc;

use identity::LinkEnd;
use netstack::{Instant, SocketId, Stack, State};
use sys::fd::epoll::{Epoll, Interest};
use sys::net::tun;

use super::frame::{Call, DATA_MAX, Frame, PAYLOAD_MAX, Report, Response, SocketSnapshot};
use super::recent_packets::RecentPackets;
use super::relay::{PACKETS_MAX, Packet, Relay};
use super::socket_image;
use super::state::{HomeState, PeerNode, RelayId, SharedHomeState};
use crate::edge::{Edge, FlowsImage};

/// Maximum bytes read from one relay connection per round.
const READ_BYTES_PER_ROUND: u64 = 4 << 20;
/// Send credit is granted in steps of this many bytes, or smaller ones when the other end has none left.
const ROOM_STEP: u64 = 32 << 10;
const ROOM_STEP_LAST: u64 = 8 << 10;
/// The ID of the first relay connection.
const FIRST_TOKEN: u64 = 1;

/// See the module documentation.
pub(crate) struct HomeServer {
    sockets: HashMap<SocketId, RelayedSocket>,
    peers: BTreeMap<RelayId, RelayPeer>,
    active: Option<RelayId>,
    /// The last known epoch of the job's owner.
    epoch: u64,
    /// While the stack is frozen: the connection and node that received its image, with the epoch that node would get.
    frozen: Option<(RelayId, PeerNode)>,
    next_relay: RelayId,
    /// Sockets whose state may have to be reported, without duplicates.
    queue: VecDeque<SocketId>,
    queued: HashSet<SocketId>,
    /// Sockets with data that didn't fit in the active connection's backlog.
    backlogged: Vec<SocketId>,
    resets: Vec<SocketId>,
    /// Packets from the process's kernel that have to be sent.
    packets: VecDeque<Packet>,
    /// The most recent non-TCP packets for the process's kernel.
    recent: RecentPackets,
    epoll: Rc<Epoll>,
    shared: SharedHomeState,
    /// Payload bytes relayed to the process and from it.
    relayed: (u64, u64),
}

/// The relay state of one socket that the remote process holds.
#[derive(Default)]
struct RelayedSocket {
    /// Number of readable bytes that were already copied to the active connection.
    given: usize,
    received: u64,
    upto: u64,
    reported: Option<SocketSnapshot>,
}

struct RelayPeer {
    relay: Relay,
    peer: PeerNode,
}

impl HomeServer {
    /// A server for the sockets `ids` of a process that is leaving under `epoch`.
    pub(crate) fn new(
        epoch: u64,
        ids: impl Iterator<Item = SocketId>,
        epoll: Rc<Epoll>,
        shared: SharedHomeState,
    ) -> HomeServer {
        HomeServer {
            sockets: ids.map(|id| (id, RelayedSocket::default())).collect(),
            peers: BTreeMap::new(),
            active: None,
            epoch,
            frozen: None,
            next_relay: FIRST_TOKEN,
            queue: VecDeque::new(),
            queued: HashSet::new(),
            backlogged: Vec::new(),
            resets: Vec::new(),
            packets: VecDeque::new(),
            recent: RecentPackets::default(),
            epoll,
            shared,
            relayed: (0, 0),
        }
    }

    /// Accepts a relay connection from a possible target. `token` maps the connection's ID to its epoll token.
    pub(crate) fn add_relay(&mut self, end: impl Into<LinkEnd>, peer: PeerNode, token: impl Fn(RelayId) -> u64) {
        let id = self.next_relay;
        self.next_relay += 1;
        let relay = Relay::new(end.into().server());
        let interest = Interest::IN | Interest::OUT | Interest::READ_HANG_UP | Interest::EDGE;
        if let Err(error) = self.epoll.add(relay.as_fd(), token(id), interest) {
            tracing::error!(%error, node = peer.node.name, "can't watch the relay connection to a node");
            return;
        }
        tracing::info!(node = peer.node.name, epoch = peer.epoch, "a node has connected to the job's home");
        self.peers.insert(id, RelayPeer { relay, peer });
        self.report();
    }

    pub(crate) fn note_ready(&mut self, relay: RelayId) {
        if let Some(relay_peer) = self.peers.get_mut(&relay) {
            relay_peer.relay.note_ready();
        }
    }

    /// Whether the stack is frozen for a migration.
    pub(crate) fn is_frozen(&self) -> bool {
        self.frozen.is_some()
    }

    /// Whether there is something to do without waiting.
    pub(crate) fn has_work(&self) -> bool {
        let readable = self.peers.values().any(|relay_peer| relay_peer.relay.is_readable());
        readable || self.frozen.is_none() && (!self.queue.is_empty() || !self.resets.is_empty())
    }

    /// Handles the frames received on all relay connections.
    pub(crate) fn receive(&mut self, stack: &mut Stack, edge: &mut Edge, now: Instant) {
        let ids: Vec<RelayId> = self.peers.keys().copied().collect();
        for id in ids {
            self.receive_from(id, stack, edge, now);
        }
    }

    fn receive_from(&mut self, id: RelayId, stack: &mut Stack, edge: &mut Edge, now: Instant) {
        // Removed from the map meanwhile, because handling its frames needs `self`.
        let Some(mut relay_peer) = self.peers.remove(&id) else {
            return;
        };
        let before = relay_peer.relay.totals().1;
        let mut keep = true;
        while keep && relay_peer.relay.fill() {
            keep = self.handle_frames(id, &mut relay_peer, stack, edge, now);
            if relay_peer.relay.totals().1 - before > READ_BYTES_PER_ROUND {
                break;
            }
        }
        // The active connection is flushed later, in `serve`.
        if self.active != Some(id) {
            relay_peer.relay.flush();
        }
        match relay_peer.relay.ended() {
            Some(reason) if keep => {
                let reason = reason.to_owned();
                self.lose(id, &relay_peer.peer, &reason, stack, now);
            }
            None if keep => drop(self.peers.insert(id, relay_peer)),
            _ => {}
        }
        self.report();
    }

    /// Handles the buffered frames. Returns `false` if the connection is no longer needed.
    fn handle_frames(
        &mut self,
        id: RelayId,
        relay_peer: &mut RelayPeer,
        stack: &mut Stack,
        edge: &mut Edge,
        now: Instant,
    ) -> bool {
        let RelayPeer { relay, peer } = relay_peer;
        loop {
            let frame = match relay.incoming.next() {
                None => return true,
                Some(Ok(frame)) => frame,
                Some(Err(error)) => {
                    relay.end(error.to_string());
                    return true;
                }
            };
            let active = self.active == Some(id);
            match frame {
                Frame::Activate { epoch, packet } => {
                    if self.activate(id, epoch, peer) {
                        for (number, (header, packet)) in self.recent.since(packet) {
                            relay.outgoing.push_packet(number, header, packet);
                        }
                    }
                }
                Frame::Inherit { epoch } => {
                    tracing::info!(node = peer.node.name, epoch, "the sockets have migrated to the process's node");
                    self.shared.set(HomeState::Inherited { node: peer.node.clone(), epoch });
                    return false;
                }
                Frame::Resume if active => self.thaw(),
                Frame::Call { number, call: Call::Image { epoch, packet } } => {
                    let target = (id, PeerNode { node: peer.node.clone(), epoch });
                    let response = self.freeze(target, packet, stack, &edge.freeze(now).flows, now, relay);
                    relay.outgoing.push(&Frame::Response { number, response: Box::new(response) });
                }
                Frame::Call { number, call: Call::Finish } if active => {
                    relay.outgoing.push(&Frame::Response { number, response: Box::new(Response::of(Ok(()))) });
                    self.finish(stack, now);
                }
                Frame::Call { number, call: Call::Report } if active => {
                    let report = |&id: &SocketId| Report {
                        id,
                        look: SocketSnapshot::of(&stack.status(id)),
                        info: stack.tcp_info(now, id),
                    };
                    let reports: Vec<Report> = self.sockets.keys().map(report).collect();
                    let reports = rmp_serde::to_vec_named(&reports).unwrap_or_default();
                    reports.chunks(PAYLOAD_MAX).for_each(|bytes| relay.outgoing.push(&Frame::Piece { bytes }));
                    relay.outgoing.push(&Frame::Response { number, response: Box::new(Response::of(Ok(()))) });
                }
                Frame::Call { number, call: Call::Accept { id } } if active => {
                    let response = self.accept(id, stack, now, relay);
                    relay.outgoing.push(&Frame::Response { number, response: Box::new(response) });
                }
                // All other frames are ignored unless they come from the active connection.
                _ if !active => {}
                Frame::Call { number, call } => {
                    let response = self.handle_call(call, stack, now);
                    relay.outgoing.push(&Frame::Response { number, response: Box::new(response) });
                }
                Frame::Data { id, bytes } => self.take_data(id, bytes, stack, now),
                Frame::Packet { number: _, header, packet } if self.packets.len() < PACKETS_MAX => {
                    self.relayed.1 += packet.len() as u64;
                    self.packets.push_back((header, packet.to_vec()));
                }
                Frame::Packet { .. } => {}
                Frame::Taken { id, count } => self.note_taken(id, count, stack, now),
                Frame::Shutdown { id, how } if self.sockets.contains_key(&id) => {
                    let _ = stack.tcp_shutdown(now, id, how);
                }
                Frame::Close { id } if self.sockets.remove(&id).is_some() => stack.tcp_close(now, id),
                Frame::Abort { id } if self.sockets.remove(&id).is_some() => self.resets.push(id),
                Frame::ErrorTaken { id } if self.sockets.contains_key(&id) => {
                    stack.take_error(id);
                    if let Some(reported) =
                        self.sockets.get_mut(&id).and_then(|relayed_socket| relayed_socket.reported.as_mut())
                    {
                        reported.error = None;
                    }
                }
                // The socket is gone already.
                Frame::Shutdown { .. } | Frame::Close { .. } | Frame::Abort { .. } | Frame::ErrorTaken { .. } => {}
                Frame::Room { .. }
                | Frame::SocketSnapshot { .. }
                | Frame::Response { .. }
                | Frame::Piece { .. }
                | Frame::Flows { .. }
                | Frame::Resume => {
                    relay.end("the process's node sent a frame that only a home sends");
                    return true;
                }
            }
        }
    }

    /// Makes `id` the active connection. Returns `false` if `epoch` is stale.
    fn activate(&mut self, id: RelayId, epoch: u64, peer: &PeerNode) -> bool {
        if epoch <= self.epoch && self.active.is_some() {
            tracing::warn!(
                epoch,
                node = peer.node.name,
                "ignoring the activation of a relay connection with a stale epoch"
            );
            return false;
        }
        tracing::info!(epoch, node = peer.node.name, "the process runs on another node now");
        if let Some(former) = self.active.replace(id).filter(|former| *former != id) {
            self.peers.remove(&former);
        }
        self.epoch = epoch;
        self.frozen = None;
        self.backlogged.clear();
        for relayed_socket in self.sockets.values_mut() {
            *relayed_socket = RelayedSocket::default();
        }
        let ids: Vec<SocketId> = self.sockets.keys().copied().collect();
        for id in ids {
            self.note_change(id);
        }
        self.shared.set(HomeState::Serving { node: peer.node.clone(), epoch });
        true
    }

    /// The most recent non-TCP packets for the process's kernel, with their sequence numbers.
    pub(crate) fn recent_packets(&self) -> Vec<(u64, Packet)> {
        self.recent.since(0).map(|(number, packet)| (number, packet.clone())).collect()
    }

    fn freeze(
        &mut self,
        target: (RelayId, PeerNode),
        packet: u64,
        stack: &Stack,
        flows: &FlowsImage,
        now: Instant,
        relay: &mut Relay,
    ) -> Response {
        let epoch = target.1.epoch;
        if epoch <= self.epoch {
            let refusal = format!("epoch {epoch} is not after {}", self.epoch);
            return Response { refusal: Some(refusal), ..Response::of(Ok(())) };
        }
        let flows = if *flows == FlowsImage::default() { Ok(Vec::new()) } else { codec::to_vec(flows) };
        match flows.and_then(|flows| Ok((codec::to_vec(&stack.freeze(now))?, flows))) {
            Ok((image, flows)) => {
                flows.chunks(PAYLOAD_MAX).for_each(|bytes| relay.outgoing.push(&Frame::Flows { bytes }));
                self.frozen = Some(target);
                for (number, (header, packet)) in self.recent.since(packet) {
                    relay.outgoing.push(&Frame::Packet { number, header: *header, packet });
                }
                image.chunks(PAYLOAD_MAX).for_each(|bytes| relay.outgoing.push(&Frame::Piece { bytes }));
                Response::of(Ok(()))
            }
            Err(error) => Response { refusal: Some(error.to_string()), ..Response::of(Ok(())) },
        }
    }

    /// Resumes the stack after the migration that froze it was aborted.
    pub(crate) fn thaw(&mut self) {
        if let Some((_, target)) = self.frozen.take() {
            tracing::info!(node = target.node.name, "the migration of the sockets was aborted; the stack resumes");
            self.report();
        }
    }

    fn finish(&mut self, stack: &mut Stack, now: Instant) {
        tracing::info!("the job has exited");
        for (id, _) in self.sockets.drain() {
            stack.tcp_close(now, id);
        }
        self.shared.set(HomeState::Finished);
    }

    /// Handles a relay connection that closed unexpectedly.
    fn lose(&mut self, id: RelayId, peer: &PeerNode, reason: &str, stack: &mut Stack, now: Instant) {
        if self.shared.is_over() {
            return;
        }
        tracing::warn!(node = peer.node.name, reason, "the relay connection to a node was closed");
        if self.active == Some(id) {
            self.active = None;
        }
        if self.active.is_some() || !self.peers.is_empty() || self.frozen.is_some() {
            // Another node has the process, or may still get it.
            return;
        }
        let reason = format!("the relay connection to node {} was closed: {reason}", peer.node.name);
        self.abandon(reason, stack, now);
    }

    /// Resets all connections, because the process is gone or unreachable.
    pub(crate) fn abandon(&mut self, reason: String, stack: &mut Stack, now: Instant) {
        tracing::error!(reason, "the job's home can't reach the process any more; its connections are reset");
        self.frozen = None;
        for (id, _) in self.sockets.drain() {
            stack.tcp_abort(now, id);
        }
        self.shared.set(HomeState::Lost { reason });
    }

    /// The next non-TCP packet from the process's kernel, to be written to the TUN device.
    pub(crate) fn poll_packet(&mut self) -> Option<Packet> {
        self.packets.pop_front()
    }

    /// Relays a non-TCP packet to the process's kernel, and buffers it for replay.
    pub(crate) fn send_packet(&mut self, header: &[u8; tun::HEADER_LEN], packet: &[u8]) {
        let number = self.recent.push(header, packet);
        if let Some(relay_peer) = self.active.and_then(|active| self.peers.get_mut(&active)) {
            self.relayed.0 += packet.len() as u64;
            relay_peer.relay.outgoing.push_packet(number, header, packet);
        }
    }

    fn report(&self) {
        let gone = self.frozen.as_ref().filter(|(id, _)| !self.peers.contains_key(id));
        self.shared.note(gone.map(|(_, target)| target), self.active.is_some(), self.relayed);
    }

    fn handle_call(&mut self, call: Call, stack: &mut Stack, now: Instant) -> Response {
        let about = |id: SocketId, result, stack: &Stack| Response {
            socket: Some(socket_image(stack, id)),
            ..Response::of(result)
        };
        match call {
            Call::Open => {
                let id = stack.tcp_open();
                self.sockets.insert(id, RelayedSocket::default());
                self.note_change(id);
                about(id, Ok(()), stack)
            }
            Call::Bind { id, address, reuse } => about(id, stack.tcp_bind(id, address, reuse), stack),
            Call::Listen { id, backlog } => about(id, stack.tcp_listen(now, id, backlog), stack),
            Call::Connect { id, remote } => about(id, stack.tcp_connect(now, id, remote), stack),
            Call::Set { id, option } => about(id, stack.tcp_set(now, id, option), stack),
            Call::Inform { id } => Response {
                look: Some(SocketSnapshot::of(&stack.status(id))),
                info: Some(stack.tcp_info(now, id)),
                ..Response::of(Ok(()))
            },
            Call::Accept { .. } | Call::Settle | Call::Report | Call::Finish | Call::Image { .. } => {
                Response::of(Ok(()))
            }
        }
    }

    /// Accepts a connection. The new length of the accept queue is sent in a snapshot before the response, not in it,
    /// so that all updates of that length arrive in order.
    fn accept(&mut self, id: SocketId, stack: &mut Stack, now: Instant, relay: &mut Relay) -> Response {
        let accepted = stack.tcp_accept(now, id);
        if let Some(accepted) = accepted {
            self.sockets.insert(accepted, RelayedSocket::default());
            self.note_change(accepted);
        }
        if let Some(relayed_socket) = self.sockets.get_mut(&id) {
            relayed_socket.report_snapshot(id, SocketSnapshot::of(&stack.status(id)), relay);
        }
        Response { socket: accepted.map(|accepted| socket_image(stack, accepted)), ..Response::of(Ok(())) }
    }

    fn take_data(&mut self, id: SocketId, bytes: &[u8], stack: &mut Stack, now: Instant) {
        let Some(relayed_socket) = self.sockets.get_mut(&id) else {
            return;
        };
        relayed_socket.received += bytes.len() as u64;
        self.relayed.1 += bytes.len() as u64;
        let mut rest = bytes;
        while !rest.is_empty() {
            let sent = stack.tcp_send_with(now, id, |parts| {
                let mut done = 0;
                for part in parts {
                    let count = part.len().min(rest.len() - done);
                    part[..count].copy_from_slice(&rest[done..done + count]);
                    done += count;
                }
                done
            });
            match sent {
                Ok(0) => {
                    // The send buffer has shrunk since the credit was granted. Queue the data beyond the limit.
                    let _ = stack.tcp_send_unbounded(now, id, rest);
                    break;
                }
                Ok(count) => rest = &rest[count..],
                // The connection accepts no more data; its state is reported below.
                Err(_) => break,
            }
        }
        self.note_change(id);
    }

    fn note_taken(&mut self, id: SocketId, count: u64, stack: &mut Stack, now: Instant) {
        let Some(relayed_socket) = self.sockets.get_mut(&id) else {
            return;
        };
        let count = usize::try_from(count).unwrap_or(usize::MAX).min(relayed_socket.given);
        let taken = stack.tcp_recv_with(now, id, |_| count).unwrap_or(0);
        relayed_socket.given -= taken;
    }

    pub(crate) fn note_change(&mut self, id: SocketId) {
        if self.queued.insert(id) {
            self.queue.push_back(id);
        }
    }

    /// Sends new data and state changes to the process's node.
    pub(crate) fn serve(&mut self, stack: &mut Stack, now: Instant) {
        while let Some(id) = stack.poll_changed() {
            self.note_change(id);
        }
        let Some(relay_peer) = self.active.and_then(|active| self.peers.get_mut(&active)) else {
            // The next activation reports every socket anyway.
            self.queue.clear();
            self.queued.clear();
            return;
        };
        let relay = &mut relay_peer.relay;
        while let Some(id) = self.queue.pop_front() {
            self.queued.remove(&id);
            if let Some(relayed_socket) = self.sockets.get_mut(&id)
                && !relayed_socket.report(id, stack, now, relay, &mut self.relayed.0)
            {
                self.backlogged.push(id);
            }
        }
        relay.flush();
        if relay.outgoing.has_room() {
            for id in std::mem::take(&mut self.backlogged) {
                self.note_change(id);
            }
        }
    }

    /// Flushes all relay connections. Needed while the stack is frozen, when [`HomeServer::serve`] isn't called.
    pub(crate) fn flush(&mut self) {
        for relay_peer in self.peers.values_mut() {
            relay_peer.relay.flush();
        }
    }

    /// Resets the connections whose reset was deferred until their data was sent. Returns whether there were any.
    pub(crate) fn finish_resets(&mut self, stack: &mut Stack, now: Instant) -> bool {
        let any = !self.resets.is_empty();
        for id in self.resets.drain(..) {
            stack.tcp_abort(now, id);
        }
        any
    }
}

impl RelayedSocket {
    /// Sends the socket's new data, state and send credit. Data goes first, so that a state never overtakes the data
    /// that led to it. Returns `false` if the relay connection is congested.
    fn report(&mut self, id: SocketId, stack: &mut Stack, now: Instant, relay: &mut Relay, relayed: &mut u64) -> bool {
        let status = stack.status(id);
        while self.given < status.readable {
            if !relay.outgoing.has_room() {
                relay.flush();
                if !relay.outgoing.has_room() {
                    return false;
                }
            }
            let given = self.given;
            let mut count = 0;
            // The bytes are copied, and stay in the stack.
            let _ = stack.tcp_recv_with(now, id, |[first, second]| {
                let (first, second) = if given < first.len() {
                    (&first[given..], second)
                } else {
                    (&second[given - first.len()..], &[][..])
                };
                let first = &first[..first.len().min(DATA_MAX)];
                let second = &second[..second.len().min(DATA_MAX - first.len())];
                relay.outgoing.push_data(id, [first, second]);
                count = first.len() + second.len();
                0
            });
            if count == 0 {
                break;
            }
            self.given += count;
            *relayed += count as u64;
        }
        self.report_snapshot(id, SocketSnapshot::of(&status), relay);
        if matches!(status.state, State::Established | State::CloseWait) {
            let upto = self.received + status.send_space as u64;
            let left = self.upto.saturating_sub(self.received);
            let idle = status.unsent + status.unacked == 0;
            let grown = upto.saturating_sub(self.upto);
            if grown >= ROOM_STEP || grown > 0 && left == 0 && (grown >= ROOM_STEP_LAST || idle) {
                self.upto = upto;
                relay.outgoing.push(&Frame::Room { id, upto });
            }
        }
        true
    }

    /// Sends the socket's state if it differs from the last one sent.
    fn report_snapshot(&mut self, id: SocketId, look: SocketSnapshot, relay: &mut Relay) {
        if self.reported.is_none_or(|reported| !reported.same_to_program(&look)) {
            self.reported = Some(look);
            relay.outgoing.push(&Frame::SocketSnapshot { id, look });
        }
    }
}
