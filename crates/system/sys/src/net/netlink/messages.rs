//! Encoding and parsing of netlink messages and attributes.
//!
//! Requests for links, addresses, routes, rules and neighbours are built with `netlink_packet_route`. Responses are
//! only split into attributes: that crate rejects a whole message if it can't decode one, even one that migd doesn't use.

use std::io;
use std::net::IpAddr;

use super::{Counters, Hop, Link, NLM_F_ACK, NLM_F_CREATE, NLM_F_EXCL, Route};
use netlink_packet_core::{Emitable, NLM_F_REQUEST, NetlinkBuffer, NlasIterator};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkInfo, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState};
use netlink_packet_route::route::{RouteAttribute, RouteFlags, RouteMessage, RouteProtocol, RouteScope, RouteType};

/// linux/rtnetlink.h: a next hop of the other address family.
pub(super) const RTA_VIA: u16 = 18;
/// Length of `struct nlmsghdr`.
const HEADER: usize = 16;

/// The messages in a datagram, up to the first malformed one.
pub(super) fn split_messages(mut bytes: &[u8]) -> impl Iterator<Item = NetlinkBuffer<&[u8]>> {
    std::iter::from_fn(move || {
        let message = NetlinkBuffer::new(bytes).ok()?;
        bytes = bytes.get((HEADER + message.payload_length()).next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    })
}

/// The kinds and values of attributes; none if one is malformed. A kind includes the flag for nesting.
pub(super) fn parse_attributes(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    NlasIterator::new(bytes).into_iter().flatten().map(|attribute| (attribute.kind(), attribute.value()))
}

/// The value of the first attribute of this kind.
pub(super) fn find_attribute(bytes: &[u8], kind: u16) -> Option<&[u8]> {
    NlasIterator::new(bytes).ok()?.find(|attribute| attribute.kind_bare() == kind).map(|attribute| attribute.value())
}

pub(super) fn word(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at.checked_add(4)?)?.try_into().ok()?))
}

pub(super) fn parse_link(body: &[u8]) -> Option<Link> {
    let hardware = u16::from_ne_bytes(body.get(2..4)?.try_into().ok()?);
    let index = word(body, 4)?;
    let up = word(body, 8)? & libc::IFF_UP as u32 != 0;
    let attributes = body.get(16..)?;
    let find = |kind| find_attribute(attributes, kind);
    let name = text(find(libc::IFLA_IFNAME)?);
    let ethernet =
        find(libc::IFLA_ADDRESS).filter(|_| hardware == libc::ARPHRD_ETHER).and_then(|it| it.try_into().ok());
    let mtu = find(libc::IFLA_MTU).and_then(|value| word(value, 0)).unwrap_or(0);
    let counters = find(libc::IFLA_STATS64).and_then(parse_counters).unwrap_or_default();
    Some(Link { index, name, ethernet, up, mtu, counters })
}

/// Parses a link's index, master device and kind. The kind is empty for a physical device.
pub(super) fn parse_master_and_kind(body: &[u8]) -> Option<(u32, Option<u32>, String)> {
    let attributes = body.get(16..)?;
    let master = find_attribute(attributes, libc::IFLA_MASTER).and_then(|value| word(value, 0));
    let kind = find_attribute(attributes, libc::IFLA_LINKINFO).and_then(|it| find_attribute(it, libc::IFLA_INFO_KIND));
    Some((word(body, 4)?, master, kind.map(text).unwrap_or_default()))
}

/// Parses an address message into interface index and prefix; `None` for link scope.
pub(super) fn parse_network(body: &[u8]) -> Option<(u32, (IpAddr, u8))> {
    let address = ip_address(find_attribute(body.get(8..)?, libc::IFA_ADDRESS)?)?;
    let is_local = body[3] == libc::RT_SCOPE_LINK;
    (!is_local).then_some((word(body, 4)?, (address, body[1])))
}

fn text(value: &[u8]) -> String {
    String::from_utf8_lossy(value.strip_suffix(&[0]).unwrap_or(value)).into_owned()
}

/// Parses an attribute that holds an IPv4 or IPv6 address.
pub(super) fn ip_address(value: &[u8]) -> Option<IpAddr> {
    match <[u8; 4]>::try_from(value) {
        Ok(octets) => Some(octets.into()),
        Err(_) => <[u8; 16]>::try_from(value).ok().map(IpAddr::from),
    }
}

/// The first fields of `struct rtnl_link_stats64`.
pub(super) fn parse_counters(value: &[u8]) -> Option<Counters> {
    let field = |number: usize| Some(u64::from_ne_bytes(value.get(number * 8..number * 8 + 8)?.try_into().ok()?));
    Some(Counters {
        received_packets: field(0)?,
        sent_packets: field(1)?,
        received_bytes: field(2)?,
        sent_bytes: field(3)?,
    })
}

/// A message that sets `flags` and `attributes` on the device with this index.
pub(super) fn link_message(index: u32, flags: LinkFlags, attributes: Vec<LinkAttribute>) -> LinkMessage {
    let mut message = LinkMessage::default();
    message.header.index = index;
    message.header.flags = flags;
    message.header.change_mask = flags;
    message.attributes = attributes;
    message
}

