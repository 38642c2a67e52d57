//! The header fields of an IP packet that select its gateway or decide whether it is admitted.

use std::net::{IpAddr, SocketAddr};

use api::Transport;

pub(super) const ICMP: u8 = 1;
pub(super) const TCP: u8 = 6;
pub(super) const UDP: u8 = 17;
pub(super) const ICMPV6: u8 = 58;
/// The length of an ICMP error before the packet that it quotes.
pub(super) const ICMP_LEN: usize = 8;
/// IPv6 extension headers (RFC 8200 section 4).
const HOP_BY_HOP: u8 = 0;
const ROUTING: u8 = 43;
const FRAGMENT: u8 = 44;
const DESTINATION_OPTIONS: u8 = 60;

const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

/// The job's port and the remote end.
pub(crate) type FlowKey = (u16, SocketAddr);

/// A parsed packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Packet {
    pub(super) source: SocketAddr,
    pub(super) destination: SocketAddr,
    pub(super) kind: Kind,
    /// The IP protocol number.
    pub(super) protocol: u8,
    /// The datagram's identification, if this is a fragment.
    pub(super) fragment: Option<u32>,
    /// The offset of the transport header.
    pub(super) transport_at: usize,
}

/// The content of a packet. Ports are 0 unless it is TCP or UDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A segment that opens a connection.
    Syn {
        sequence: u32,
    },
    SynAck {
        sequence: u32,
    },
    /// Any other segment.
    Tcp,
    Udp,
    EchoRequest,
    /// An ICMP message that quotes the packet which caused it.
    IcmpError,
    /// Any other ICMP message.
    Icmp,
    /// A fragment other than the first, which has no transport header.
    LaterFragment,
    Other,
}

impl Packet {
    /// Parses the headers. `None` if they are incomplete, as in a first fragment that is too short.
    pub(super) fn parse(bytes: &[u8]) -> Option<Packet> {
        Packet::parse_headers(bytes, false)
    }

    /// Parses the packet that this ICMP error quotes. That may end before the TCP flags.
    pub(super) fn parse_quote(&self, bytes: &[u8]) -> Option<Packet> {
        let quote = Packet::parse_headers(bytes.get(self.transport_at + ICMP_LEN..)?, true)?;
        (quote.source.ip() == self.destination.ip()).then_some(quote)
    }

    /// The protocol, if the packet has ports.
    pub(super) fn transport(&self) -> Option<Transport> {
        match self.kind {
            Kind::Syn { .. } | Kind::SynAck { .. } | Kind::Tcp => Some(Transport::Tcp),
            Kind::Udp => Some(Transport::Udp),
            Kind::EchoRequest | Kind::IcmpError | Kind::Icmp | Kind::LaterFragment | Kind::Other => None,
        }
    }

    /// The flow of a packet from the job.
    pub(super) fn outgoing_flow(&self) -> FlowKey {
        (self.source.port(), self.destination)
    }

    /// The flow of a packet to the job.
    pub(super) fn incoming_flow(&self) -> FlowKey {
        (self.destination.port(), self.source)
    }

    fn parse_headers(bytes: &[u8], is_quote: bool) -> Option<Packet> {
        let half = |at: usize| Some(u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
        let word = |at: usize| Some(u32::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
        let (source, destination, mut protocol, mut at, mut fragment, mut is_later, len);
        match bytes.first()? >> 4 {
            4 => {
                let address = |at| word(at).map(|bits| IpAddr::V4(bits.into()));
                (source, destination) = (address(12)?, address(16)?);
                (protocol, at, len) = (bytes[9], usize::from(bytes[0] & 0x0f) * 4, usize::from(half(2)?));
                // The flag "more fragments", and the offset.
                fragment = (half(6)? & 0x3fff != 0).then_some(half(4)?.into());
                is_later = half(6)? & 0x1fff != 0;
            }
            6 => {
                let address = |at: usize| Some(IpAddr::from(*bytes.get(at..)?.first_chunk::<16>()?));
                (source, destination) = (address(8)?, address(24)?);
                (protocol, at, len, fragment, is_later) = (bytes[6], 40, 40 + usize::from(half(4)?), None, false);
                while !is_later && matches!(protocol, HOP_BY_HOP | ROUTING | FRAGMENT | DESTINATION_OPTIONS) {
                    let [next, units] = half(at)?.to_be_bytes();
                    if protocol == FRAGMENT {
                        (fragment, is_later) = (Some(word(at + 4)?), half(at + 2)? & 0xfff8 != 0);
                    }
                    at += if protocol == FRAGMENT { 8 } else { 8 + usize::from(units) * 8 };
                    protocol = next;
                }
            }
            _ => return None,
        }
        // Padding after a short fragment must not pass for the rest of its header.
        let byte = |at: usize| bytes.get(at).copied().filter(|_| fragment.is_none() || at < len);
        let kind = match protocol {
            _ if is_later => Kind::LaterFragment,
            TCP if is_quote => Kind::Tcp,
            TCP => match byte(at + 13)? & (SYN | ACK) {
                SYN => Kind::Syn { sequence: word(at + 4)? },
                0 | ACK => Kind::Tcp,
                _ => Kind::SynAck { sequence: word(at + 4)? },
            },
            UDP => byte(at + 3).map(|_| Kind::Udp)?,
            ICMP | ICMPV6 if matches!((protocol, byte(at)?), (ICMP, 8) | (ICMPV6, 128)) => Kind::EchoRequest,
            ICMP | ICMPV6 if matches!((protocol, byte(at)?), (ICMP, 3 | 11 | 12) | (ICMPV6, 1..=4)) => Kind::IcmpError,
            ICMP | ICMPV6 => Kind::Icmp,
            _ => Kind::Other,
        };
        let (from, to) = if matches!(protocol, TCP | UDP) && !is_later { (half(at)?, half(at + 2)?) } else { (0, 0) };
        Some(Packet {
            source: (source, from).into(),
            destination: (destination, to).into(),
            kind,
            protocol,
            fragment,
            transport_at: at,
        })
    }
}

/// Whether the packet is TCP without an IPv6 extension header. Faster than parsing it.
pub(super) fn is_tcp(bytes: &[u8]) -> bool {
    bytes.first().and_then(|first| bytes.get(if first >> 4 == 4 { 9 } else { 6 })) == Some(&TCP)
}
