//! Remembers the gateway of each outgoing flow, and decides which packets a job's access rules and policy allow.
//!
//! A peer knows a translated flow by the address of the node on which the flow began. All its packets must therefore
//! keep passing that node's gateway, wherever the job runs. Connections to a published port need no entry, because
//! their peer address is that of the gateway.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;

use api::{ConnectionCounts, GatewayId, GatewayView, NetworkPolicy, NetworkRules, Transport};
use netstack::Instant;
use rustc_hash::FxHashMap;
use serde::{Deserialize, Serialize};

use super::packet::{FlowKey, Kind, Packet};
use super::services::ServicesImage;
use crate::recent::Recent;

/// Entries of closed connections are removed once the table has doubled, and has at least this size.
const SWEEP_MIN: usize = 1024;
/// When translation begins for a running job, its datagrams may be replies to requests that weren't recorded. For this
/// long, all count as replies.
const LEARNING: Duration = Duration::from_secs(5);
/// The number of fragmented datagrams that may be in transmission at once.
const FRAGMENTED_MAX: usize = 64;

/// The job's port and a remote host.
type PeerKey = (u16, IpAddr);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct TcpFlow {
    gateway: GatewayId,
    /// Tells a retransmitted SYN from a new connection with the same ports.
    initial_sequence: u32,
}

/// A TCP connection, and its entry if it has one.
#[derive(Debug, Clone, Copy)]
pub(crate) struct GatewayFlow(FlowKey, Option<TcpFlow>);

impl GatewayFlow {
    pub(super) fn gateway(self) -> Option<GatewayId> {
        self.1.map(|flow| flow.gateway)
    }
}

/// The saved state of [`Flows`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FlowsImage {
    tcp: Vec<(FlowKey, TcpFlow)>,
    udp: Vec<(FlowKey, GatewayId)>,
    udp_clients: Vec<(PeerKey, ())>,
    udp_servers: Vec<(PeerKey, ())>,
    /// Whether `udp_clients` is complete.
    knows_clients: bool,
    policy_flows: Vec<(FlowKey, ())>,
    /// These are here because they also have to follow the sockets from their home node.
    pub(super) services: ServicesImage,
    pub(super) firewall_flows: Vec<(FlowKey, ())>,
}

impl FlowsImage {
    /// The flows of a job that has not run yet.
    pub(super) fn of_new_job() -> FlowsImage {
        FlowsImage { knows_clients: true, ..FlowsImage::default() }
    }
}

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Flows {
    tcp: FxHashMap<FlowKey, TcpFlow>,
    sweep_at: usize,
    udp: Recent<FlowKey, GatewayId>,
    /// Hosts that sent datagrams to the job's own address. They expect replies from that address.
    udp_clients: Recent<PeerKey, ()>,
    /// From when on `udp_clients` is complete. `None` while they aren't recorded, because nothing is translated.
    knows_clients_from: Option<Instant>,
    /// Hosts to which a job with access rules sent datagrams. Their replies are admitted.
    udp_servers: Recent<PeerKey, ()>,
    /// The UDP flows that the policy has allowed. They continue in both directions.
    policy_flows: Recent<FlowKey, ()>,
    /// The destination, identification and gateway of the latest fragmented datagrams.
    fragmented: VecDeque<(IpAddr, u32, Option<GatewayId>)>,
}

impl Flows {
    pub(super) fn thaw(image: FlowsImage, now: Instant) -> Flows {
        let FlowsImage {
            tcp,
            udp,
            udp_clients,
            udp_servers,
            knows_clients,
            policy_flows,
            services: _,
            firewall_flows: _,
        } = image;
        Flows {
            knows_clients_from: knows_clients.then_some(now),
            sweep_at: SWEEP_MIN.max(tcp.len()),
            tcp: tcp.into_iter().collect(),
            udp: Recent::new(udp, now),
            udp_clients: Recent::new(udp_clients, now),
            udp_servers: Recent::new(udp_servers, now),
            policy_flows: Recent::new(policy_flows, now),
            fragmented: VecDeque::new(),
        }
    }

