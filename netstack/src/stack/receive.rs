//! Input processing: validation and demultiplexing of received packets.

use std::net::IpAddr;

use super::reply::{IpFields, reset_for};
use super::socket::{Kind, Party, Socket};
use super::{Flow, Stack};
use crate::fragments::Added;
use crate::hash::Keys;
use crate::icmp::{self, Failure, Message, Reason};
use crate::ip::{self, Datagram, Fragment, protocol};
use crate::packet::{Checksum, Handled, RxPacket};
use crate::tcp::connection::{Connection, Verdict, own_mss, receive_limit};
use crate::tcp::half_open::{self, HalfOpen, Offer};
use crate::tcp::receive::{INITIAL_LIMIT, Receiver};
use crate::tcp::segment::{Flags, Segment};
use crate::tcp::{Agreed, Env, cookie, default_mss, time_wait};
use crate::tuple::Tuple;
use crate::{Instant, SocketError, SocketId, State};

/// A received packet and its metadata.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival<'a> {
    pub(super) data: &'a [u8],
    pub(super) verify: bool,
    pub(super) gso_size: Option<u16>,
    pub(super) looped: bool,
}

/// The limit of the `foreign` queue. The driver is expected to drain it after each received packet.
const FOREIGN_MAX: usize = 64;

/// A callback that consumes in-order data; see [`Stack::handle_packet_with`].
type Deliver<'a> = dyn FnMut(SocketId, [&[u8]; 3]) -> usize + 'a;

/// The part of a connection's state whose changes are reported to the driver.
type Visible = (State, usize, bool, bool, Option<(usize, bool)>);

//= https://www.rfc-editor.org/rfc/rfc9293#section-3.8.5
//# A TCP implementation MUST (MUST-32) inform the application layer asynchronously whenever it receives an urgent
//# pointer and there was previously no pending urgent data, or whenever the urgent pointer advances in the data stream.
fn visible(connection: &Connection) -> Visible {
    (connection.state, connection.readable(), connection.peer_closed(), connection.unacked() == 0, connection.urgent())
}

impl Stack {
    /// Processes a packet received from the link.
    pub fn handle_packet(&mut self, now: Instant, packet: RxPacket<'_>) -> Handled {
        self.handle_packet_with(now, packet, &mut |_, _| 0)
    }

    /// Like [`Stack::handle_packet`], but offers in-order data to `deliver`, so that bulk data needn't be copied into
    /// the receive buffer.
    ///
    /// `deliver` gets three slices (two of data already buffered, then the packet's payload) and returns the number of
    /// bytes it consumed. Data that it leaves, or that isn't offered, is buffered for [`Stack::tcp_recv_with`].
    pub fn handle_packet_with(&mut self, now: Instant, packet: RxPacket<'_>, deliver: &mut Deliver<'_>) -> Handled {
        let now = self.clock.enter(now);
        let verify = packet.checksum == Checksum::Verify;
        self.receive(now, Arrival { data: packet.data, verify, gso_size: packet.gso_size, looped: false }, deliver)
    }

    /// Returns the next reassembled packet of a protocol that the stack doesn't implement; see [`Handled::Foreign`].
    /// Its transport checksum has not been verified.
    pub fn poll_foreign(&mut self) -> Option<Vec<u8>> {
        self.foreign.pop_front()
    }

    pub(super) fn receive(&mut self, now: Instant, arrival: Arrival<'_>, deliver: &mut Deliver<'_>) -> Handled {
        let Some(datagram) = ip::parse(arrival.data, arrival.verify) else {
            return Handled::Taken;
        };
        if !arrival.looped {
            //= https://www.rfc-editor.org/rfc/rfc9293#section-3.9.2.3
            //# A TCP implementation MUST silently discard an incoming SYN segment that is addressed to a broadcast or
            //# multicast address [(MUST-57)].
            //= https://www.rfc-editor.org/rfc/rfc9293#section-3.9.2.3
            //# An incoming SYN with an invalid source address MUST be ignored either by TCP or by the IP layer
            //# [(MUST-63)] (see Section 3.2.1.3).
            // Drop martians: packets from the link with a local, loopback or non-unicast source address.
            let foreign = !self.is_looped(datagram.source) && ip::is_unicast(datagram.source);
            if !self.is_own(datagram.destination) || !foreign {
                return Handled::Taken;
            }
        }
        if let Some(fragment) = datagram.fragment {
            if !self.divert(&arrival, &datagram) {
                self.collect(now, &arrival, &datagram, &fragment);
            }
            return Handled::Taken;
        }
        self.receive_whole(now, &arrival, &datagram, deliver)
    }

