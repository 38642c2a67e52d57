//! The edge of a job's network, which every packet passes on its way to or from the node.
//!
//! Outgoing packets leave through the TUN device, unless a gateway has to translate them ([`flows`]). Those are sent
//! on the node's gateway interface, in a frame addressed to that gateway. Incoming packets always arrive through the
//! TUN device, and are checked against the job's access rules.

mod flows;
mod packet;
mod recent;
#[cfg(test)]
mod tests;

use std::io::{self, IoSlice};
use std::net::SocketAddr;

use api::{GatewayId, GatewayView, JobNetwork, NetworkRules};
use netstack::{Instant, Stack, State};
use serde::{Deserialize, Serialize};
use sys::net::packet::OffloadSocket;
use sys::net::tun::{self, ETHERNET_LEN, HEADER_LEN, Tun};

use self::flows::{FlowKey, Flows};
pub(crate) use self::flows::{FlowsImage, GatewayFlow};
use self::packet::{Kind, Packet};

/// The saved state of an [`Edge`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct EdgeImage {
    rules: NetworkRules,
    pub(crate) flows: FlowsImage,
}

impl EdgeImage {
    /// The state of a job that has not run yet. The default is that of a job from a release without gateways.
    pub(crate) fn of_new_job() -> EdgeImage {
        EdgeImage { rules: NetworkRules::default(), flows: FlowsImage::of_new_job() }
    }
}

/// See the module documentation.
#[derive(Debug)]
pub(crate) struct Edge {
    pub(crate) rules: NetworkRules,
    view: GatewayView,
    flows: Flows,
    /// Opened on first use, because closing a packet socket takes milliseconds.
    socket: Option<OffloadSocket>,
}

impl Edge {
    pub(crate) fn thaw(EdgeImage { rules, flows }: EdgeImage, now: Instant) -> Edge {
        Edge { rules, view: GatewayView::default(), flows: Flows::thaw(flows, now), socket: None }
    }

    pub(crate) fn freeze(&mut self, now: Instant) -> EdgeImage {
        EdgeImage { rules: self.rules.clone(), flows: self.flows.freeze(now) }
    }

    pub(crate) fn set_view(&mut self, view: GatewayView, now: Instant) {
        self.flows.set_translating(view.translator.is_some(), now);
        self.view = view;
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

    /// Whether an incoming packet may reach the job.
    pub(crate) fn admits(&mut self, packet: &[u8], now: impl FnOnce() -> Instant) -> bool {
        let is_open = self.rules.allow.is_empty();
        if is_open && (self.view.gateways.is_empty() || packet::is_tcp(packet)) {
            return true;
        }
        Packet::parse(packet).map_or(is_open, |packet| self.flows.admit(&packet, &self.view, &self.rules, now()))
    }

    /// Sends a packet with this virtio-net header. Its first part must hold its IP and transport headers.
    pub(crate) fn send(
        &mut self,
        tun: &Tun,
        header: &[u8; HEADER_LEN],
        parts: [&[u8]; 3],
        now: Instant,
    ) -> io::Result<()> {
        let [first, second, third] = parts.map(IoSlice::new);
        let Some(gateway) = self.route(parts[0], now) else {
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

    fn route(&mut self, packet: &[u8], now: Instant) -> Option<GatewayId> {
        if self.view.gateways.is_empty() && self.rules.allow.is_empty() && !self.flows.has_tcp() {
            return None;
        }
        self.flows.route(&Packet::parse(packet)?, &self.view, &self.rules, now)
    }

    /// If the packet opens a TCP connection, returns that and its recorded gateway.
    pub(crate) fn route_opening(&mut self, packet: &[u8], now: Instant) -> Option<(FlowKey, Option<GatewayId>)> {
        let parsed =
            Packet::parse(packet).filter(|parsed| matches!(parsed.kind, Kind::Syn { .. } | Kind::SynAck { .. }))?;
        let key = (parsed.source.port(), parsed.destination);
        self.route(packet, now);
        Some((key, self.flows.tcp_flow(key).gateway()))
    }

    /// The TCP connections with a recorded gateway.
    pub(crate) fn translated(&self) -> impl Iterator<Item = (FlowKey, GatewayId)> {
        self.flows.translated()
    }

    /// Forgets closed connections if there are many, and returns whether it did. `open` lists the job's connections, unless they are on another node.
    pub(crate) fn sweep(&mut self, open: impl FnOnce() -> Option<Vec<FlowKey>>) -> bool {
        self.flows.needs_sweep().then(open).flatten().map(|open| self.flows.sweep(open.into_iter())).is_some()
    }

    /// The rules, and the connections through gateways if the sockets are on this node.
    pub(crate) fn describe(
        &mut self,
        is_here: bool,
        open: impl FnOnce() -> Option<Vec<FlowKey>>,
        now: Instant,
    ) -> JobNetwork {
        let mut network = JobNetwork::default();
        network.rules = self.rules.clone();
        if is_here {
            let has_tcp = self.flows.has_tcp() || !self.rules.publish.is_empty();
            let open = has_tcp.then(open).flatten().into_iter().flatten();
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
