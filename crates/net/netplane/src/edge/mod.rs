//! The edge of a job's network, which every packet passes on its way to or from the node.
//!
//! Outgoing packets leave through the TUN device, unless a gateway has to translate them ([`flows`]). Those are sent
//! on the node's gateway interface, in a frame addressed to that gateway. Incoming packets always arrive through the
//! TUN device, and are checked against the job's access rules.
//!
//! ```text
//! job  <->  services  <->  policy, access rules and the node's firewall  <->  gateway  <->  node
//! ```
//!
//! Flows to virtual addresses are translated nearest to the job ([`services`], with [`endpoints`] and [`rewrite`]), so the
//! policy, the [`firewall`] and the gateways see their endpoints.

mod endpoints;
mod firewall;
mod flows;
mod packet;
mod rewrite;
mod services;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io::{self, IoSlice};
use std::net::SocketAddr;

use api::{GatewayId, GatewayView, JobNetwork, NetworkRules};
use netstack::{Instant, Stack, State};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use sys::net::packet::OffloadSocket;
use sys::net::tun::{self, ETHERNET_LEN, HEADER_LEN, Tun};

use self::firewall::{Answer, Firewall};
use self::flows::Flows;
pub(crate) use self::flows::{FlowsImage, GatewayFlow};
use self::packet::{FlowKey, Kind, Packet};
use self::services::{PacketFate, Services};

/// The saved state of an [`Edge`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EdgeImage {
    rules: NetworkRules,
    pub(crate) flows: FlowsImage,
    returned: Vec<ByteBuf>,
}

impl EdgeImage {
    /// The state of a job that has not run yet. The default is that of a checkpoint file that predates gateways.
    pub(crate) fn of_new_job() -> EdgeImage {
        EdgeImage { flows: FlowsImage::of_new_job(), ..EdgeImage::default() }
    }
}

/// A new TCP connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Opening {
    /// Its packets leave in the outer form, which may equal the job's, possibly through a gateway.
    Leaving { inner: FlowKey, outer: FlowKey, gateway: Option<GatewayId> },
    /// Its endpoint is the job itself. The edge must see its packets, which have these forms.
    Rewritten([FlowKey; 2]),
}

/// Where an outgoing packet goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Exit {
    /// To the TUN device, or to a gateway.
    Node(Option<GatewayId>),
    /// It was dropped, refused or returned.
    Nowhere,
}

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct Edge {
    pub(crate) rules: NetworkRules,
    view: GatewayView,
    flows: Flows,
    services: Services,
    firewall: Firewall,
    /// The first part of the last outgoing packet if that was rewritten, and otherwise empty.
    rewritten: Vec<u8>,
    /// Packets for the job, each after its virtio-net header: refusals, and its own through a service. No rule applies to them.
    pub(crate) returned: VecDeque<Vec<u8>>,
    /// Opened on first use, because closing a packet socket takes milliseconds.
    socket: Option<OffloadSocket>,
}

impl Edge {
    pub(crate) fn thaw(EdgeImage { rules, mut flows, returned }: EdgeImage, now: Instant) -> Edge {
        Edge {
            rules,
            view: GatewayView::default(),
            services: Services::thaw(std::mem::take(&mut flows.services), now),
            firewall: Firewall::thaw(std::mem::take(&mut flows.firewall_flows), now),
            flows: Flows::thaw(flows, now),
            rewritten: Vec::new(),
            returned: returned.into_iter().map(ByteBuf::into_vec).collect(),
            socket: None,
        }
    }

    pub(crate) fn freeze(&mut self, now: Instant) -> EdgeImage {
        let flows = self.flows.freeze(self.services.freeze(now), self.firewall.freeze(now), now);
        let returned = self.returned.iter().cloned();
        EdgeImage { rules: self.rules.clone(), flows, returned: returned.map(ByteBuf::from).collect() }
    }

    pub(crate) fn set_view(&mut self, view: GatewayView, now: Instant) {
        self.flows.set_translating(view.translator.is_some(), now);
        self.services.set_table(view.services.clone());
        self.view = view;
    }

    /// Prepares to probe the node's firewall on behalf of this user and group, if the view requires it.
    pub(crate) fn follow_firewall(&mut self, tun: &Tun, owner: (u32, u32)) {
        self.firewall.follow(self.view.firewall, tun, owner);
    }