    fn receive_whole(
        &mut self,
        now: Instant,
        arrival: &Arrival<'_>,
        datagram: &Datagram<'_>,
        deliver: &mut Deliver<'_>,
    ) -> Handled {
        match datagram.protocol {
            _ if self.divert(arrival, datagram) => {}
            protocol::TCP if self.foreign_tcp.is_some() => return self.receive_foreign_tcp(now, arrival, datagram),
            protocol::TCP => self.receive_tcp(now, arrival, datagram, deliver),
            protocol::ICMP if datagram.destination.is_ipv4() => return self.receive_icmp(now, arrival, datagram),
            protocol::ICMPV6 if datagram.destination.is_ipv6() => return self.receive_icmp(now, arrival, datagram),
            _ if self.config.foreign => return Handled::Foreign,
            other => self.refuse(now, arrival, datagram, other == protocol::UDP),
        }
        Handled::Taken
    }

    /// Adds a fragment to the reassembly queue, and processes the datagram if it is complete.
    fn collect(&mut self, now: Instant, arrival: &Arrival<'_>, datagram: &Datagram<'_>, fragment: &Fragment) {
        match self.fragments.add(now, datagram, fragment, arrival.data) {
            Added::Pending => {}
            Added::Malformed { pointer } => {
                if self.limiter.allows(now, datagram.source) {
                    let (local, remote) = (datagram.destination, datagram.source);
                    let error = icmp::parameter_problem(local, remote, arrival.data, pointer);
                    self.replies.push(error, arrival.looped);
                }
            }
            Added::Whole(packet) => {
                // Checksum offload can't have verified a datagram that arrived in fragments.
                let arrival = Arrival { data: &packet, verify: true, gso_size: None, looped: arrival.looped };
                let Some(datagram) = ip::parse(arrival.data, arrival.verify) else {
                    return;
                };
                // Nested fragmentation is never legitimate.
                if datagram.fragment.is_none()
                    && self.receive_whole(now, &arrival, &datagram, &mut |_, _| 0) == Handled::Foreign
                {
                    self.queue_foreign(packet);
                }
            }
        }
    }

    pub(super) fn queue_foreign(&mut self, packet: Vec<u8>) {
        if self.foreign.len() < FOREIGN_MAX {
            self.foreign.push_back(packet);
        }
    }

    /// Drops expired incomplete datagrams, and sends ICMP Time Exceeded if their first fragment had arrived.
    pub(super) fn expire_fragments(&mut self, now: Instant) {
        while let Some((source, destination, head)) = self.fragments.expire(now) {
            if !head.is_empty() && self.limiter.allows(now, source) {
                let looped = self.is_looped(source);
                self.replies.push(icmp::reassembly_time_exceeded(destination, source, &head), looped);
            }
        }
    }

    /// Sends ICMP Port Unreachable or Protocol Unreachable (RFC 1122, 3.2.2.1).
    fn refuse(&mut self, now: Instant, arrival: &Arrival<'_>, datagram: &Datagram<'_>, port: bool) {
        if self.limiter.allows(now, datagram.source) {
            let packet = icmp::unreachable(datagram.destination, datagram.source, arrival.data, port);
            self.replies.push(packet, arrival.looped);
        }
    }

