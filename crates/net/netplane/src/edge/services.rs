//! Translates the job's flows to virtual addresses, such as Kubernetes Services, into flows to their endpoints.
//!
//! Each flow has an *inner* form, which the job sees, and an *outer* one on the network. The mappings migrate with the
//! job, so no node has any state of these flows. The job's port stays the same unless another flow has that outer form.
//! To notice this, a job with a service table has a mapping for each outgoing TCP connection, even a direct one.
//!
//! If the endpoint is the job itself, its packets return to it from the virtual address. Such a flow has two mappings,
//! one for each of its sockets.

use std::collections::VecDeque;
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

use api::{ServiceTable, Transport};
use netstack::Instant;
use rustc_hash::{FxHashMap, FxHashSet};
use serde::{Deserialize, Serialize};

use super::endpoints::{AffinityImage, Choice, Endpoints};
use super::packet::{FlowKey, Kind, Packet};
use super::rewrite::Ends;
use crate::recent::Recent;

/// Mappings of closed connections are removed once the table has doubled, and has at least this size.
const SWEEP_MIN: usize = 1024;
/// An idle UDP flow keeps its mapping for at least this long. Each DNS query leaves one, and they are sent in the pause.
const UDP_TIMEOUT: Duration = Duration::from_secs(60);
/// The number of fragmented datagrams that may be in transmission at once.
const FRAGMENTED_MAX: usize = 64;
/// The outer ports of flows that can't keep theirs. They are below the ephemeral ports.
const SPARE_PORTS: Range<u16> = 16_384..32_768;

/// What happens to an outgoing packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PacketFate {
    Unchanged,
    /// It leaves with these addresses.
    Send(Ends),
    /// It returns to the job with these addresses.
    Return(Ends),
    Refuse,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Mapping {
    outer: FlowKey,
    /// The job's address.
    local: IpAddr,
    /// Whether the outer remote end comes from the service table.
    is_chosen: bool,
    /// Tells a retransmitted SYN from a new connection with the same ports.
    initial_sequence: Option<u32>,
}

impl Mapping {
    /// If the job is its own endpoint: the inner form of the flow at its other socket.
    fn partner(&self, (_, service): FlowKey) -> Option<FlowKey> {
        let (port, endpoint) = self.outer;
        (endpoint.ip() == self.local).then(|| (endpoint.port(), (service.ip(), port).into()))
    }
}

/// The saved state of [`Services`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct ServicesImage {
    tcp: Vec<(FlowKey, Mapping)>,
    udp: Vec<(FlowKey, Mapping)>,
    affinity: AffinityImage,
}

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Services {
    endpoints: Endpoints,
    /// The mappings by their inner forms.
    tcp: FxHashMap<FlowKey, Mapping>,
    udp: Recent<FlowKey, Mapping>,
    /// The inner forms by the outer ones. An entry is stale unless that flow's mapping agrees.
    tcp_inner: FxHashMap<FlowKey, FlowKey>,
    udp_inner: Recent<FlowKey, FlowKey>,
    sweep_at: usize,
    /// The addresses and identification of the latest fragmented datagrams, and the verdicts of their first fragments.
    fragmented: VecDeque<((IpAddr, IpAddr, u32), PacketFate)>,
}

impl Services {
    pub(super) fn thaw(ServicesImage { tcp, udp, affinity }: ServicesImage, now: Instant) -> Services {
        let reverse = |(inner, mapping): &(FlowKey, Mapping)| (mapping.outer, *inner);
        Services {
            endpoints: Endpoints::thaw(affinity, now),
            sweep_at: SWEEP_MIN.max(tcp.len()),
            tcp_inner: tcp.iter().map(reverse).collect(),
            udp_inner: Recent::new(udp.iter().map(reverse).collect(), now).lasting(UDP_TIMEOUT),
            tcp: tcp.into_iter().collect(),
            udp: Recent::new(udp, now).lasting(UDP_TIMEOUT),
            fragmented: VecDeque::new(),
        }
    }

    pub(super) fn freeze(&mut self, now: Instant) -> ServicesImage {
        let Services { endpoints, tcp, udp, tcp_inner: _, udp_inner: _, sweep_at: _, fragmented: _ } = self;
        let tcp = tcp.iter().map(|(inner, mapping)| (*inner, *mapping)).collect();
        ServicesImage { tcp, udp: udp.entries(now), affinity: endpoints.freeze(now) }
    }