    pub(super) fn freeze(
        &mut self,
        services: ServicesImage,
        firewall_flows: Vec<(FlowKey, ())>,
        now: Instant,
    ) -> FlowsImage {
        let Flows { tcp, sweep_at: _, udp, udp_clients, knows_clients_from, udp_servers, policy_flows, fragmented: _ } =
            self;
        FlowsImage {
            knows_clients: knows_clients_from.is_some_and(|from| from <= now),
            tcp: tcp.iter().map(|(key, flow)| (*key, *flow)).collect(),
            udp: udp.entries(now),
            udp_clients: udp_clients.entries(now),
            udp_servers: udp_servers.entries(now),
            policy_flows: policy_flows.entries(now),
            services,
            firewall_flows,
        }
    }

    /// Notes whether new flows are translated from now on.
    pub(super) fn set_translating(&mut self, is_translating: bool, now: Instant) {
        self.knows_clients_from = is_translating.then(|| self.knows_clients_from.unwrap_or(now + LEARNING));
    }

    /// The gateway through which an outgoing packet leaves, if any.
    pub(super) fn route(
        &mut self,
        packet: &Packet,
        view: &GatewayView,
        rules: &NetworkRules,
        now: Instant,
    ) -> Option<GatewayId> {
        let remote = packet.destination.ip();
        if let Some(gateway) = view.gateway_at(remote) {
            return Some(gateway);
        }
        let key = packet.outgoing_flow();
        let translator = || view.translator_for(packet.source.ip(), remote);
        let transport = if packet.kind == Kind::Udp { Transport::Udp } else { Transport::Tcp };
        let publisher = view.gateway_of_port(transport, packet.destination);
        let gateway = match packet.kind {
            _ if publisher.is_some() => publisher,
            Kind::Tcp => self.tcp.get(&key).map(|flow| flow.gateway),
            Kind::Syn { sequence } => self.route_syn(key, sequence, translator()),
            // Only a simultaneous open keeps its entry.
            Kind::SynAck { sequence } => self.route_syn(key, sequence, None),
            Kind::Udp => {
                if !rules.allow.is_empty() {
                    self.udp_servers.insert((key.0, remote), (), now);
                }
                let is_up = |gateway: &GatewayId| view.gateways.contains(gateway) && !view.down.contains(gateway);
                self.udp.get(key, now).filter(is_up).or_else(|| {
                    let gateway = translator().filter(|_| self.udp_clients.get((key.0, remote), now).is_none())?;
                    if self.knows_clients_from.is_none_or(|from| now < from) {
                        self.udp_clients.insert((key.0, remote), (), now);
                        return None;
                    }
                    self.udp.insert(key, gateway, now);
                    Some(gateway)
                })
            }
            Kind::EchoRequest => translator(),
            Kind::LaterFragment => {
                let mut latest = self.fragmented.iter();
                return latest.find(|(to, id, _)| (*to, Some(*id)) == (remote, packet.fragment))?.2;
            }
            Kind::IcmpError | Kind::Icmp | Kind::Other => None,
        };
        if let Some(id) = packet.fragment {
            self.fragmented.truncate(FRAGMENTED_MAX - 1);
            self.fragmented.push_front((remote, id, gateway));
        }
        gateway
    }

    fn route_syn(&mut self, key: FlowKey, initial_sequence: u32, translator: Option<GatewayId>) -> Option<GatewayId> {
        if let Some(flow) = self.tcp.get(&key).filter(|flow| flow.initial_sequence == initial_sequence) {
            return Some(flow.gateway);
        }
        match translator {
            Some(gateway) => self.tcp.insert(key, TcpFlow { gateway, initial_sequence }),
            None => self.tcp.remove(&key),
        };
        translator
    }

    /// Whether an incoming packet may reach the job. A dropped first fragment keeps its datagram from being reassembled.
    pub(super) fn admit(&mut self, packet: &Packet, view: &GatewayView, rules: &NetworkRules, now: Instant) -> bool {
        let (remote, port) = (packet.source.ip(), packet.destination.port());
        let has_rule = |port| rules.policy.allows_from(remote, port) || view.nodes.contains(&remote);
        if !rules.policy.is_open() && !self.policy_allows(packet, packet.incoming_flow(), has_rule, now) {
            return false;
        }
        let is_allowed = |port| {
            let is_published = || rules.publish.iter().any(|published| Some(published.job_port) == port);
            rules.allow.is_empty()
                || rules.allow.iter().any(|rule| rule.network.contains(&remote) && rule.covers(port))
                || view.nodes.contains(&remote)
                // The gateway has applied the rules to the client's address.
                || (view.gateway_at(remote).is_some() && is_published())
        };
        match packet.kind {
            Kind::Syn { .. } => is_allowed(Some(port)),
            Kind::Udp if self.udp.get((port, packet.source), now).is_some() => true,
            Kind::Udp => {
                let is_admitted = is_allowed(Some(port)) || self.udp_servers.get((port, remote), now).is_some();
                if is_admitted && view.translator_for(packet.destination.ip(), remote).is_some() {
                    self.udp_clients.insert((port, remote), (), now);
                }
                is_admitted
            }
            Kind::EchoRequest => is_allowed(None) || rules.allow.iter().any(|rule| rule.network.contains(&remote)),
            Kind::Other => is_allowed(None),
            // Without a SYN, these belong to no connection, and the stack rejects them.
            Kind::SynAck { .. } | Kind::Tcp | Kind::IcmpError | Kind::Icmp | Kind::LaterFragment => true,
        }
    }