    fn receive_icmp(&mut self, now: Instant, arrival: &Arrival<'_>, datagram: &Datagram<'_>) -> Handled {
        let foreign = if self.config.foreign { Handled::Foreign } else { Handled::Taken };
        match icmp::parse(datagram, arrival.verify) {
            // An error about a non-TCP packet belongs to the stack that sent that packet.
            Some(Message::Failed(failure)) if original_segment(failure.original).is_none() => return foreign,
            Some(Message::Failed(_)) if self.foreign_tcp.is_some() => return foreign,
            None => return foreign,
            Some(Message::Echo(request)) => {
                let traffic_class = datagram.traffic_class & !3;
                let reply = icmp::echo_reply(datagram.destination, datagram.source, request, traffic_class);
                self.replies.push(reply, arrival.looped);
            }
            Some(Message::Failed(failure)) => self.handle_failure(now, &failure),
        }
        Handled::Taken
    }

    /// Handles an ICMP error about a TCP segment that this host sent.
    //= https://www.rfc-editor.org/rfc/rfc9293#section-3.9.2.2
    //# TCP implementations MUST act on an ICMP error message passed up from the IP layer, directing it to the
    //# connection that created the error (MUST-54).
    fn handle_failure(&mut self, now: Instant, failure: &Failure<'_>) {
        let Some((tuple, seq)) = original_segment(failure.original) else {
            return;
        };
        let slot = match self.flows.get(&tuple) {
            Some(&Flow::Socket(slot)) => slot,
            Some(&Flow::HalfOpen(index)) => return self.half_open_failed(index, failure.reason, seq),
            _ => return,
        };
        let ended = self.with_connection(now, slot, |connection, env| match failure.reason {
            Reason::TooBig(mtu) => {
                connection.handle_packet_too_big(env, mtu, seq);
                None
            }
            Reason::Host => connection.handle_unreachable(SocketError::HostUnreachable, seq),
            Reason::Network => connection.handle_unreachable(SocketError::NetworkUnreachable, seq),
            Reason::Protocol => connection.handle_unreachable(SocketError::ProtocolNotAvailable, seq),
            Reason::Port => connection.handle_unreachable(SocketError::ConnectionRefused, seq),
            Reason::Prohibited => connection.handle_unreachable(SocketError::HostUnreachable, seq),
            Reason::Parameter => connection.handle_unreachable(SocketError::Protocol, seq),
        });
        match ended.flatten() {
            Some(error) => self.finish(now, slot, Verdict::Closed(Some(error))),
            None => self.touch(slot),
        }
    }

    /// Handles an ICMP error about a SYN-ACK (Linux: `tcp_req_err`). An unreachable peer suggests a SYN flood with
    /// spoofed addresses, so the entry is dropped.
    fn half_open_failed(&mut self, index: u32, reason: Reason, seq: u32) {
        let genuine = self.half_open.get(index).is_some_and(|entry| entry.iss == seq);
        if genuine && matches!(reason, Reason::Host | Reason::Network | Reason::Parameter) {
            self.drop_half_open(index);
        }
    }

    fn receive_tcp(&mut self, now: Instant, arrival: &Arrival<'_>, datagram: &Datagram<'_>, deliver: &mut Deliver<'_>) {
        let congested = datagram.traffic_class & 3 == ip::ECN_CE;
        let parsed = Segment::parse(
            datagram.source,
            datagram.destination,
            datagram.payload,
            arrival.verify,
            arrival.gso_size,
            congested,
        );
        let Some(segment) = parsed else { return };
        let tuple = Tuple {
            local: datagram.destination,
            local_port: segment.destination_port,
            remote: datagram.source,
            remote_port: segment.source_port,
        };
        let flow = self.flows.get(&tuple).copied();
        if tuple.local.is_ipv4() && self.min_ttl(flow, &tuple).is_some_and(|least| datagram.hop_limit < least) {
            return;
        }
        match flow {
            Some(Flow::Socket(slot)) => self.segment_for_socket(now, slot, &tuple, &segment, deliver),
            Some(Flow::HalfOpen(index)) => self.segment_for_half_open(now, index, arrival, &tuple, &segment),
            Some(Flow::TimeWait(index)) => self.segment_for_time_wait(now, index, arrival, &tuple, &segment),
            None => self.segment_without_flow(now, arrival, &tuple, &segment),
        }
    }

