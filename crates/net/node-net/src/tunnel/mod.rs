//! The VXLAN tunnel between nodes on different links.
//!
//! The routers between such nodes have no route to a job's address, so its packets are encapsulated. VXLAN is used
//! because UDP passes most routers, clouds and firewalls, and every stock kernel supports it.
//!
//! A node's MAC address and IPv6 link-local address in the tunnel are derived from its cluster address. Nodes therefore
//! needn't exchange them, and an IPv4-only node can be the next hop for IPv6. The device's neighbour table lists the
//! nodes that are reached through it, for both shims and daemon ([`hop_to`]).
//!
//! The device has the same MTU as the uplinks, and oversized outer datagrams are fragmented. This keeps connections
//! working that negotiated a large MSS. New connections use packets that fit ([`inner_mtu`]).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use host::NodeAddress;
use sys::net::netlink::{Chain, Hook, Hop, Link, Netlink, Rule, Vxlan};

use crate::node_settings::set;

/// The device's name. Firewall rules for `mig*` match it as well as jobs' devices.
pub const DEVICE: &str = "migtunnel";

/// A dummy address. On a device without any address, even a loose reverse path filter drops packets whose sender is
/// routed elsewhere.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 70, 70);

/// The tunnel as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tunnel {
    /// The 24-bit VXLAN network identifier, which separates clusters.
    pub id: u32,
    /// The daemon's listening address. The tunnel uses the same port number for UDP.
    pub local: SocketAddr,
    /// The nodes that are reached through it.
    pub nodes: Vec<NodeAddress>,
}

/// The largest packet that fits in `mtu` bytes after encapsulation, but at least the IPv6 minimum MTU (RFC 8200 section
/// 5).
#[must_use]
pub fn inner_mtu(mtu: u32, node: IpAddr) -> u32 {
    /// Headers of UDP, VXLAN and Ethernet.
    const INNER: u32 = 8 + 8 + 14;
    const IPV6_LEAST: u32 = 1280;
    mtu.saturating_sub(INNER + if node.is_ipv4() { 20 } else { 40 }).max(IPV6_LEAST)
}

/// Creates the device, or updates it to match `tunnel` and `mtu`. Existing routes through it are kept.
///
/// # Errors
/// The kernel rejects a step, for example if it lacks VXLAN or the port is in use.
pub fn ensure(netlink: &mut Netlink, tunnel: &Tunnel, mtu: u32) -> io::Result<Link> {
    let ethernet = mac_address(tunnel.local.ip());
    let found = netlink.find_link(DEVICE)?;
    let is_right = |link: &Link| link.ethernet == Some(ethernet) && link.up;
    let link = match found {
        Some(link) if is_right(&link) => link,
        found => {
            if let Some(link) = found {
                netlink.delete_link(link.index)?;
            }
            let Tunnel { id, local, .. } = *tunnel;
            netlink.add_vxlan(DEVICE, &Vxlan { id, local, ethernet, mtu })?;
            let link = netlink.link(DEVICE)?;
            prepare();
            netlink.set_up(link.index, None, None)?;
            netlink.add_address(link.index, ADDRESS.into(), 32)?;
            let own = link_local(ethernet);
            match netlink.add_address(link.index, own.into(), 64) {
                // A kernel without IPv6 has no jobs with IPv6 addresses.
                Err(error) if !has_ipv6() => tracing::debug!(%error, "the tunnel has no IPv6"),
                other => other?,
            }
            Link { up: true, ..link }
        }
    };
    if link.mtu != mtu {
        netlink.set_up(link.index, Some(mtu), None)?;
    }
    set_nodes(netlink, &link, &tunnel.nodes)?;
    Ok(link)
}

fn set_nodes(netlink: &mut Netlink, link: &Link, nodes: &[NodeAddress]) -> io::Result<()> {
    let wanted: Vec<_> =
        nodes.iter().flat_map(|node| hops(node).map(|hop| (hop, mac_address(node.peer.ip())))).collect();
    let there = netlink.neighbours(link.index)?;
    for (address, ethernet) in there.iter().filter(|neighbour| !wanted.contains(neighbour)) {
        netlink.delete_neighbour(link.index, *address)?;
        if !wanted.iter().any(|(_, wanted)| wanted == ethernet) {
            netlink.delete_fdb_entry(link.index, *ethernet)?;
        }
    }
    for node in nodes {
        netlink.set_fdb_entry(link.index, mac_address(node.peer.ip()), node.peer)?;
    }
    for (address, ethernet) in wanted.into_iter().filter(|neighbour| !there.contains(neighbour)) {
        netlink.set_neighbour(link.index, address, ethernet)?;
    }
    Ok(())
}