    pub(super) fn set_table(&mut self, table: Option<ServiceTable>) {
        self.endpoints.table = table;
    }

    /// Whether any packet may need translation.
    pub(super) fn is_active(&self) -> bool {
        self.endpoints.table.is_some() || !self.tcp.is_empty()
    }

    /// Decides about a packet from the job. Repeating this with the same `now` gives the same result.
    pub(super) fn outgoing(&mut self, packet: &Packet, now: Instant) -> PacketFate {
        let inner = packet.outgoing_flow();
        let verdict = match packet.kind {
            Kind::Syn { sequence } => self.open(Transport::Tcp, packet, Some(sequence), now),
            Kind::Udp => self.open(Transport::Udp, packet, None, now),
            Kind::SynAck { .. } | Kind::Tcp => {
                self.tcp.get(&inner).map_or(PacketFate::Unchanged, |it| verdict(inner, it))
            }
            _ => PacketFate::Unchanged,
        };
        self.follow_first_fragment(packet, verdict)
    }

    /// The addresses with which a packet from the network reaches the job, if they change.
    pub(super) fn incoming(&mut self, packet: &Packet, now: Instant) -> Option<Ends> {
        let outer = packet.incoming_flow();
        let inner = packet.transport().and_then(|transport| self.inner(transport, outer, now));
        let to_job = |(port, remote): FlowKey| PacketFate::Return((remote, (packet.destination.ip(), port).into()));
        match self
            .follow_first_fragment(packet, inner.filter(|inner| *inner != outer).map_or(PacketFate::Unchanged, to_job))
        {
            PacketFate::Return(ends) => Some(ends),
            _ => None,
        }
    }

    /// The verdict for the job's packets in a flow that exists.
    pub(super) fn existing(&mut self, transport: Transport, inner: FlowKey, now: Instant) -> PacketFate {
        self.mapping(transport, inner, now).map_or(PacketFate::Unchanged, |mapping| verdict(inner, &mapping))
    }

    /// The inner form of a flow that has a mapping.
    pub(super) fn inner(&mut self, transport: Transport, outer: FlowKey, now: Instant) -> Option<FlowKey> {
        let inner = match transport {
            Transport::Tcp => self.tcp_inner.get(&outer).copied(),
            _ => self.udp_inner.get(outer, now),
        }?;
        self.mapping(transport, inner, now).is_some_and(|mapping| mapping.outer == outer).then_some(inner)
    }

    /// The outer form of a TCP connection.
    pub(super) fn outer(&self, inner: FlowKey) -> FlowKey {
        self.tcp.get(&inner).map_or(inner, |mapping| mapping.outer)
    }

    /// If a TCP connection is translated: its inner form, and the form in which its packets are answered.
    pub(super) fn forms(&self, inner: FlowKey) -> Option<[FlowKey; 2]> {
        let mapping = self.tcp.get(&inner).filter(|mapping| mapping.outer != inner)?;
        Some([inner, mapping.partner(inner).unwrap_or(mapping.outer)])
    }

    /// The [forms](Services::forms) of the TCP connections whose endpoint is the job itself.
    pub(super) fn returning_forms(&self) -> impl Iterator<Item = FlowKey> {
        self.tcp.iter().filter_map(|(inner, it)| self.forms(*inner).filter(|_| it.partner(*inner).is_some())).flatten()
    }

    /// The inner and outer forms of the other translated TCP connections.
    pub(super) fn leaving_forms(&self) -> impl Iterator<Item = (FlowKey, FlowKey)> {
        let leaving = self.tcp.iter().filter(|(inner, it)| it.outer != **inner && it.partner(**inner).is_none());
        leaving.map(|(inner, it)| (*inner, it.outer))
    }

    /// The local and remote address that each TCP connection with a mapping has on the network.
    pub(super) fn connections(&self) -> impl Iterator<Item = (SocketAddr, SocketAddr)> {
        self.tcp.values().map(|mapping| ((mapping.local, mapping.outer.0).into(), mapping.outer.1))
    }

    pub(super) fn needs_sweep(&self) -> bool {
        self.tcp.len() > self.sweep_at
    }