    /// The `IP_MINTTL` of the socket that would get a segment.
    fn min_ttl(&self, flow: Option<Flow>, tuple: &Tuple) -> Option<u8> {
        let of = |slot| Some(self.sockets.get(slot)?.policy.as_ref()?.min_ttl);
        match flow {
            Some(Flow::Socket(slot)) => of(slot),
            Some(Flow::HalfOpen(index)) => of(self.half_open.get(index)?.listener),
            // This spares most SYNs a second selection of their listener.
            _ if self.ports.owners(tuple.local_port).iter().all(|slot| of(*slot).is_none()) => None,
            _ => of(self.listener_for(tuple)?),
        }
    }

    fn segment_for_socket(
        &mut self,
        now: Instant,
        slot: u32,
        tuple: &Tuple,
        segment: &Segment<'_>,
        deliver: &mut Deliver<'_>,
    ) {
        let Some(id) = self.sockets.get(slot).map(|socket| socket.id) else {
            return;
        };
        // The budget may have run out since the connection was last used, or have got its limit after a thaw.
        let is_exhausted = self.budget.is_exhausted();
        let outcome = self.with_connection(now, slot, |connection, env| {
            if is_exhausted {
                connection.cap_buffers();
            }
            let (before, queued) = (visible(connection), connection.unacked() + connection.unsent());
            let was_full = queued > 0 && connection.send_space(env) == 0;
            let verdict = connection.handle_segment(env, segment, &mut |parts| deliver(id, parts));
            let freed =
                connection.unacked() + connection.unsent() < queued || was_full && connection.send_space(env) > 0;
            (verdict, visible(connection) != before || freed, connection.looped)
        });
        let Some((verdict, changed, looped)) = outcome else {
            return;
        };
        if matches!(verdict, Verdict::Reject | Verdict::Refuse) {
            self.reject(tuple, segment, looped);
        }
        if changed {
            self.note_change(slot);
        }
        self.finish(now, slot, verdict);
    }

    /// Replies to `segment` with an RST.
    fn reject(&mut self, tuple: &Tuple, segment: &Segment<'_>, looped: bool) {
        if let Some(header) = reset_for(tuple, segment) {
            let ip_fields = IpFields { flow_label: self.keys.flow_label(tuple), ..IpFields::default() };
            self.replies.push_segment(tuple, &header, &ip_fields, looped);
        }
    }

    fn segment_for_time_wait(
        &mut self,
        now: Instant,
        index: u32,
        arrival: &Arrival<'_>,
        tuple: &Tuple,
        segment: &Segment<'_>,
    ) {
        let Some(entry) = self.time_wait.get_mut(index) else {
            return;
        };
        match entry.classify(now, segment) {
            time_wait::Disposition::Drop => {}
            time_wait::Disposition::Acknowledge { restart } => {
                if restart {
                    entry.ends_at = now + time_wait::DURATION;
                }
                let header = entry.ack(now);
                let ip_fields = IpFields { flow_label: self.keys.flow_label(tuple), ..IpFields::default() };
                self.replies.push_segment(tuple, &header, &ip_fields, arrival.looped);
            }
            time_wait::Disposition::Reopen => {
                let isn = entry.successor_isn();
                let Some(listener) = self.listener_for(tuple) else {
                    return self.reject(tuple, segment, arrival.looped);
                };
                self.drop_time_wait(index);
                self.handle_syn(now, listener, arrival, tuple, segment, Some(isn));
            }
        }
    }

    fn segment_without_flow(&mut self, now: Instant, arrival: &Arrival<'_>, tuple: &Tuple, segment: &Segment<'_>) {
        // RFC 9293 (3.10.7.1), (3.10.7.2)
        let is_syn = segment.has(Flags::SYN) && !segment.has(Flags::ACK) && !segment.has(Flags::RST);
        match self.listener_for(tuple) {
            Some(listener) if is_syn => {
                // Only port scanners send SYN together with FIN.
                if !segment.has(Flags::FIN) {
                    self.handle_syn(now, listener, arrival, tuple, segment, None);
                }
            }
            Some(_) if !segment.has(Flags::ACK) => {}
            Some(listener) if self.accept_cookie(now, listener, arrival, tuple, segment) => {}
            _ => self.reject(tuple, segment, arrival.looped),
        }
    }

