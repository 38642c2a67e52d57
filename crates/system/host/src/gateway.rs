//! The identity of a node's gateway, which translates the addresses of jobs' connections.
//!
//! Every address of a gateway follows from its node's cluster address, so nodes and shims needn't exchange them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

/// The network interface through which a node's shims and eBPF programs reach the gateways.
pub const DEVICE: &str = "miggate";
/// The prefixes of all gateways' addresses: the reserved IPv4 range (RFC 1112 section 4), and a unique local one.
pub const NETWORKS: [(IpAddr, u8); 2] = [(IpAddr::V4(V4_NETWORK), 4), (IpAddr::V6(V6_NETWORK), 96)];
/// The first bytes of all gateways' MAC addresses.
pub const MAC_PREFIX: [u8; 2] = [0x06, 0x67];

const V4_NETWORK: Ipv4Addr = Ipv4Addr::new(240, 0, 0, 0);
const V6_NETWORK: Ipv6Addr = Ipv6Addr::new(0xfd6d, 0x6967, 0x6400, 0, 0, 0, 0, 0);

/// Identifies a node's gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct GatewayId(u32);

impl GatewayId {
    /// The bits of an address that hold the ID.
    pub(crate) const MASK: u32 = 0x0fff_ffff;

    /// The gateway of the node with this cluster address.
    pub fn of_node(node: IpAddr) -> GatewayId {
        let fnv = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        let bits = match node {
            // The gateway's address must differ from the node's.
            IpAddr::V4(node) if node >= V4_NETWORK => node.to_bits() ^ 0x0800_0000,
            IpAddr::V4(node) => node.to_bits(),
            IpAddr::V6(node) => node.octets().iter().fold(0x811c_9dc5, fnv),
        };
        GatewayId(bits & Self::MASK)
    }

    /// The gateway that would have this address, if it is in one of [`NETWORKS`].
    pub fn of_address(address: IpAddr) -> Option<GatewayId> {
        let id = GatewayId(match address {
            IpAddr::V4(address) => address.to_bits() & Self::MASK,
            // The cast keeps the low 32 bits.
            IpAddr::V6(address) => address.to_bits() as u32 & Self::MASK,
        });
        (id.address(address.is_ipv4()) == address).then_some(id)
    }

    /// The gateway's IPv4 or IPv6 address. Jobs see the clients of published ports at this address.
    pub fn address(self, v4: bool) -> IpAddr {
        if v4 {
            Ipv4Addr::from_bits(V4_NETWORK.to_bits() | self.0).into()
        } else {
            Ipv6Addr::from_bits(V6_NETWORK.to_bits() | u128::from(self.0)).into()
        }
    }

    /// The gateway's MAC address: [`MAC_PREFIX`], then the ID.
    pub fn mac_address(self) -> [u8; 6] {
        let [a, b, c, d] = self.0.to_be_bytes();
        [MAC_PREFIX[0], MAC_PREFIX[1], a, b, c, d]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_is_found_by_its_addresses() {
        for node in ["10.99.0.1", "240.0.0.7", "fd99::1"].map(|text| text.parse().unwrap()) {
            let id = GatewayId::of_node(node);
            assert_ne!(id.address(true), node);
            assert_eq!([true, false].map(|v4| GatewayId::of_address(id.address(v4))), [Some(id); 2]);
        }
        assert_eq!(GatewayId::of_node([10, 99, 0, 1].into()).address(true), IpAddr::from([250, 99, 0, 1]));
        assert_eq!(["10.99.0.1", "fd99::1"].map(|text| GatewayId::of_address(text.parse().unwrap())), [None; 2]);
    }
}
