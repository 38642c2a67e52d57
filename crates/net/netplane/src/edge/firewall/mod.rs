//! Gives a job the connections that its node's firewall would allow the node's own programs.
//!
//! The first packet of each connection is judged by a [probe](host::firewall), and the rest passes. So a connection
//! survives its migration to a node whose conntrack has never seen it. These need no probe:
//!
//! - traffic with other jobs and with gateways, and a job's connections to published ports;
//! - incoming traffic from nodes, to a port that is published on all addresses, or to a job with `--allow` rules.
//!
//! The kernel normally judges a probe before the system call returns. With receive packet steering or NFQUEUE it does so
//! later, and a dropped probe leaves no trace. An incoming packet without an answer is therefore held for a short time.

mod prober;

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::Duration;

use api::{GatewayView, NetworkRules};
use host::firewall::{Filtering, Ticket};
use netstack::Instant;
use sys::net::tun::Tun;

use self::prober::Prober;
use super::packet::{FlowKey, Kind, Packet};
use crate::recent::Recent;

/// How long an answer applies to further connections between the same hosts and to the same port.
const ANSWER_LIFETIME: Duration = Duration::from_millis(100);
/// The same for an outgoing probe that was accepted late, whose packet the job has to send again.
const LATE_ANSWER_LIFETIME: Duration = Duration::from_secs(3);
const ANSWERS_MAX: usize = 8192;
/// The delays between the lookups of a pending probe. After the last, it counts as dropped.
const LOOKUP_DELAYS: [Duration; 3] = [Duration::from_millis(1), Duration::from_millis(10), Duration::from_millis(100)];
const HELD_MAX: usize = 128;

/// The firewall's decision about a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    Accepted,
    Dropped,
    Pending(Probe),
}

impl Answer {
    pub(super) fn of(is_accepted: bool) -> Answer {
        if is_accepted { Answer::Accepted } else { Answer::Dropped }
    }
}

/// A probe that was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Probe(Question, Ticket);

/// The connections that share an answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Question {
    is_incoming: bool,
    remote: IpAddr,
    protocol: u8,
    /// The destination port.
    port: u16,
}

#[derive(Debug)]
struct Held {
    probe: Probe,
    /// The incoming packet after its virtio-net header.
    bytes: Vec<u8>,
    lookups: usize,
    due: Instant,
}

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Firewall {
    /// Without it, every connection that needs a probe is dropped.
    prober: Option<Prober>,
    /// Whether the connections are accepted, and until when that holds.
    answers: HashMap<Question, (bool, Instant)>,
    /// The accepted UDP flows. They continue in both directions.
    datagram_flows: Recent<FlowKey, ()>,
    held: Vec<Held>,
    has_overflowed: bool,
    dropped: u64,
}

impl Firewall {
    pub(super) fn thaw(datagram_flows: Vec<(FlowKey, ())>, now: Instant) -> Firewall {
        Firewall {
            prober: None,
            answers: HashMap::new(),
            datagram_flows: Recent::new(datagram_flows, now),
            held: Vec::new(),
            has_overflowed: false,
            dropped: 0,
        }
    }

    /// Only the UDP flows migrate. The answers are another node's, and peers retransmit the held packets.
    pub(super) fn freeze(&mut self, now: Instant) -> Vec<(FlowKey, ())> {
        self.datagram_flows.entries(now)
    }

    pub(super) fn follow(&mut self, filtering: Filtering, tun: &Tun, owner: (u32, u32)) {
        if let Some(prober) = &mut self.prober {
            prober.key = filtering.key;
        } else if filtering.is_active() {
            // This thread is in the job's namespace, and the TUN device in the node's.
            match tun.namespace().and_then(|node| node.run(|| Prober::open(filtering.key, owner))) {
                Ok(prober) => self.prober = Some(prober),
                Err(error) => tracing::warn!(%error, "can't probe the node's firewall, so it counts as closed"),
            }
        }
    }

    /// Judges an incoming packet. `is_reply` tells that it belongs to a flow that the job began.
    pub(super) fn admit(
        &mut self,
        packet: &Packet,
        is_reply: bool,
        view: &GatewayView,
        rules: &NetworkRules,
        now: Instant,
    ) -> Answer {
        let (remote, port) = (packet.source.ip(), packet.destination.port());
        if !view.firewall.is_active() || !may_open(packet) || is_in_cluster(remote, view) {
            return Answer::Accepted;
        }
        let mut published = rules.publish.iter().filter(|published| published.address.is_none());
        let is_exempt = is_reply
            || !view.firewall.incoming
            || !rules.allow.is_empty()
            || view.nodes.contains(&remote)
            || published.any(|published| (Some(published.transport), published.job_port) == (packet.transport(), port));
        let question = Question { is_incoming: true, remote, protocol: packet.protocol, port };
        self.judge(packet, packet.incoming_flow(), (!is_exempt).then_some(question), now)
    }