    /// Selects the listener for `tuple`.
    pub(super) fn listener_for(&self, tuple: &Tuple) -> Option<u32> {
        self.parties_for(tuple).iter().find_map(|&party| self.listener_of(party, tuple))
    }

    /// A hash chooses among `SO_REUSEPORT` sockets.
    fn listener_of(&self, party: Party, tuple: &Tuple) -> Option<u32> {
        let found = self.listeners_of(party, tuple);
        match found.len() {
            0 => None,
            1 => Some(found[0]),
            count => Some(found[(self.keys.spread(tuple) % count as u64) as usize]),
        }
    }

    /// The listeners with the most specific bind.
    pub(super) fn listeners_of(&self, party: Party, tuple: &Tuple) -> Vec<u32> {
        let mut best = 0;
        let mut found: Vec<u32> = Vec::new();
        for &slot in self.ports.owners(tuple.local_port) {
            let socket = self.sockets.get(slot).filter(|socket| socket.party == party);
            let policy = socket.map(Socket::policy).unwrap_or_default();
            let Some(Socket { kind: Kind::Listener(_), bound: Some(bound), options, .. }) = socket else {
                continue;
            };
            let score = match (bound.ip(), tuple.local) {
                _ if !policy.covers(tuple.local) => continue,
                (bound, local) if bound == local => 3,
                (IpAddr::V4(any), IpAddr::V4(_)) if any.is_unspecified() => 2,
                (IpAddr::V6(any), IpAddr::V6(_)) if any.is_unspecified() => 2,
                (IpAddr::V6(any), IpAddr::V4(_)) if any.is_unspecified() && !options.v6only => 1,
                _ => continue,
            };
            let score = 2 * score + u8::from(policy.device.is_some());
            if score > best {
                best = score;
                found.clear();
            }
            if score == best {
                found.push(slot);
            }
        }
        found
    }

    #[allow(clippy::too_many_arguments)]
    fn handle_syn(
        &mut self,
        now: Instant,
        listener: u32,
        arrival: &Arrival<'_>,
        tuple: &Tuple,
        segment: &Segment<'_>,
        isn: Option<u32>,
    ) {
        let Some(Socket { kind: Kind::Listener(queue), options, .. }) = self.sockets.get_mut(listener) else { return };
        // As on Linux, a SYN that replaces a TIME-WAIT connection never gets a cookie, because it needs a specific ISN.
        let full = isn.is_none() && queue.syn_queue_is_full();
        if queue.accept_queue_is_full() || (full && !self.config.syn_cookies) {
            queue.overflows += 1;
            return;
        }
        let env = Env { now, config: &self.config, is_lean: self.is_lean, options };
        let mss = segment.options.mss.unwrap_or(default_mss(tuple.local));
        let iss = match isn {
            //= https://www.rfc-editor.org/rfc/rfc4987#section-3.6
            //# Above the limit, a SYN gets a stateless SYN cookie.
            _ if full => cookie::make(&self.keys, tuple, segment.seq, mss, now),
            Some(isn) => isn,
            None => self.keys.initial_sequence(tuple, now),
        };
        let offer = offer(&env, &self.keys, tuple, arrival.looped, iss);
        // RFC 3168 (6.1.1): accept a request for ECN, unless the SYN is marked CE, which indicates a broken path.
        let ecn = segment.has(Flags::ECE.with(Flags::CWR)) && !segment.congestion_experienced;
        //= https://www.rfc-editor.org/rfc/rfc7413#section-4.2
        //# Data in a SYN without a valid cookie isn't acknowledged by the SYN-ACK, so the client retransmits it.
        let mut entry = HalfOpen::new(*tuple, listener, now, segment, offer, ecn);
        if full {
            queue.overflows += 1;
            queue.cookie_sent_at = Some(now);
            if !entry.agreed.timestamps {
                //= https://www.rfc-editor.org/rfc/rfc4987#section-3.6
                //# The negotiated options are encoded in the SYN cookie's timestamp.
                entry.agreed = Agreed::default();
            }
            let mut header = entry.syn_ack(now);
            if let Some((value, _)) = &mut header.timestamps {
                *value = cookie::encode_options(*value, entry.agreed, entry.snd_scale);
            }
            let ip_fields = self.ip_fields(listener, tuple);
            return self.replies.push_segment(tuple, &header, &ip_fields, arrival.looped);
        }
        queue.half_open += 1;
        let index = self.half_open.insert(|_, _| entry);
        self.flows.insert(*tuple, Flow::HalfOpen(index));
        self.send_syn_ack(now, index);
    }

