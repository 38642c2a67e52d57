//! VXLAN devices (RFC 7348, linux/if_link.h), with their forwarding database (FDB) and neighbour entries.
//!
//! These devices neither learn nor flood: they use only static FDB and neighbour entries.

use std::io;
use std::net::{IpAddr, SocketAddr};

use super::messages::{RTA_VIA, Request, family, ip_address, neighbour, new_link, octets, parse_attributes, word};
use super::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REPLACE, Netlink, ignore_absent};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::{InfoData, InfoKind, InfoVxlan, LinkAttribute, LinkInfo};
use netlink_packet_route::neighbour::NeighbourAttribute::{Destination, LinkLayerAddress, Port};
use netlink_packet_route::neighbour::{NeighbourFlags, NeighbourState};

// linux/neighbour.h
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
const NTF_PROXY: u8 = 0x08;
const NUD_PERMANENT: u16 = 0x80;

/// A VXLAN device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Vxlan {
    /// The 24-bit VXLAN network identifier (VNI).
    pub id: u32,
    /// The source address of outgoing datagrams, and the UDP port to listen on.
    pub local: SocketAddr,
    /// The device's hardware address.
    pub ethernet: [u8; 6],
    /// The device's MTU. Over IPv4, datagrams that exceed the path MTU are fragmented.
    pub mtu: u32,
}

impl Netlink {
    /// Creates a VXLAN device.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] if the name, or the pair of port and VNI, is taken; EOPNOTSUPP if the kernel
    /// lacks VXLAN.
    pub fn add_vxlan(&mut self, name: &str, vxlan: &Vxlan) -> io::Result<()> {
        let local = match vxlan.local.ip() {
            IpAddr::V4(ip) => InfoVxlan::Local(ip),
            IpAddr::V6(ip) => InfoVxlan::Local6(ip),
        };
        let data =
            vec![InfoVxlan::Id(vxlan.id), local, InfoVxlan::Learning(false), InfoVxlan::Port(vxlan.local.port())];
        let info = vec![LinkInfo::Kind(InfoKind::Vxlan), LinkInfo::Data(InfoData::Vxlan(data))];
        let attributes = vec![LinkAttribute::Address(vxlan.ethernet.into()), LinkAttribute::Mtu(vxlan.mtu)];
        self.exchange(new_link(name, info, attributes)?, |_, _| {})
    }

    /// Sends frames for a hardware address to the machine at `remote`.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn set_fdb_entry(&mut self, device: u32, ethernet: [u8; 6], remote: SocketAddr) -> io::Result<()> {
        let state = NeighbourState::NoArp | NeighbourState::Permanent;
        let mut message = neighbour(AddressFamily::Bridge, device, state, NeighbourFlags::Own);
        message.attributes =
            vec![LinkLayerAddress(ethernet.into()), Destination(remote.ip().into()), Port(remote.port())];
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        self.exchange(Request::typed(libc::RTM_NEWNEIGH, flags, &message)?, |_, _| {})
    }

    /// Removes the FDB entry of a hardware address; a missing entry is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_fdb_entry(&mut self, device: u32, ethernet: [u8; 6]) -> io::Result<()> {
        let mut message = neighbour(AddressFamily::Bridge, device, NeighbourState::None, NeighbourFlags::Own);
        message.attributes.push(LinkLayerAddress(ethernet.into()));
        ignore_absent(self.exchange(Request::typed(libc::RTM_DELNEIGH, NLM_F_ACK, &message)?, |_, _| {}))
    }

    /// Adds a permanent neighbour entry, so that the address needs no ARP or neighbour discovery.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn set_neighbour(&mut self, device: u32, address: IpAddr, ethernet: [u8; 6]) -> io::Result<()> {
        let mut message = neighbour(address.into(), device, NeighbourState::Permanent, NeighbourFlags::empty());
        message.attributes = vec![Destination(address.into()), LinkLayerAddress(ethernet.into())];
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        self.exchange(Request::typed(libc::RTM_NEWNEIGH, flags, &message)?, |_, _| {})
    }

    /// Removes a neighbour entry; a missing entry is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_neighbour(&mut self, device: u32, address: IpAddr) -> io::Result<()> {
        let mut message = neighbour(address.into(), device, NeighbourState::None, NeighbourFlags::empty());
        message.attributes.push(Destination(address.into()));
        ignore_absent(self.exchange(Request::typed(libc::RTM_DELNEIGH, NLM_F_ACK, &message)?, |_, _| {}))
    }

    /// The permanent neighbour entries of a device: IP and hardware address.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn neighbours(&mut self, device: u32) -> io::Result<Vec<(IpAddr, [u8; 6])>> {
        let mut found = Vec::new();
        let message = neighbour(AddressFamily::Unspec, device, NeighbourState::None, NeighbourFlags::empty());
        let request = Request::typed(libc::RTM_GETNEIGH, NLM_F_DUMP, &message)?;
        self.exchange(request, |_, body| found.extend(parse(body, device)))?;
        Ok(found)
    }

    /// Whether the route to an address has no gateway.
    ///
    /// # Errors
    /// The kernel's netlink error; ENETUNREACH or EHOSTUNREACH without a route.
    pub fn is_on_link(&mut self, address: IpAddr) -> io::Result<bool> {
        // `struct rtmsg`
        let mut body = [0; 12];
        body[0] = family(address);
        body[1] = if address.is_ipv4() { 32 } else { 128 };
        let mut request = Request::new(libc::RTM_GETROUTE, NLM_F_ACK, &body);
        request.attribute(libc::RTA_DST, &octets(address));
        let mut on_link = true;
        self.exchange(request, |kind, body| {
            let mut attributes = parse_attributes(body.get(12..).unwrap_or_default());
            on_link &=
                kind != libc::RTM_NEWROUTE || !attributes.any(|(kind, _)| kind == libc::RTA_GATEWAY || kind == RTA_VIA);
        })?;
        Ok(on_link)
    }
}

fn parse(body: &[u8], device: u32) -> Option<(IpAddr, [u8; 6])> {
    let state = u16::from_ne_bytes(body.get(8..10)?.try_into().ok()?);
    if word(body, 4)? != device || state & NUD_PERMANENT == 0 || *body.get(10)? & NTF_PROXY != 0 {
        return None;
    }
    let attribute = |wanted| parse_attributes(body.get(12..).unwrap_or_default()).find(|(kind, _)| *kind == wanted);
    let (_, address) = attribute(NDA_DST)?;
    Some((ip_address(address)?, attribute(NDA_LLADDR)?.1.try_into().ok()?))
}
