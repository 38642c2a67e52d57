//! The tunnel between nodes that aren't on one link: a VXLAN device, whose frames travel as UDP datagrams.
//!
//! A packet for a job on such a node can't be handed to the next router, which knows nothing of the job. So it travels
//! to that node in a datagram. UDP passes routers, clouds and firewalls that let nothing else but TCP through, and
//! every stock kernel has VXLAN.
//!
//! A node's hardware address on this device, and its IPv6 address there, follow from its address in the cluster. So the
//! nodes need not tell each other, and a node with IPv4 alone can be the next hop of IPv6 packets. The device's table of
//! neighbours says which nodes are reached through it: shims and daemon both go by that ([`hop_to`]).
//!
//! The device carries packets as long as those of the uplinks, although the datagrams around them are longer: these
//! travel in fragments. So connections that have begun with long packets go on. Jobs begin new ones with packets that
//! fit ([`inner_mtu`]).

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use api::NodeAddress;
use sys::net::netlink::{Hop, Link, Netlink, Vxlan};

use crate::node_settings::set;

#[doc(hidden)]
#[allow(deprecated)]
pub use crate::compat::{ethernet_of, keep, packet_max};

/// The device's name. Rules of firewalls for `mig*` hold for it as for the devices of jobs.
pub const DEVICE: &str = "migtunnel";

/// An address that nobody uses: a reverse path filter drops all that comes through a device without any, if another way
/// leads to its sender.
const ADDRESS: Ipv4Addr = Ipv4Addr::new(169, 254, 70, 70);

/// The tunnel as one node sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tunnel {
    /// Tells the tunnels of different clusters apart; of 24 bits.
    pub id: u32,
    /// Where this node's daemon listens. Its port number is that of the datagrams, too.
    pub local: SocketAddr,
    /// The nodes that are reached through it.
    pub nodes: Vec<NodeAddress>,
}

/// The longest packet of which the datagram around it has at most `mtu` bytes, but never less than every IPv6 link must
/// carry (RFC 8200 section 5).
#[must_use]
pub fn inner_mtu(mtu: u32, node: IpAddr) -> u32 {
    /// Headers of UDP, VXLAN and Ethernet.
    const INNER: u32 = 8 + 8 + 14;
    const IPV6_LEAST: u32 = 1280;
    mtu.saturating_sub(INNER + if node.is_ipv4() { 20 } else { 40 }).max(IPV6_LEAST)
}

/// Makes the device as `tunnel` says, for packets of up to `mtu` bytes, or changes what differs. Routes through the
/// device stay.
///
/// # Errors
/// The kernel refuses, as when it has no VXLAN or another program uses the port.
pub fn ensure(netlink: &mut Netlink, tunnel: &Tunnel, mtu: u32) -> io::Result<Link> {
    let ethernet = mac_address(tunnel.local.ip());
    let found = netlink.links()?.into_iter().find(|link| link.name == DEVICE);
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

/// Removes the device, with the routes through it.
///
/// # Errors
/// When the kernel can't be asked.
pub fn remove(netlink: &mut Netlink) -> io::Result<()> {
    match netlink.links()?.into_iter().find(|link| link.name == DEVICE) {
        Some(link) => netlink.delete_link(link.index),
        None => Ok(()),
    }
}

/// The next hop to a job's address when the job is on `node`: through the tunnel if that leads to the node. `None` if the
/// node has no address of this version of the Internet Protocol.
///
/// # Errors
/// When the kernel can't be asked.
pub fn hop_to(netlink: &mut Netlink, node: &NodeAddress, address: IpAddr) -> io::Result<Option<Hop>> {
    if let Some(link) = netlink.links()?.into_iter().find(|link| link.name == DEVICE) {
        let inner = hop_within(node, address);
        if netlink.neighbours(link.index)?.contains(&(inner, mac_address(node.peer.ip()))) {
            return Ok(Some(Hop::Neighbour { device: link.index, address: inner }));
        }
    }
    Ok(node.hop_for(address).map(Hop::Gateway))
}

/// The node's address within the tunnel for packets to `address`. That of IPv4 is the node's own, as far as it has one:
/// the kernel may have no IPv6.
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

/// A locally administered hardware address that follows from a node's address.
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

/// The link-local address of a hardware address (RFC 4291 appendix A).
fn link_local([a, b, c, d, e, f]: [u8; 6]) -> Ipv6Addr {
    Ipv6Addr::from([0xfe, 0x80, 0, 0, 0, 0, 0, 0, a ^ 2, b, c, 0xff, 0xfe, d, e, f])
}

fn has_ipv6() -> bool {
    std::path::Path::new("/proc/sys/net/ipv6").exists()
}

/// The kernel's own packets stay out of the tunnel, and it takes those of jobs whatever other way leads to their senders.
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