    /// Handles an ACK that matches no connection. Returns whether it carried a valid SYN cookie.
    fn accept_cookie(
        &mut self,
        now: Instant,
        listener: u32,
        arrival: &Arrival<'_>,
        tuple: &Tuple,
        segment: &Segment<'_>,
    ) -> bool {
        let Some(Socket { kind: Kind::Listener(queue), options, .. }) = self.sockets.get_mut(listener) else {
            return false;
        };
        if !queue.expects_cookies(now) || segment.has(Flags::RST) || segment.has(Flags::SYN) {
            return false;
        }
        let (irs, iss) = (segment.seq.wrapping_sub(1), segment.ack.wrapping_sub(1));
        let Some(mss) = cookie::check(&self.keys, tuple, irs, iss, now) else { return false };
        queue.half_open += 1;
        let env = Env { now, config: &self.config, is_lean: self.is_lean, options };
        let offer = offer(&env, &self.keys, tuple, arrival.looped, iss);
        let entry = HalfOpen::from_cookie(*tuple, listener, now, segment, offer, mss);
        let index = self.half_open.insert(|_, _| entry);
        self.flows.insert(*tuple, Flow::HalfOpen(index));
        self.complete_half_open(now, index, arrival, tuple, segment);
        // If the accept queue is full, keep no state: the peer's next segment carries the cookie again.
        if self.flows.get(tuple) == Some(&Flow::HalfOpen(index)) {
            self.drop_half_open(index);
        }
        true
    }

    pub(super) fn segment_for_half_open(
        &mut self,
        now: Instant,
        index: u32,
        arrival: &Arrival<'_>,
        tuple: &Tuple,
        segment: &Segment<'_>,
    ) {
        let Some(entry) = self.half_open.get_mut(index) else {
            return;
        };
        let disposition = entry.classify(now, segment);
        let replies = matches!(disposition, half_open::Disposition::SendSynAck | half_open::Disposition::SendAck);
        if replies && !entry.may_reply(now, segment) {
            return;
        }
        match disposition {
            half_open::Disposition::Drop => {}
            half_open::Disposition::SendSynAck => {
                if let Some(entry) = self.half_open.get_mut(index) {
                    if let Some((value, _)) = segment.options.timestamps {
                        entry.timestamp_recent = value;
                        entry.timestamp_recent_at = now;
                    }
                    let header = entry.syn_ack(now);
                    let ip_fields = self.half_open_ip_fields(index);
                    self.replies.push_segment(tuple, &header, &ip_fields, arrival.looped);
                }
            }
            half_open::Disposition::SendAck => {
                let header = entry.ack(now);
                let ip_fields = self.half_open_ip_fields(index);
                self.replies.push_segment(tuple, &header, &ip_fields, arrival.looped);
            }
            half_open::Disposition::Reject => self.reject(tuple, segment, arrival.looped),
            half_open::Disposition::Remove => {
                self.drop_half_open(index);
            }
            half_open::Disposition::Complete => self.complete_half_open(now, index, arrival, tuple, segment),
        }
    }

    fn half_open_ip_fields(&self, index: u32) -> IpFields {
        self.half_open.get(index).map_or(IpFields::default(), |entry| self.ip_fields(entry.listener, &entry.tuple))
    }

