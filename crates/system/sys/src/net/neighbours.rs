//! Gratuitous ARP and unsolicited neighbour advertisements, to be sent with a
//! [`PacketSocket`](super::packet::PacketSocket).

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

const ETHERTYPE_ARP: [u8; 2] = [0x08, 0x06];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];
const ARP_REQUEST: u8 = 1;
const ARP_REPLY: u8 = 2;

/// The frames that announce that `address` now has this MAC address.
#[must_use]
pub fn announcements(mac: [u8; 6], address: IpAddr) -> Vec<Vec<u8>> {
    match address {
        // Some systems honour only requests, others only replies (RFC 5227, section 3).
        IpAddr::V4(address) => {
            [ARP_REQUEST, ARP_REPLY].map(|operation| gratuitous_arp(mac, address, operation).to_vec()).into()
        }
        IpAddr::V6(address) => vec![unsolicited_advertisement(mac, address).to_vec()],
    }
}

/// An unsolicited neighbour advertisement to all nodes, with the Override flag (RFC 4861, 4.4 and 7.2.6).
fn unsolicited_advertisement(mac: [u8; 6], address: Ipv6Addr) -> [u8; 86] {
    /// ff02::1, and the Ethernet address of that group (RFC 2464 section 7).
    const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);
    const ALL_NODES_MAC: [u8; 6] = [0x33, 0x33, 0, 0, 0, 1];
    const NEXT_HEADER_ICMPV6: u8 = 58;
    const NEIGHBOUR_ADVERTISEMENT: u8 = 136;
    const OVERRIDE: u8 = 0x20;
    const TARGET_LINK_ADDRESS: u8 = 2;
    const LENGTH: u8 = 32;
    let mut frame = [0; 86];
    frame[..6].copy_from_slice(&ALL_NODES_MAC);
    frame[6..12].copy_from_slice(&mac);
    frame[12..14].copy_from_slice(&ETHERTYPE_IPV6);
    frame[14] = 6 << 4;
    frame[19] = LENGTH;
    frame[20] = NEXT_HEADER_ICMPV6;
    // Receivers drop the message if its hop limit shows that it passed a router.
    frame[21] = 255;
    frame[22..38].copy_from_slice(&address.octets());
    frame[38..54].copy_from_slice(&ALL_NODES.octets());
    frame[54] = NEIGHBOUR_ADVERTISEMENT;
    frame[58] = OVERRIDE;
    frame[62..78].copy_from_slice(&address.octets());
    // The option's length is in units of 8 bytes.
    frame[78..80].copy_from_slice(&[TARGET_LINK_ADDRESS, 1]);
    frame[80..86].copy_from_slice(&mac);
    // The checksum covers a pseudo-header (addresses, length, next header) and the message (RFC 4443, 2.3).
    let mut sum: u32 = u32::from(LENGTH) + u32::from(NEXT_HEADER_ICMPV6);
    for pair in frame[22..].as_chunks::<2>().0 {
        sum += u32::from(u16::from_be_bytes(*pair));
    }
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    let [_, _, high, low] = (!sum).to_be_bytes();
    frame[56..58].copy_from_slice(&[high, low]);
    frame
}

/// A gratuitous ARP frame: `address` is both the sender's and the target's protocol address (RFC 5227).
#[must_use]
pub fn gratuitous_arp(mac: [u8; 6], address: Ipv4Addr, operation: u8) -> [u8; 42] {
    let mut frame = [0; 42];
    frame[..6].fill(0xff);
    frame[6..12].copy_from_slice(&mac);
    frame[12..14].copy_from_slice(&ETHERTYPE_ARP);
    // Ethernet, IPv4, their address lengths.
    frame[14..20].copy_from_slice(&[0, 1, 8, 0, 6, 4]);
    frame[21] = operation;
    frame[22..28].copy_from_slice(&mac);
    frame[28..32].copy_from_slice(&address.octets());
    // Linux takes a reply as gratuitous only when both hardware addresses are the same.
    frame[32..38].copy_from_slice(&mac);
    frame[38..42].copy_from_slice(&address.octets());
    frame
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gratuitous_arp_names_the_address_twice() {
        let frame = gratuitous_arp([2, 0, 0, 0, 0, 9], Ipv4Addr::new(10, 77, 0, 5), ARP_REQUEST);
        assert_eq!(frame[..6], [0xff; 6]);
        assert_eq!(frame[12..22], [0x08, 0x06, 0, 1, 8, 0, 6, 4, 0, 1]);
        assert_eq!(frame[28..32], [10, 77, 0, 5]);
        assert_eq!(frame[38..42], frame[28..32]);
        assert_eq!(frame[22..28], frame[6..12]);
    }

    #[test]
    fn an_unsolicited_advertisement_has_the_override_flag_and_a_valid_checksum() {
        let address = "fd77::5".parse::<Ipv6Addr>().unwrap();
        let mac = [2, 0, 0, 0, 0, 9];
        let frame = unsolicited_advertisement(mac, address);
        assert_eq!(frame[..14], [0x33, 0x33, 0, 0, 0, 1, 2, 0, 0, 0, 0, 9, 0x86, 0xdd]);
        assert_eq!(frame[14..22], [0x60, 0, 0, 0, 0, 32, 58, 255]);
        assert_eq!(frame[54..56], [136, 0]);
        assert_eq!(frame[58..62], [0x20, 0, 0, 0]);
        assert_eq!((&frame[22..38], &frame[62..78]), (&address.octets()[..], &address.octets()[..]));
        assert_eq!(frame[78..], [2, 1, 2, 0, 0, 0, 0, 9]);
        let words = frame[22..].as_chunks::<2>().0.iter().map(|pair| u32::from(u16::from_be_bytes(*pair)));
        let sum = words.sum::<u32>() + 32 + 58;
        assert_eq!((sum & 0xffff) + (sum >> 16), 0xffff);
    }
}
