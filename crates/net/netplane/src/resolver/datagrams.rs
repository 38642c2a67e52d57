//! The UDP packets between the job and its resolver.

use std::net::SocketAddrV4;

use super::{PORT, QUERY_BYTES_MAX, RESOLVER};

const UDP: u8 = 17;
const IP_HEADER_LEN: usize = 20;
const UDP_HEADER_LEN: usize = 8;
/// The more-fragments flag and the fragment offset.
const FRAGMENT_BITS: u16 = 0x3fff;

/// The sender and payload of an IPv4 packet, if it is a whole datagram to the DNS port. Checksums aren't verified,
/// since the job's kernel offloads them.
pub(super) fn decode(packet: &[u8]) -> Option<(SocketAddrV4, &[u8])> {
    let word = |bytes: &[u8], at: usize| Some(u16::from_be_bytes(*bytes.get(at..)?.first_chunk()?));
    let udp = packet.get(usize::from(packet.first()? & 0x0f) * 4..)?;
    let source = *packet.get(12..)?.first_chunk::<4>()?;
    let payload = udp.get(UDP_HEADER_LEN..usize::from(word(udp, 4)?))?;
    let is_query = packet[9] == UDP
        && word(packet, 6)? & FRAGMENT_BITS == 0
        && word(udp, 2)? == PORT
        && payload.len() <= QUERY_BYTES_MAX;
    is_query.then_some((SocketAddrV4::new(source.into(), word(udp, 0)?), payload))
}

/// A datagram from the resolver, without the optional UDP checksum. `None` if the payload is too long.
pub(super) fn encode(client: SocketAddrV4, payload: &[u8]) -> Option<Vec<u8>> {
    let total = u16::try_from(IP_HEADER_LEN + UDP_HEADER_LEN + payload.len()).ok()?;
    let length = u16::try_from(UDP_HEADER_LEN + payload.len()).ok()?;
    let mut packet = vec![0x45, 0];
    packet.extend(total.to_be_bytes());
    // No identification, don't fragment, TTL, protocol, and room for the checksum.
    packet.extend([0, 0, 0x40, 0, 64, UDP, 0, 0]);
    packet.extend(RESOLVER.octets());
    packet.extend(client.ip().octets());
    let sum = packet.as_chunks().0.iter().fold(0, |sum: u16, word| {
        let (sum, carry) = sum.overflowing_add(u16::from_be_bytes(*word));
        sum + u16::from(carry)
    });
    packet[10..12].copy_from_slice(&(!sum).to_be_bytes());
    packet.extend([PORT, client.port(), length, 0].into_iter().flat_map(u16::to_be_bytes));
    packet.extend_from_slice(payload);
    Some(packet)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_whole_datagrams_to_the_dns_port_are_decoded() {
        let server = SocketAddrV4::new(RESOLVER, PORT);
        let mut packet = encode(server, b"query").unwrap();
        assert_eq!(decode(&packet), Some((server, &b"query"[..])));
        assert!((0..packet.len()).all(|length| decode(&packet[..length]).is_none()));
        packet[6] = 0x20;
        assert_eq!(decode(&packet), None, "a fragment");
        assert_eq!(decode(&encode(SocketAddrV4::new(RESOLVER, 54), b"query").unwrap()), None);
        assert_eq!(encode(server, &vec![0; 65_508]), None);
    }
}
