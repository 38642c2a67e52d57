//! The queue of control packets that no connection sends: RSTs, SYN-ACKs, ACKs in TIME-WAIT, and ICMP.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

use crate::ip;
use crate::tcp::segment::{self, Flags, Segment};
use crate::tuple::Tuple;

/// The queue's limit. Further replies are dropped, as on a congested link.
const REPLIES_MAX: usize = 4096;

/// Replies that wait to be sent, each a whole packet.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Replies {
    waiting: VecDeque<Reply>,
}

/// A packet, and whether it goes to loopback.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Reply {
    #[serde(with = "serde_bytes")]
    pub(crate) packet: Vec<u8>,
    pub(crate) looped: bool,
}

impl Replies {
    pub(crate) fn push(&mut self, packet: Vec<u8>, looped: bool) {
        if self.waiting.len() < REPLIES_MAX {
            self.waiting.push_back(Reply { packet, looped });
        }
    }

    /// Inserts non-loopback packets at the front of the queue.
    pub(crate) fn push_first(&mut self, packets: Vec<Vec<u8>>) {
        for packet in packets.into_iter().rev() {
            self.waiting.push_front(Reply { packet, looped: false });
        }
    }

    /// Checks that every queued reply is a valid IP packet.
    pub(crate) fn is_consistent(&self) -> bool {
        self.waiting.iter().all(|reply| ip::is_whole(&reply.packet))
    }

    /// The queued loopback packets.
    pub(crate) fn looped(&self) -> impl Iterator<Item = &[u8]> {
        self.waiting.iter().filter(|reply| reply.looped).map(|reply| reply.packet.as_slice())
    }

    pub(crate) fn pop(&mut self) -> Option<Reply> {
        self.waiting.pop_front()
    }

    /// Queues a TCP segment without payload.
    pub(crate) fn push_segment(&mut self, tuple: &Tuple, header: &segment::Header, options: &IpFields, looped: bool) {
        let ip_header = ip::Header {
            source: tuple.local,
            destination: tuple.remote,
            protocol: ip::protocol::TCP,
            hop_limit: options.ttl,
            traffic_class: options.traffic_class & !3,
            identification: 0,
            flow_label: options.flow_label,
        };
        self.push(header.packet(&ip_header, &[]), looped);
    }
}

/// The per-socket fields of a reply's IP header.
#[derive(Clone, Copy, Debug)]
pub(crate) struct IpFields {
    pub(crate) ttl: u8,
    pub(crate) traffic_class: u8,
    pub(crate) flow_label: u32,
}

impl Default for IpFields {
    fn default() -> Self {
        IpFields { ttl: 64, traffic_class: 0, flow_label: 0 }
    }
}

/// The RST to send in reply to `segment` (RFC 9293, 3.10.7.1), or `None` if `segment` is itself an RST.
pub(crate) fn reset_for(tuple: &Tuple, segment: &Segment<'_>) -> Option<segment::Header> {
    if segment.has(Flags::RST) {
        return None;
    }
    let header = segment::Header {
        source_port: tuple.local_port,
        destination_port: tuple.remote_port,
        ..segment::Header::default()
    };
    Some(if segment.has(Flags::ACK) {
        segment::Header { seq: segment.ack, flags: Flags::RST, ..header }
    } else {
        let len = u32::try_from(segment.len()).unwrap_or(u32::MAX);
        segment::Header { ack: segment.seq.wrapping_add(len), flags: Flags::RST.with(Flags::ACK), ..header }
    })
}