/// A request to create a device of the kind that `info` names.
pub(super) fn new_link(name: &str, info: Vec<LinkInfo>, mut attributes: Vec<LinkAttribute>) -> io::Result<Request> {
    attributes.extend([LinkAttribute::IfName(name.into()), LinkAttribute::LinkInfo(info)]);
    let message = link_message(0, LinkFlags::empty(), attributes);
    Request::typed(libc::RTM_NEWLINK, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL, &message)
}

pub(super) fn terminated(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.push(0);
    bytes
}

pub(super) fn encode_attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let mut request = Request(Vec::new());
    request.attribute(kind, value);
    request.0
}

#[derive(Clone)]
pub(super) struct Request(pub(super) Vec<u8>);

impl Request {
    pub(super) fn new(kind: u16, flags: u16, body: &[u8]) -> Request {
        let mut bytes = vec![0; HEADER];
        bytes[4..6].copy_from_slice(&kind.to_ne_bytes());
        bytes[6..8].copy_from_slice(&(flags | NLM_F_REQUEST).to_ne_bytes());
        bytes.extend_from_slice(body);
        Request(bytes)
    }

    /// A request whose body is a message of `netlink_packet_route`.
    pub(super) fn typed(kind: u16, flags: u16, message: &impl Emitable) -> io::Result<Request> {
        let mut body = Vec::new();
        message.emit(&mut body).map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        Ok(Request::new(kind, flags, &body))
    }

    pub(super) fn attribute(&mut self, kind: u16, value: &[u8]) {
        let length = u16::try_from(value.len() + 4).expect("attributes here are a few bytes");
        self.0.extend_from_slice(&length.to_ne_bytes());
        self.0.extend_from_slice(&kind.to_ne_bytes());
        self.0.extend_from_slice(value);
        self.0.resize(self.0.len().next_multiple_of(4), 0);
    }

    pub(super) fn finish(mut self, sequence: u32) -> Vec<u8> {
        let length = u32::try_from(self.0.len()).expect("requests here are a few hundred bytes");
        self.0[..4].copy_from_slice(&length.to_ne_bytes());
        self.0[8..12].copy_from_slice(&sequence.to_ne_bytes());
        self.0
    }
}

pub(super) fn route_request(kind: u16, flags: u16, route: Route, hop: Option<Hop>) -> io::Result<Request> {
    let mut message = RouteMessage::default();
    message.header.address_family = route.destination.into();
    message.header.destination_prefix_length = route.prefix_length;
    message.header.table = libc::RT_TABLE_MAIN;
    message.attributes.push(RouteAttribute::Destination(route.destination.into()));
    // In IPv4 a deletion without this attribute removes the route with the first metric that matches. A metric of zero
    // is expressed by leaving the attribute out.
    message.attributes.extend((route.metric != 0).then_some(RouteAttribute::Priority(route.metric)));
    set_hop(&mut message, hop);
    match hop {
        Some(Hop::Device(_)) => message.header.scope = RouteScope::Link,
        Some(Hop::Nowhere) => message.header.kind = RouteType::BlackHole,
        _ => {}
    }
    Request::typed(kind, flags, &message)
}

/// Sets a new route's next hop. With `None`, for a deletion, the message matches any scope, protocol and type.
pub(super) fn set_hop(message: &mut RouteMessage, hop: Option<Hop>) {
    let Some(hop) = hop else {
        message.header.scope = RouteScope::Nowhere;
        return;
    };
    message.header.protocol = RouteProtocol::Static;
    message.header.kind = RouteType::Unicast;
    match hop {
        Hop::Device(index) => message.attributes.push(RouteAttribute::Oif(index)),
        Hop::Gateway(gateway) => message.attributes.push(RouteAttribute::Gateway(gateway.into())),
        Hop::Nowhere => {}
        Hop::Neighbour { device, address } => {
            message.header.flags = RouteFlags::OnLink;
            let same_family = message.header.address_family == address.into();
            let gateway =
                if same_family { RouteAttribute::Gateway(address.into()) } else { RouteAttribute::Via(address.into()) };
            message.attributes.extend([RouteAttribute::Oif(device), gateway]);
        }
    }
}

pub(super) fn proxy_request(kind: u16, flags: u16, index: u32, address: IpAddr) -> io::Result<Request> {
    let mut message = neighbour(address.into(), index, NeighbourState::Permanent, NeighbourFlags::Proxy);
    message.attributes.push(NeighbourAttribute::Destination(address.into()));
    Request::typed(kind, flags, &message)
}

pub(super) fn neighbour(
    family: AddressFamily,
    device: u32,
    state: NeighbourState,
    flags: NeighbourFlags,
) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family;
    message.header.ifindex = device;
    message.header.state = state;
    message.header.flags = flags;
    message
}

pub(super) fn family(address: IpAddr) -> u8 {
    // Both are below 256.
    match address {
        IpAddr::V4(_) => libc::AF_INET as u8,
        IpAddr::V6(_) => libc::AF_INET6 as u8,
    }
}

pub(super) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncated_message_is_rejected() {
        assert_eq!(split_messages(&[0; 15]).count(), 0);
        assert_eq!(split_messages(&[255; 64]).count(), 0);
        // A length shorter than the header would make the parser loop forever.
        assert_eq!(split_messages(&[4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0]).count(), 0);
        assert_eq!(parse_attributes(&[2, 0, 1, 0]).count(), 0);
    }
}