    /// Removes the mappings of all but the `open` TCP connections.
    pub(super) fn sweep(&mut self, open: &[FlowKey]) {
        let open: FxHashSet<_> = open.iter().collect();
        // A connection in a SYN queue isn't listed.
        self.tcp.retain(|inner, it| open.contains(inner) || it.partner(*inner).is_some_and(|it| open.contains(&it)));
        self.tcp_inner = self.tcp.iter().map(|(inner, mapping)| (mapping.outer, *inner)).collect();
        self.sweep_at = SWEEP_MIN.max(self.tcp.len() * 2);
    }

    /// Handles a SYN or a datagram. Both leave their endpoint when the service loses it.
    fn open(
        &mut self,
        transport: Transport,
        packet: &Packet,
        initial_sequence: Option<u32>,
        now: Instant,
    ) -> PacketFate {
        let (inner, local) = (packet.outgoing_flow(), packet.source.ip());
        let known = self.mapping(transport, inner, now).filter(|known| known.initial_sequence == initial_sequence);
        let choice = match known {
            Some(known) if !known.is_chosen && known.outer != inner => Choice::Endpoint(known.outer.1),
            _ => self.endpoints.choose((transport, inner.1), known.map(|known| known.outer.1), now),
        };
        let remote = match choice {
            Choice::Endpoint(endpoint) => endpoint,
            Choice::Direct => inner.1,
            Choice::Refuse => {
                self.remove(transport, inner);
                return PacketFate::Refuse;
            }
        };
        let mapping = match known.filter(|known| known.outer.1 == remote) {
            Some(known) => known,
            None => {
                self.remove(transport, inner);
                let spare = (0..SPARE_PORTS.len())
                    .map(|step| SPARE_PORTS.start + ((usize::from(inner.0) + step) % SPARE_PORTS.len()) as u16);
                let mut ports = [inner.0].into_iter().chain(spare);
                let Some(port) = ports.find(|port| self.inner(transport, (*port, remote), now).is_none()) else {
                    return PacketFate::Refuse;
                };
                Mapping { outer: (port, remote), local, is_chosen: choice != Choice::Direct, initial_sequence }
            }
        };
        if mapping.outer != inner || transport == Transport::Tcp {
            self.insert(transport, inner, mapping, now);
        }
        if let Some(partner) = mapping.partner(inner).filter(|_| mapping.is_chosen) {
            let outer = (inner.1.port(), (local, inner.0).into());
            self.insert(transport, partner, Mapping { outer, local, is_chosen: false, initial_sequence: None }, now);
        }
        verdict(inner, &mapping)
    }

    /// Returns the verdict, except that a later fragment gets that of its datagram's first.
    fn follow_first_fragment(&mut self, packet: &Packet, verdict: PacketFate) -> PacketFate {
        let Some(id) = packet.fragment else { return verdict };
        let datagram = (packet.source.ip(), packet.destination.ip(), id);
        if packet.kind == Kind::LaterFragment {
            return self.fragmented.iter().find(|(known, _)| *known == datagram).map_or(verdict, |(_, first)| *first);
        }
        self.fragmented.truncate(FRAGMENTED_MAX - 1);
        self.fragmented.push_front((datagram, verdict));
        verdict
    }

    fn mapping(&mut self, transport: Transport, inner: FlowKey, now: Instant) -> Option<Mapping> {
        match transport {
            Transport::Tcp => self.tcp.get(&inner).copied(),
            _ => self.udp.get(inner, now),
        }
    }

    fn insert(&mut self, transport: Transport, inner: FlowKey, mapping: Mapping, now: Instant) {
        if transport == Transport::Tcp {
            self.tcp.insert(inner, mapping);
            self.tcp_inner.insert(mapping.outer, inner);
        } else {
            self.udp.insert(inner, mapping, now);
            self.udp_inner.insert(mapping.outer, inner, now);
        }
    }

    fn remove(&mut self, transport: Transport, inner: FlowKey) {
        if transport != Transport::Tcp {
            self.udp.remove(inner);
        } else if let Some(Mapping { outer, .. }) = self.tcp.remove(&inner)
            && self.tcp_inner.get(&outer) == Some(&inner)
        {
            self.tcp_inner.remove(&outer);
        }
    }
}

fn verdict(inner: FlowKey, mapping: &Mapping) -> PacketFate {
    let (port, remote) = mapping.outer;
    match mapping.partner(inner) {
        _ if mapping.outer == inner => PacketFate::Unchanged,
        Some((_, from)) => PacketFate::Return((from, remote)),
        None => PacketFate::Send(((mapping.local, port).into(), remote)),
    }
}