    /// Judges an outgoing packet.
    pub(super) fn let_out(&mut self, packet: &Packet, view: &GatewayView, now: Instant) -> Answer {
        let (remote, port) = (packet.destination.ip(), packet.destination.port());
        if !view.firewall.is_active() || !may_open(packet) || is_in_cluster(remote, view) {
            return Answer::Accepted;
        }
        let is_published = |(transport, own, _): &(_, std::net::SocketAddr, _)| {
            (Some(*transport), own.port()) == (packet.transport(), port)
        };
        let is_exempt = !view.firewall.outgoing
            || remote.is_multicast()
            || (view.nodes.contains(&remote) && view.own_ports.iter().any(is_published));
        let question = Question { is_incoming: false, remote, protocol: packet.protocol, port };
        self.judge(packet, packet.outgoing_flow(), (!is_exempt).then_some(question), now)
    }

    fn judge(&mut self, packet: &Packet, flow: FlowKey, question: Option<Question>, now: Instant) -> Answer {
        let is_datagram = packet.kind == Kind::Udp;
        if is_datagram && self.datagram_flows.get(flow, now).is_some() {
            return Answer::Accepted;
        }
        let answer = question.map_or(Answer::Accepted, |question| self.ask(question, packet.source.port(), now));
        if is_datagram && answer == Answer::Accepted {
            self.datagram_flows.insert(flow, (), now);
        }
        answer
    }

    fn ask(&mut self, question: Question, source_port: u16, now: Instant) -> Answer {
        if let Some((is_accepted, _)) = self.answers.get(&question).filter(|(_, until)| now < *until) {
            return Answer::of(*is_accepted);
        }
        let Some(prober) = &mut self.prober else { return Answer::Dropped };
        let answer = prober.probe(question, source_port).unwrap_or_else(|error| {
            tracing::debug!(%error, ?question, "can't probe the node's firewall");
            Answer::Dropped
        });
        if !matches!(answer, Answer::Pending(_)) {
            self.remember(question, answer == Answer::Accepted, now + ANSWER_LIFETIME);
        }
        answer
    }

    fn remember(&mut self, question: Question, is_accepted: bool, until: Instant) {
        if self.answers.len() >= ANSWERS_MAX {
            self.answers.clear();
        }
        self.answers.insert(question, (is_accepted, until));
        if !is_accepted {
            self.dropped += 1;
            if self.dropped.is_power_of_two() {
                tracing::info!(?question, count = self.dropped, "the node's firewall forbids a connection");
            }
        }
    }

    /// Waits for a pending probe. `bytes` are empty for an outgoing packet.
    pub(super) fn hold(&mut self, probe: Probe, bytes: Vec<u8>, now: Instant) {
        if self.held.len() < HELD_MAX {
            self.held.push(Held { probe, bytes, lookups: 0, due: now + LOOKUP_DELAYS[0] });
        } else {
            self.has_overflowed = true;
        }
    }

    pub(super) fn due(&self) -> Option<Instant> {
        self.held.iter().map(|held| held.due).min()
    }

    /// Looks up the probes that are due, and returns the incoming packets that turn out to be accepted.
    pub(super) fn poll_accepted(&mut self, now: Instant) -> Vec<Vec<u8>> {
        let mut accepted = Vec::new();
        for mut held in Vec::from_iter(self.held.extract_if(.., |held| held.due <= now)) {
            let Probe(question, _) = held.probe;
            held.lookups += 1;
            if self.prober.as_mut().is_some_and(|prober| prober.has_passed(held.probe).unwrap_or(false)) {
                let lifetime = if question.is_incoming { ANSWER_LIFETIME } else { LATE_ANSWER_LIFETIME };
                self.remember(question, true, now + lifetime);
                accepted.extend(question.is_incoming.then_some(held.bytes));
            } else if let Some(delay) = LOOKUP_DELAYS.get(held.lookups) {
                self.held.push(Held { due: now + *delay, ..held });
            } else {
                self.remember(question, false, now + ANSWER_LIFETIME);
            }
        }
        accepted
    }

    /// Whether a packet could not be held since the last call, as in a flood.
    pub(super) fn take_overflow(&mut self) -> bool {
        std::mem::take(&mut self.has_overflowed)
    }
}

/// Whether the packet can be the first of a connection.
fn may_open(packet: &Packet) -> bool {
    matches!(packet.kind, Kind::Syn { .. } | Kind::Udp | Kind::EchoRequest | Kind::Other)
}

fn is_in_cluster(address: IpAddr, view: &GatewayView) -> bool {
    view.jobs.iter().any(|prefix| prefix.contains(&address)) || view.gateway_at(address).is_some()
}