/// The nftables chain that drops the tunnel's datagrams, unless one of `nodes` sent them to `local`. The kernel's VXLAN
/// socket listens on all addresses, and accepts any sender that knows the network identifier.
pub fn input_filter(local: SocketAddr, nodes: impl IntoIterator<Item = IpAddr>) -> Chain {
    const UDP: u8 = 17;
    let host = |address: IpAddr| (address, if address.is_ipv4() { 32 } else { 128 });
    let datagrams = || Rule::default().port(UDP, local.port());
    let nodes = nodes.into_iter().filter(|node| node.is_ipv4() == local.is_ipv4());
    let accepted = nodes.map(|node| datagrams().source(host(node)).destination(host(local.ip())).accept());
    let everywhere = (if local.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() }, 0);
    Chain::new("input", Some(Hook::Input), accepted.chain([datagrams().source(everywhere).discard()]))
}

/// Removes the device and the routes through it.
///
/// # Errors
/// A netlink request failed.
pub fn remove(netlink: &mut Netlink) -> io::Result<()> {
    match netlink.find_link(DEVICE)? {
        Some(link) => netlink.delete_link(link.index),
        None => Ok(()),
    }
}

/// The next hop for the address of a job on `node`: through the tunnel if the node is one of its peers. `None` if the
/// node has no address of this IP version.
///
/// # Errors
/// A netlink request failed.
pub fn hop_to(netlink: &mut Netlink, node: &NodeAddress, address: IpAddr) -> io::Result<Option<Hop>> {
    if let Some(link) = netlink.find_link(DEVICE)? {
        let inner = hop_within(node, address);
        if netlink.neighbours(link.index)?.contains(&(inner, mac_address(node.peer.ip()))) {
            return Ok(Some(Hop::Neighbour { device: link.index, address: inner }));
        }
    }
    Ok(node.hop_for(address).map(Hop::Gateway))
}

/// The node's next-hop address inside the tunnel for packets to `address`. For IPv4 this is the node's own IPv4 address
/// if it has one, because the kernel may lack IPv6.
#[must_use]
pub fn hop_within(node: &NodeAddress, address: IpAddr) -> IpAddr {
    let [v4, v6] = hops(node);
    if address.is_ipv4() { v4 } else { v6 }
}

/// The node's addresses within the tunnel for IPv4 and for IPv6 packets.
fn hops(node: &NodeAddress) -> [IpAddr; 2] {
    let v6 = IpAddr::V6(link_local(mac_address(node.peer.ip())));
    [node.hop_for([0; 4].into()).unwrap_or(v6), v6]
}

/// A locally administered MAC address derived from a node's IP address.
#[must_use]
pub fn mac_address(node: IpAddr) -> [u8; 6] {
    let octets = match node {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    // FNV-1a.
    let hash = octets
        .iter()
        .fold(0xcbf2_9ce4_8422_2325_u64, |hash, octet| (hash ^ u64::from(*octet)).wrapping_mul(0x0100_0000_01b3));
    let [_, _, _, a, b, c, d, e] = hash.to_be_bytes();
    [2, a, b, c, d, e]
}

/// The IPv6 link-local address for a MAC address (RFC 4291 appendix A).
fn link_local([a, b, c, d, e, f]: [u8; 6]) -> Ipv6Addr {
    Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f])
}

fn has_ipv6() -> bool {
    std::path::Path::new("/proc/sys/net/ipv6").exists()
}

/// Sets the device's sysctls: the kernel sends no packets of its own, and reverse path filtering is loose.
fn prepare() {
    let settings = [
        ("ipv4", "rp_filter", "2"),
        ("ipv4", "accept_local", "1"),
        ("ipv4", "send_redirects", "0"),
        ("ipv6", "disable_ipv6", "0"),
        ("ipv6", "accept_ra", "0"),
        ("ipv6", "router_solicitations", "0"),
        ("ipv6", "accept_dad", "0"),
        // linux/if_link.h: IN6_ADDR_GEN_MODE_NONE.
        ("ipv6", "addr_gen_mode", "1"),
    ];
    for (version, name, value) in settings {
        set(&format!("{version}/conf/{DEVICE}/{name}"), value);
    }
}

#[cfg(test)]
mod tests;
