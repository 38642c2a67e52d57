//! VXLAN devices (RFC 7348, linux/if_link.h), with their forwarding database (FDB) and neighbour entries.
//!
//! These devices neither learn nor flood: they use only static FDB and neighbour entries.

use std::io;
use std::net::{IpAddr, SocketAddr};

use super::messages::{Attributes, RTA_VIA, Request, encode_attribute, family, new_link, octets, word};
use super::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REPLACE, Netlink, ignore_absent};

// linux/if_link.h
const IFLA_VXLAN_ID: u16 = 1;
const IFLA_VXLAN_LOCAL: u16 = 4;
const IFLA_VXLAN_LEARNING: u16 = 7;
const IFLA_VXLAN_PORT: u16 = 15;
const IFLA_VXLAN_LOCAL6: u16 = 17;
// linux/neighbour.h
const NDA_DST: u16 = 1;
const NDA_LLADDR: u16 = 2;
const NDA_PORT: u16 = 6;
const NTF_SELF: u8 = 0x02;
const NTF_PROXY: u8 = 0x08;
const NUD_NOARP: u16 = 0x40;
const NUD_PERMANENT: u16 = 0x80;
const AF_BRIDGE: u8 = 7;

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
        let ip = vxlan.local.ip();
        let mut data = encode_attribute(IFLA_VXLAN_ID, &vxlan.id.to_ne_bytes());
        data.extend(encode_attribute(if ip.is_ipv4() { IFLA_VXLAN_LOCAL } else { IFLA_VXLAN_LOCAL6 }, &octets(ip)));
        data.extend(encode_attribute(IFLA_VXLAN_LEARNING, &[0]));
        data.extend(encode_attribute(IFLA_VXLAN_PORT, &vxlan.local.port().to_be_bytes()));
        let mut info = encode_attribute(libc::IFLA_INFO_KIND, b"vxlan\0");
        info.extend(encode_attribute(libc::IFLA_INFO_DATA, &data));
        let mut request = new_link(name, &info);
        request.attribute(libc::IFLA_ADDRESS, &vxlan.ethernet);
        request.attribute(libc::IFLA_MTU, &vxlan.mtu.to_ne_bytes());
        self.exchange(request, |_, _| {})
    }

    /// Sends frames for a hardware address to the machine at `remote`.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn set_fdb_entry(&mut self, device: u32, ethernet: [u8; 6], remote: SocketAddr) -> io::Result<()> {
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        let body = neighbour(AF_BRIDGE, device, NUD_NOARP | NUD_PERMANENT, NTF_SELF);
        let mut request = Request::new(libc::RTM_NEWNEIGH, flags, &body);
        request.attribute(NDA_LLADDR, &ethernet);
        request.attribute(NDA_DST, &octets(remote.ip()));
        request.attribute(NDA_PORT, &remote.port().to_be_bytes());
        self.exchange(request, |_, _| {})
    }

    /// Removes the FDB entry of a hardware address; a missing entry is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_fdb_entry(&mut self, device: u32, ethernet: [u8; 6]) -> io::Result<()> {
        let body = neighbour(AF_BRIDGE, device, 0, NTF_SELF);
        let mut request = Request::new(libc::RTM_DELNEIGH, NLM_F_ACK, &body);
        request.attribute(NDA_LLADDR, &ethernet);
        ignore_absent(self.exchange(request, |_, _| {}))
    }

    /// Adds a permanent neighbour entry, so that the address needs no ARP or neighbour discovery.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn set_neighbour(&mut self, device: u32, address: IpAddr, ethernet: [u8; 6]) -> io::Result<()> {
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE;
        let mut request =
            Request::new(libc::RTM_NEWNEIGH, flags, &neighbour(family(address), device, NUD_PERMANENT, 0));
        request.attribute(NDA_DST, &octets(address));
        request.attribute(NDA_LLADDR, &ethernet);
        self.exchange(request, |_, _| {})
    }

    /// Removes a neighbour entry; a missing entry is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_neighbour(&mut self, device: u32, address: IpAddr) -> io::Result<()> {
        let body = neighbour(family(address), device, 0, 0);
        let mut request = Request::new(libc::RTM_DELNEIGH, NLM_F_ACK, &body);
        request.attribute(NDA_DST, &octets(address));
        ignore_absent(self.exchange(request, |_, _| {}))
    }

    /// The permanent neighbour entries of a device: IP and hardware address.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn neighbours(&mut self, device: u32) -> io::Result<Vec<(IpAddr, [u8; 6])>> {
        let mut found = Vec::new();
        let request = Request::new(libc::RTM_GETNEIGH, NLM_F_DUMP, &neighbour(0, device, 0, 0));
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
            let mut attributes = Attributes(body.get(12..).unwrap_or_default());
            on_link &=
                kind != libc::RTM_NEWROUTE || !attributes.any(|(kind, _)| kind == libc::RTA_GATEWAY || kind == RTA_VIA);
        })?;
        Ok(on_link)
    }
}

/// `struct ndmsg`
fn neighbour(family: u8, device: u32, state: u16, flags: u8) -> [u8; 12] {
    let mut body = [0; 12];
    body[0] = family;
    body[4..8].copy_from_slice(&device.to_ne_bytes());
    body[8..10].copy_from_slice(&state.to_ne_bytes());
    body[10] = flags;
    body
}

fn parse(body: &[u8], device: u32) -> Option<(IpAddr, [u8; 6])> {
    let state = u16::from_ne_bytes(body.get(8..10)?.try_into().ok()?);
    if word(body, 4)? != device || state & NUD_PERMANENT == 0 || *body.get(10)? & NTF_PROXY != 0 {
        return None;
    }
    let attribute = |wanted| Attributes(body.get(12..).unwrap_or_default()).find(|(kind, _)| *kind == wanted);
    let (_, address) = attribute(NDA_DST)?;
    let address = match <[u8; 4]>::try_from(address) {
        Ok(octets) => IpAddr::from(octets),
        Err(_) => IpAddr::from(<[u8; 16]>::try_from(address).ok()?),
    };
    Some((address, attribute(NDA_LLADDR)?.1.try_into().ok()?))
}
