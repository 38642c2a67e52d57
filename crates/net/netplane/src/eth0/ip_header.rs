//! The addresses in the header of an IP packet.

use std::net::IpAddr;

/// The protocol and addresses of an IP packet.
pub(crate) struct Addresses {
    pub(crate) protocol: u8,
    pub(crate) source: IpAddr,
    pub(crate) destination: IpAddr,
}

/// Parses an IP header. Returns `None` if the packet is truncated or not IP.
pub(crate) fn addresses_of(packet: &[u8]) -> Option<Addresses> {
    let v4 = |at: usize| Some(IpAddr::from(*packet.get(at..)?.first_chunk::<4>()?));
    let v6 = |at: usize| Some(IpAddr::from(*packet.get(at..)?.first_chunk::<16>()?));
    match packet.first()? >> 4 {
        4 => Some(Addresses { protocol: *packet.get(9)?, source: v4(12)?, destination: v4(16)? }),
        6 => Some(Addresses { protocol: *packet.get(6)?, source: v6(8)?, destination: v6(24)? }),
        _ => None,
    }
}
