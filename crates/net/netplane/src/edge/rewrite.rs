//! Changes the addresses of packets, and builds the responses that refuse a flow.

use std::net::{IpAddr, SocketAddr};

use sys::net::tun::{Checksum, HEADER_LEN, Header};

use super::packet::{ICMP, ICMP_LEN, ICMPV6, Kind, Packet, TCP, UDP};

/// A refusal quotes at most this much of a datagram, so that it fits every MTU.
const QUOTE_MAX: usize = 512;
const RST_ACK: u8 = 0x14;

/// A source and a destination. Only TCP and UDP use the ports.
pub(super) type Ends = (SocketAddr, SocketAddr);

/// Gives a packet new addresses of the same IP version, and updates its checksums (RFC 1624). Of TCP and UDP, `bytes` need
/// only hold the headers. `None` if they don't.
pub(super) fn readdress(header: &[u8; HEADER_LEN], bytes: &mut [u8], packet: &Packet, ends: Ends) -> Option<()> {
    let (addresses, ports) = set_ends(bytes, packet, ends)?;
    let offset = match packet.kind {
        Kind::Syn { .. } | Kind::SynAck { .. } | Kind::Tcp => 16,
        Kind::Udp => 6,
        Kind::IcmpError if packet.source.is_ipv6() => 2,
        _ => return Some(()),
    };
    let field = bytes.get_mut(packet.transport_at + offset..)?.first_chunk_mut()?;
    let old = u16::from_be_bytes(*field);
    let new = match Header::decode(header).checksum {
        // The field holds the sum of the pseudo-header, which has no ports.
        Checksum::Partial { .. } => add(old, addresses),
        // In UDP, 0 means that there is no checksum.
        _ if packet.kind == Kind::Udp && old == 0 => 0,
        _ => match !add(add(!old, addresses), ports) {
            0 if packet.kind == Kind::Udp => 0xffff,
            new => new,
        },
    };
    *field = new.to_be_bytes();
    Some(())
}

/// Gives new addresses to the packet that an ICMP error quotes. No receiver checks that packet's transport checksum.
pub(super) fn readdress_quote(bytes: &mut [u8], error: &Packet, quote: &Packet, ends: Ends) -> Option<()> {
    let (icmp, quoted) = bytes.get_mut(error.transport_at..)?.split_at_mut_checked(ICMP_LEN)?;
    let before = sum(quoted);
    set_ends(quoted, quote, ends)?;
    update_checksum(icmp.get_mut(2..)?.first_chunk_mut()?, add(sum(quoted), !before));
    Some(())
}

/// The packet that refuses a SYN or a datagram: a reset, or the ICMP error "port unreachable".
pub(super) fn refusal(bytes: &[u8], packet: &Packet) -> Vec<u8> {
    let (from, to, is_v4) = (packet.destination, packet.source, packet.source.is_ipv4());
    let (protocol, payload) = if let Kind::Syn { sequence } = packet.kind {
        let (ports, ack) = ([from.port(), to.port()].map(u16::to_be_bytes), sequence.wrapping_add(1).to_be_bytes());
        (TCP, [ports.as_flattened(), &[0; 4], &ack, &[0x50, RST_ACK], &[0; 6]].concat())
    } else {
        let (protocol, type_and_code) = if is_v4 { (ICMP, [3, 3]) } else { (ICMPV6, [1, 4]) };
        (protocol, [&type_and_code[..], &[0; 6], &bytes[..bytes.len().min(QUOTE_MAX)]].concat())
    };
    build(from.ip(), to.ip(), protocol, payload)
}

/// An IP packet with this payload, whose checksum field must be zero.
pub(super) fn build(from: IpAddr, to: IpAddr, protocol: u8, mut payload: Vec<u8>) -> Vec<u8> {
    let (addresses, len) = ([octets(from), octets(to)].concat(), payload.len() as u16);
    let pseudo_header = if protocol == ICMP { 0 } else { add(add(sum(&addresses), protocol.into()), len) };
    let checksum = !add(pseudo_header, sum(&payload));
    match protocol {
        TCP => payload[16..18].copy_from_slice(&checksum.to_be_bytes()),
        UDP => payload[6..8].copy_from_slice(&if checksum == 0 { 0xffff } else { checksum }.to_be_bytes()),
        ICMP | ICMPV6 => payload[2..4].copy_from_slice(&checksum.to_be_bytes()),
        _ => {}
    }
    if from.is_ipv6() {
        return [&[0x60, 0, 0, 0][..], &len.to_be_bytes(), &[protocol, 64], &addresses, &payload].concat();
    }
    let start = [&[0x45, 0][..], &(20 + len).to_be_bytes(), &[0, 0, 0x40, 0, 64, protocol]].concat();
    let checksum = !add(sum(&start), sum(&addresses));
    [&start[..], &checksum.to_be_bytes(), &addresses, &payload].concat()
}

/// Writes the addresses, the ports and the IPv4 checksum. Returns how the sums of the addresses and of the ports changed.
fn set_ends(bytes: &mut [u8], packet: &Packet, (source, destination): Ends) -> Option<(u16, u16)> {
    let addresses = match (source.ip(), destination.ip()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            let change = replace(bytes, 12, [source.octets(), destination.octets()].as_flattened())?;
            update_checksum(bytes.get_mut(10..)?.first_chunk_mut()?, change);
            change
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            replace(bytes, 8, [source.octets(), destination.octets()].as_flattened())?
        }
        _ => return None,
    };
    if packet.transport().is_none() {
        return Some((addresses, 0));
    }
    let ports = [source.port(), destination.port()].map(u16::to_be_bytes);
    Some((addresses, replace(bytes, packet.transport_at, ports.as_flattened())?))
}

/// Overwrites bytes, and returns how their sum changed.
fn replace(bytes: &mut [u8], at: usize, new: &[u8]) -> Option<u16> {
    let old = bytes.get_mut(at..at + new.len())?;
    let change = add(sum(new), !sum(old));
    old.copy_from_slice(new);
    Some(change)
}

fn update_checksum(field: &mut [u8; 2], change: u16) {
    *field = (!add(!u16::from_be_bytes(*field), change)).to_be_bytes();
}

/// The ones' complement sum of the 16-bit words.
pub(super) fn sum(bytes: &[u8]) -> u16 {
    bytes.chunks(2).map(|pair| u16::from_be_bytes([pair[0], pair.get(1).copied().unwrap_or(0)])).fold(0, add)
}

fn add(one: u16, other: u16) -> u16 {
    let (sum, carry) = one.overflowing_add(other);
    sum + u16::from(carry)
}

pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().into(),
        IpAddr::V6(address) => address.octets().into(),
    }
}