    /// Whether an incoming datagram belongs to a flow that the job began through a gateway.
    pub(super) fn is_translated_reply(&mut self, packet: &Packet, now: Instant) -> bool {
        packet.kind == Kind::Udp && self.udp.get(packet.incoming_flow(), now).is_some()
    }

    /// Whether an outgoing packet may leave the job.
    pub(super) fn may_leave(&mut self, packet: &Packet, policy: &NetworkPolicy, now: Instant) -> bool {
        let has_rule = |port| policy.allows_to(packet.destination.ip(), port);
        policy.is_open() || self.policy_allows(packet, packet.outgoing_flow(), has_rule, now)
    }

    /// Judges a packet of either direction by the first of its flow.
    fn policy_allows(
        &mut self,
        packet: &Packet,
        flow: FlowKey,
        has_rule: impl FnOnce(Option<(Transport, u16)>) -> bool,
        now: Instant,
    ) -> bool {
        let port = packet.transport().map(|transport| (transport, packet.destination.port()));
        match packet.kind {
            Kind::Udp if self.policy_flows.get(flow, now).is_some() => true,
            Kind::Udp => {
                let is_allowed = has_rule(port);
                if is_allowed {
                    self.policy_flows.insert(flow, (), now);
                }
                is_allowed
            }
            Kind::Syn { .. } | Kind::EchoRequest | Kind::Other => has_rule(port),
            Kind::SynAck { .. } | Kind::Tcp | Kind::IcmpError | Kind::Icmp | Kind::LaterFragment => true,
        }
    }

    pub(super) fn tcp_flow(&self, key: FlowKey) -> GatewayFlow {
        GatewayFlow(key, self.tcp.get(&key).copied())
    }

    pub(super) fn set_tcp_flow(&mut self, GatewayFlow(key, flow): GatewayFlow) {
        match flow {
            Some(flow) => self.tcp.insert(key, flow),
            None => self.tcp.remove(&key),
        };
    }

    pub(super) fn translated(&self) -> impl Iterator<Item = (FlowKey, GatewayId)> {
        self.tcp.iter().map(|(key, flow)| (*key, flow.gateway))
    }

    pub(super) fn has_tcp(&self) -> bool {
        !self.tcp.is_empty()
    }

    pub(super) fn needs_sweep(&self) -> bool {
        self.tcp.len() > self.sweep_at
    }

    /// Removes the entries of all but the `open` TCP connections.
    pub(super) fn sweep(&mut self, open: impl Iterator<Item = FlowKey>) {
        self.tcp = open.filter_map(|key| Some((key, *self.tcp.get(&key)?))).collect();
        self.sweep_at = SWEEP_MIN.max(self.tcp.len() * 2);
    }

    /// Counts the UDP flows and the `open` TCP connections that pass through each gateway.
    pub(super) fn count(
        &mut self,
        open: impl Iterator<Item = FlowKey>,
        view: &GatewayView,
        now: Instant,
    ) -> BTreeMap<GatewayId, ConnectionCounts> {
        let mut counts = BTreeMap::<_, ConnectionCounts>::new();
        for key in open {
            if let Some(gateway) = view.gateway_at(key.1.ip()) {
                counts.entry(gateway).or_default().published += 1;
            } else if let Some(flow) = self.tcp.get(&key) {
                counts.entry(flow.gateway).or_default().outgoing += 1;
            }
        }
        for (_, gateway) in self.udp.entries(now) {
            counts.entry(gateway).or_default().udp += 1;
        }
        counts
    }
}