    /// When [`Edge::release_held`] has work.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.firewall.due()
    }

    /// Moves the packets that the node's firewall has accepted meanwhile to `returned`. Returns whether more packets
    /// arrived than could be held.
    pub(crate) fn release_held(&mut self, now: Instant) -> bool {
        for mut bytes in self.firewall.poll_accepted(now) {
            if self.receive(&mut bytes, || now) {
                self.returned.push_back(bytes);
            }
        }
        self.firewall.take_overflow()
    }

    pub(crate) fn view(&self) -> &GatewayView {
        &self.view
    }

    /// The recorded gateway of a TCP connection, for [`Edge::add_flow`].
    pub(crate) fn flow(&self, local: SocketAddr, remote: SocketAddr) -> GatewayFlow {
        self.flows.tcp_flow((local.port(), remote))
    }

    /// Makes a worker's edge route a connection as the main thread's does.
    pub(crate) fn add_flow(&mut self, flow: GatewayFlow) {
        self.flows.set_tcp_flow(flow);
    }

    /// Whether this edge rewrites the packets of a TCP connection, so that no other thread can serve it.
    pub(crate) fn rewrites(&self, local: SocketAddr, remote: SocketAddr) -> bool {
        self.services.forms((local.port(), remote)).is_some()
    }

    /// Whether some incoming SYNs are dropped.
    pub(crate) fn checks_incoming_syns(&self) -> bool {
        !self.rules.allow.is_empty() || self.rules.policy.ingress.is_some() || self.view.firewall.incoming
    }

    /// Whether incoming SYNs depend on more than the job's `--allow` rules.
    pub(crate) fn judges_syns_itself(&self) -> bool {
        self.rules.policy.ingress.is_some() || (self.view.firewall.incoming && self.rules.allow.is_empty())
    }

    /// Whether some outgoing SYNs are rewritten or dropped.
    pub(crate) fn checks_outgoing_syns(&self) -> bool {
        self.services.is_active() || self.rules.policy.egress.is_some() || self.view.firewall.outgoing
    }

    /// Whether an incoming packet may reach the job.
    pub(crate) fn admits(&mut self, packet: &[u8], now: impl FnOnce() -> Instant) -> bool {
        self.judge(packet, now) == Answer::Accepted
    }

    fn judge(&mut self, packet: &[u8], now: impl FnOnce() -> Instant) -> Answer {
        let is_open = !self.checks_incoming_syns();
        let records_flows =
            !self.view.gateways.is_empty() || !self.rules.policy.is_open() || self.view.firewall.outgoing;
        if is_open && (packet::is_tcp(packet) || !records_flows) {
            return Answer::Accepted;
        }
        let Some(packet) = Packet::parse(packet) else { return Answer::of(is_open) };
        let now = now();
        let is_reply = self.view.firewall.incoming && self.flows.is_translated_reply(&packet, now);
        match self.firewall.admit(&packet, is_reply, &self.view, &self.rules, now) {
            Answer::Accepted => Answer::of(self.flows.admit(&packet, &self.view, &self.rules, now)),
            other => other,
        }
    }

    /// Like [`Edge::admits`] for a packet after its virtio-net header. One from an endpoint gets its service's address.
    pub(crate) fn receive(&mut self, bytes: &mut [u8], now: impl Fn() -> Instant) -> bool {
        let Some((header, bytes)) = bytes.split_first_chunk_mut() else { return false };
        let answer = self.judge(bytes, &now);
        if let Answer::Pending(probe) = answer {
            self.firewall.hold(probe, [&header[..], bytes].concat(), now());
        }
        let is_admitted = answer == Answer::Accepted;
        if is_admitted && self.services.is_active() {
            self.rewrite_incoming(header, bytes, now());
        }
        is_admitted
    }

    fn rewrite_incoming(&mut self, header: &[u8; HEADER_LEN], bytes: &mut [u8], now: Instant) -> Option<()> {
        let packet = Packet::parse(bytes)?;
        if packet.kind != Kind::IcmpError {
            return rewrite::readdress(header, bytes, &packet, self.services.incoming(&packet, now)?);
        }
        let quote = packet.parse_quote(bytes)?;
        let (port, remote) = self.services.inner(quote.transport()?, quote.outgoing_flow(), now)?;
        rewrite::readdress_quote(bytes, &packet, &quote, ((quote.source.ip(), port).into(), remote))
    }

    /// Whether the policy allows a packet that doesn't pass [`Edge::send`].
    pub(crate) fn may_leave(&mut self, packet: &[u8], now: Instant) -> bool {
        let policy = &self.rules.policy;
        Packet::parse(packet).map_or(policy.egress.is_none(), |packet| self.flows.may_leave(&packet, policy, now))
    }

    /// Sends a packet with this virtio-net header. Its first part must hold its IP and transport headers.
    pub(crate) fn send(
        &mut self,
        tun: &Tun,
        header: &[u8; HEADER_LEN],
        parts: [&[u8]; 3],
        now: Instant,
    ) -> io::Result<()> {
        let Exit::Node(gateway) = self.prepare(header, parts, now) else { return Ok(()) };
        let first = if self.rewritten.is_empty() { parts[0] } else { &self.rewritten };
        let [first, second, third] = [first, parts[1], parts[2]].map(IoSlice::new);
        let Some(gateway) = gateway else {
            return tun.send(&[IoSlice::new(header), first, second, third]);
        };
        let socket = match &mut self.socket {
            Some(socket) => socket,
            // This thread is in the job's namespace, and the TUN device in the node's.
            None => self.socket.insert(tun.namespace()?.run(|| OffloadSocket::open(api::GATEWAY_DEVICE))?),
        };
        let mut header = *header;
        tun::shift(&mut header, ETHERNET_LEN as isize);
        let ethertype: u16 = if parts[0][0] >> 4 == 4 { 0x0800 } else { 0x86dd };
        let mut ethernet = [0; ETHERNET_LEN];
        ethernet[..6].copy_from_slice(&gateway.mac_address());
        ethernet[12..].copy_from_slice(&ethertype.to_be_bytes());
        socket.send(ethertype, &[IoSlice::new(&header), IoSlice::new(&ethernet), first, second, third])
    }

    /// The first part of the last packet as it was sent, given that part as the job wrote it.
    pub(crate) fn as_sent<'a>(&'a self, first: &'a [u8]) -> &'a [u8] {
        if self.rewritten.is_empty() { first } else { &self.rewritten }
    }

    /// Translates an outgoing packet, applies the policy to the result, and chooses its gateway.
    fn prepare(&mut self, header: &[u8; HEADER_LEN], parts: [&[u8]; 3], now: Instant) -> Exit {
        self.rewritten.clear();
        let has_gateways = !self.view.gateways.is_empty() || self.flows.has_tcp();
        if !has_gateways && self.rules.is_empty() && !self.services.is_active() && !self.view.firewall.is_active() {
            return Exit::Node(None);
        }
        let Some(mut packet) = Packet::parse(parts[0]) else {
            let is_open = self.rules.policy.egress.is_none() && !self.view.firewall.outgoing;
            return if is_open { Exit::Node(None) } else { Exit::Nowhere };
        };
        match self.rewrite_outgoing(header, parts[0], &packet, now) {
            None | Some(PacketFate::Unchanged) => self.rewritten.clear(),
            Some(PacketFate::Send(ends)) => (packet.source, packet.destination) = ends,
            Some(PacketFate::Return(_)) => {
                self.returned.push_back([header, &self.rewritten[..], parts[1], parts[2]].concat());
                return Exit::Nowhere;
            }
            Some(PacketFate::Refuse) if packet.kind == Kind::LaterFragment => return Exit::Nowhere,
            Some(PacketFate::Refuse) => return self.refuse(parts[0]),
        }
        if !self.flows.may_leave(&packet, &self.rules.policy, now) {
            return Exit::Nowhere;
        }
        match self.firewall.let_out(&packet, &self.view, now) {
            Answer::Accepted => Exit::Node(self.flows.route(&packet, &self.view, &self.rules, now)),
            Answer::Dropped => self.refuse(parts[0]),
            Answer::Pending(probe) => {
                self.firewall.hold(probe, Vec::new(), now);
                Exit::Nowhere
            }
        }
    }

    /// Responds to the job's packet with a reset or an ICMP error.
    fn refuse(&mut self, bytes: &[u8]) -> Exit {
        let refusal = Packet::parse(bytes).map(|packet| rewrite::refusal(bytes, &packet));
        self.returned.extend(refusal.map(|refusal| [&[0; HEADER_LEN], &refusal[..]].concat()));
        Exit::Nowhere
    }

    /// Decides about a packet, and stores its first part if that changes. `None` if it is no concern of the services.
    fn rewrite_outgoing(
        &mut self,
        header: &[u8; HEADER_LEN],
        bytes: &[u8],
        packet: &Packet,
        now: Instant,
    ) -> Option<PacketFate> {
        if !self.services.is_active() {
            return None;
        }
        let quote = if packet.kind == Kind::IcmpError { Some(packet.parse_quote(bytes)?) } else { None };
        let verdict = match &quote {
            Some(quote) => self.services.existing(quote.transport()?, quote.incoming_flow(), now),
            None => self.services.outgoing(packet, now),
        };
        if let PacketFate::Send((source, destination)) | PacketFate::Return((source, destination)) = verdict {
            self.rewritten.extend_from_slice(bytes);
            if let Some(quote) = &quote {
                rewrite::readdress_quote(&mut self.rewritten, packet, quote, (destination, source))?;
            }
            rewrite::readdress(header, &mut self.rewritten, packet, (source, destination))?;
        }
        Some(verdict)
    }

    /// If the packet opens a TCP connection, returns how its later packets must be treated.
    pub(crate) fn route_opening(&mut self, packet: &[u8], now: Instant) -> Option<Opening> {
        let mut packet =
            Packet::parse(packet).filter(|parsed| matches!(parsed.kind, Kind::Syn { .. } | Kind::SynAck { .. }))?;
        let inner = packet.outgoing_flow();
        match self.services.is_active().then(|| self.services.outgoing(&packet, now)) {
            None | Some(PacketFate::Unchanged) => {}
            Some(PacketFate::Send(ends)) => (packet.source, packet.destination) = ends,
            Some(PacketFate::Return(_) | PacketFate::Refuse) => {
                return self.services.forms(inner).map(Opening::Rewritten);
            }
        }
        let outer = packet.outgoing_flow();
        self.flows.route(&packet, &self.view, &self.rules, now);
        Some(Opening::Leaving { inner, outer, gateway: self.flows.tcp_flow(outer).gateway() })
    }

    /// The TCP connections with a recorded gateway, in their form on the network.
    pub(crate) fn translated(&self) -> impl Iterator<Item = (FlowKey, GatewayId)> {
        self.flows.translated()
    }

    /// The forms of each [`Opening::Rewritten`] connection.
    pub(crate) fn rewritten_flows(&self) -> impl Iterator<Item = FlowKey> {
        self.services.returning_forms()
    }

    /// The two forms of each [`Opening::Leaving`] connection, if they differ.
    pub(crate) fn readdressed_flows(&self) -> impl Iterator<Item = (FlowKey, FlowKey)> {
        self.services.leaving_forms()
    }

    /// The local and remote addresses of the TCP connections that the stack may know by others.
    pub(crate) fn outer_connections(&self) -> impl Iterator<Item = (SocketAddr, SocketAddr)> {
        self.services.connections()
    }

    /// Forgets closed connections if there are many, and returns whether it did. `open` lists the job's connections, unless they are on another node.
    pub(crate) fn sweep(&mut self, open: impl FnOnce() -> Option<Vec<FlowKey>>) -> bool {
        let Some(open) = (self.flows.needs_sweep() || self.services.needs_sweep()).then(open).flatten() else {
            return false;
        };
        self.services.sweep(&open);
        self.flows.sweep(open.into_iter().map(|inner| self.services.outer(inner)));
        true
    }

    /// The rules, and the connections through gateways if the sockets are on this node.
    pub(crate) fn describe(
        &mut self,
        is_here: bool,
        open: impl FnOnce() -> Option<Vec<FlowKey>>,
        now: Instant,
    ) -> JobNetwork {
        let mut network = JobNetwork { rules: self.rules.clone(), ..Default::default() };
        if is_here {
            let has_tcp = self.flows.has_tcp() || !self.rules.publish.is_empty();
            let open = has_tcp.then(open).flatten().into_iter().flatten().map(|inner| self.services.outer(inner));
            network.gateways = self.flows.count(open, &self.view, now).into_iter().collect();
        }
        network
    }
}

pub(crate) fn open_connections(stack: &Stack) -> impl Iterator<Item = FlowKey> {
    stack.sockets().filter(|id| stack.status(*id).state != State::Closed).filter_map(|id| {
        let (local, remote) = stack.tcp_endpoints(id);
        Some((local?.port(), remote?))
    })
}