    /// Handles the final ACK of a handshake: creates the connection and adds it to the accept queue.
    fn complete_half_open(
        &mut self,
        now: Instant,
        index: u32,
        arrival: &Arrival<'_>,
        tuple: &Tuple,
        segment: &Segment<'_>,
    ) {
        let Some(entry) = self.half_open.get_mut(index) else {
            return;
        };
        let Some(Socket { kind: Kind::Listener(queue), options, policy, party, .. }) =
            self.sockets.get_mut(entry.listener)
        else {
            self.drop_half_open(index);
            return self.reject(tuple, segment, arrival.looped);
        };
        // TCP_DEFER_ACCEPT: wait for data until the option's timeout.
        let defer = options.defer_accept;
        if segment.len() == 0 && entry.waits_for_data(defer) {
            entry.acked = true;
            return;
        }
        if queue.accept_queue_is_full() {
            queue.overflows += 1;
            entry.acked = true;
            return;
        }
        let listener = entry.listener;
        let (options, policy, party) = (options.clone(), policy.clone(), *party);
        let Some(entry) = self.drop_half_open(index) else {
            return;
        };
        let flow_label = self.keys.flow_label(tuple);
        let slot = self.insert_socket(options);
        let Some(socket) = self.sockets.get_mut(slot) else {
            return;
        };
        let env = Env { now, config: &self.config, is_lean: self.is_lean, options: &socket.options };
        let connection = Connection::accept(&env, &entry, flow_label, arrival.looped);
        socket.kind = Kind::Connection(Box::new(connection));
        socket.waits_at = Some(listener);
        (socket.policy, socket.party) = (policy, party);
        socket.counted = true;
        self.ports.add_connection(
            tuple.local_address(),
            self.sockets.get(slot).map(|socket| socket.options.reuse()).unwrap_or_default(),
        );
        self.flows.insert(*tuple, Flow::Socket(slot));
        if let Some(queue) = self.sockets.get_mut(listener).and_then(Socket::listener_mut) {
            queue.queue.push_back(slot);
        }
        // Buffer any payload: the connection has no reader until it is accepted.
        self.segment_for_socket(now, slot, tuple, segment, &mut |_, _| 0);
        self.note_change(listener);
    }
}

/// The parameters of this host's SYN-ACK.
pub(super) fn offer(env: &Env<'_>, keys: &Keys, tuple: &Tuple, looped: bool, iss: u32) -> Offer {
    let limit = receive_limit(env);
    Offer {
        iss,
        mss: own_mss(env, tuple, looped),
        scale: Receiver::scale_to_offer(limit.max(env.config.receive_buffer)),
        window: limit.min(INITIAL_LIMIT).min(usize::from(u16::MAX)),
        timestamp_offset: keys.timestamp_offset(tuple),
    }
}

/// The connection and sequence number of the segment that an ICMP error quotes.
pub(super) fn original_segment(original: &[u8]) -> Option<(Tuple, u32)> {
    // The error may quote only the first eight bytes of the segment, too few for smoltcp's packet view.
    let (source, destination, tcp): (IpAddr, IpAddr, &[u8]) = match original.first()? >> 4 {
        4 => {
            let header_len = usize::from(original[0] & 15) * 4;
            if *original.get(9)? != protocol::TCP {
                return None;
            }
            let source: [u8; 4] = original.get(12..16)?.try_into().ok()?;
            let destination: [u8; 4] = original.get(16..20)?.try_into().ok()?;
            (source.into(), destination.into(), original.get(header_len..)?)
        }
        6 => {
            if *original.get(6)? != protocol::TCP {
                return None;
            }
            let source: [u8; 16] = original.get(8..24)?.try_into().ok()?;
            let destination: [u8; 16] = original.get(24..40)?.try_into().ok()?;
            (source.into(), destination.into(), original.get(40..)?)
        }
        _ => return None,
    };
    let tuple = Tuple {
        local: source,
        local_port: u16::from_be_bytes(tcp.get(0..2)?.try_into().ok()?),
        remote: destination,
        remote_port: u16::from_be_bytes(tcp.get(2..4)?.try_into().ok()?),
    };
    Some((tuple, u32::from_be_bytes(tcp.get(4..8)?.try_into().ok()?)))
}
