//! Links, addresses, routes and proxy neighbours over rtnetlink.
//!
//! A socket belongs to the network namespace in which it was opened. Requests are synchronous: each method waits for
//! the kernel's acknowledgement. See rtnetlink(7) and linux/rtnetlink.h.
//!
//! Submodules add tc classifiers, policy routing, forwarding filters, VXLAN, netfilter, IPsec, change notifications,
//! and copying a namespace's addresses, routes and rules.

mod classifiers;
mod forwarding_filter;
mod ipsec;
mod messages;
mod monitor;
mod netfilter;
mod nftables;
mod policy_routing;
mod routes;
mod tables;
mod vxlan;

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd};

use netlink_packet_core::{NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::address::{AddressAttribute, AddressHeaderFlags, AddressMessage, AddressScope};
use netlink_packet_route::link::{InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo};
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, send, setsockopt, socket,
    sockopt::ReceiveTimeout,
};
use nix::sys::time::{TimeVal, TimeValLike};
use serde::{Deserialize, Serialize};

use messages::{
    Request, family, link_message, new_link, octets, parse_attributes, parse_link, parse_master_and_kind,
    parse_network, proxy_request, route_request, split_messages, word,
};

pub use classifiers::TcHook;
pub use forwarding_filter::ForwardingFilter;
pub use ipsec::has_ipsec_policies;
pub use monitor::{Monitor, Notice};
pub use netfilter::Netfilter;
pub use nftables::{Chain, Hook, Rule};
pub use policy_routing::PolicyRoute;
pub use routes::Path;
pub use tables::{Entry, Table};
pub use vxlan::Vxlan;

const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;

/// linux/if_addr.h
const IFA_F_NODAD: u8 = 0x02;
/// The receive timeout in seconds. The kernel normally responds immediately.
const RESPONSE_TIMEOUT_S: i64 = 5;
/// How often an interrupted dump is attempted.
const DUMP_ATTEMPTS: usize = 1000;

/// A network device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Link {
    /// Its index.
    pub index: u32,
    /// Its name.
    pub name: String,
    /// Its hardware address, when it is an Ethernet device.
    pub ethernet: Option<[u8; 6]>,
    /// Whether it is up.
    pub up: bool,
    /// Its MTU in bytes.
    pub mtu: u32,
    /// Its traffic counters.
    pub counters: Counters,
}

/// Traffic of a device, link headers included.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Packets received.
    pub received_packets: u64,
    /// Packets sent.
    pub sent_packets: u64,
    /// Bytes received.
    pub received_bytes: u64,
    /// Bytes sent.
    pub sent_bytes: u64,
}

/// A route's next hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Hop {
    /// Out of the device with this index.
    Device(u32),
    /// Via this gateway.
    Gateway(IpAddr),
    /// Via a gateway on the device, even if no prefix of the device contains it (`onlink`).
    Neighbour {
        /// The device's index.
        device: u32,
        /// The gateway's address. An IPv6 gateway can also serve an IPv4 route.
        address: IpAddr,
    },
    /// A blackhole route: packets are dropped silently.
    Nowhere,
}

/// An IP prefix: an address and the prefix length in bits.
pub type Network = (IpAddr, u8);

/// A route to `destination/prefix_length`; two routes to the same destination with different metrics exist side by side
/// and the lower metric is used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route {
    /// Network address.
    pub destination: IpAddr,
    /// Length of the prefix in bits.
    pub prefix_length: u8,
    /// Lower wins.
    pub metric: u32,
}

impl Route {
    /// A host route to `address`.
    pub fn host(address: IpAddr, metric: u32) -> Route {
        Route { destination: address, prefix_length: if address.is_ipv4() { 32 } else { 128 }, metric }
    }
}

/// An rtnetlink socket.
#[derive(Debug)]
pub struct Netlink {
    fd: OwnedFd,
    sequence: u32,
}

impl Netlink {
    /// Opens a socket for the calling thread's network namespace.
    ///
    /// # Errors
    /// As socket(2) and bind(2).
    pub fn open() -> io::Result<Netlink> {
        Netlink::open_protocol(SockProtocol::NetlinkRoute)
    }

    fn open_protocol(protocol: SockProtocol) -> io::Result<Netlink> {
        let fd = socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, protocol)?;
        bind(fd.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
        setsockopt(&fd, ReceiveTimeout, &TimeVal::seconds(RESPONSE_TIMEOUT_S))?;
        Ok(Netlink { fd, sequence: 0 })
    }

    /// Every device of the namespace.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn links(&mut self) -> io::Result<Vec<Link>> {
        let mut links = Vec::new();
        let request = Request::new(libc::RTM_GETLINK, NLM_F_DUMP, &[0; 16]);
        self.exchange(request, |kind, body| {
            if kind == libc::RTM_NEWLINK {
                links.extend(parse_link(body));
            }
        })?;
        Ok(links)
    }

    /// The device called `name`.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] when there is none.
    pub fn link(&mut self, name: &str) -> io::Result<Link> {
        let found = self.find_link(name)?;
        found.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, format!("no network device {name}")))
    }

    /// The device called `name`, if there is one. Unlike [`Netlink::links`], it takes no longer with many devices.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn find_link(&mut self, name: &str) -> io::Result<Option<Link>> {
        if name.is_empty() || name.len() >= libc::IFNAMSIZ {
            return Ok(None);
        }
        // The kernel also matches a device's alternative names.
        Ok(self.get_link(0, vec![LinkAttribute::IfName(name.into())])?.filter(|link| link.name == name))
    }

    /// Those of the named devices that exist.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn find_links(&mut self, names: &[String]) -> io::Result<Vec<Link>> {
        names.iter().filter_map(|name| self.find_link(name).transpose()).collect()
    }

    /// The device with this index, if there is one.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn link_at(&mut self, index: u32) -> io::Result<Option<Link>> {
        if index == 0 { Ok(None) } else { self.get_link(index, Vec::new()) }
    }

    fn get_link(&mut self, index: u32, attributes: Vec<LinkAttribute>) -> io::Result<Option<Link>> {
        let message = link_message(index, LinkFlags::empty(), attributes);
        let mut found = None;
        let result = self.exchange(Request::typed(libc::RTM_GETLINK, NLM_F_ACK, &message)?, |kind, body| {
            if kind == libc::RTM_NEWLINK {
                found = parse_link(body);
            }
        });
        match result {
            Err(error) if error.raw_os_error() == Some(libc::ENODEV) => Ok(None),
            other => other.map(|()| found),
        }
    }

    /// Creates a bridge.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] when the name is taken; otherwise the kernel's error.
    pub fn add_bridge(&mut self, name: &str) -> io::Result<()> {
        self.exchange(new_link(name, vec![LinkInfo::Kind(InfoKind::Bridge)], Vec::new())?, |_, _| {})
    }

    /// Creates a veth pair: `name` in this namespace, `peer_name` in `peer_namespace`.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] when a name is taken; otherwise the kernel's error.
    pub fn add_veth(&mut self, name: &str, peer_name: &str, peer_namespace: BorrowedFd<'_>) -> io::Result<()> {
        let peer = vec![LinkAttribute::IfName(peer_name.into()), LinkAttribute::NetNsFd(peer_namespace.as_raw_fd())];
        let data = InfoData::Veth(vec![InfoVeth::Peer(link_message(0, LinkFlags::empty(), peer))]);
        self.exchange(
            new_link(name, vec![LinkInfo::Kind(InfoKind::Veth), LinkInfo::Data(data)], Vec::new())?,
            |_, _| {},
        )
    }

    /// Deletes a device. For a veth device this also deletes its peer.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_link(&mut self, index: u32) -> io::Result<()> {
        let message = link_message(index, LinkFlags::empty(), Vec::new());
        self.exchange(Request::typed(libc::RTM_DELLINK, NLM_F_ACK, &message)?, |_, _| {})
    }

    /// Makes the device a port of a bridge.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn set_master(&mut self, index: u32, bridge: u32) -> io::Result<()> {
        self.set_link(index, LinkFlags::empty(), vec![LinkAttribute::Controller(bridge)])
    }

    /// Brings the device up; also sets its MTU in bytes and the length of its transmit queue in packets, if given.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn set_up(&mut self, index: u32, mtu: Option<u32>, queue_packets: Option<u32>) -> io::Result<()> {
        let attributes = [mtu.map(LinkAttribute::Mtu), queue_packets.map(LinkAttribute::TxQueueLen)];
        self.set_link(index, LinkFlags::Up, attributes.into_iter().flatten().collect())
    }

    /// Sets the hardware address of an Ethernet device.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn set_ethernet(&mut self, index: u32, address: [u8; 6]) -> io::Result<()> {
        self.set_link(index, LinkFlags::empty(), vec![LinkAttribute::Address(address.into())])
    }

    /// Disables ARP and neighbour discovery on the device (IFF_NOARP), as for a point-to-point link.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn set_noarp(&mut self, index: u32) -> io::Result<()> {
        self.set_link(index, LinkFlags::NoArp, Vec::new())
    }

    /// Sets these flags and attributes of a device.
    fn set_link(&mut self, index: u32, flags: LinkFlags, attributes: Vec<LinkAttribute>) -> io::Result<()> {
        self.exchange(Request::typed(libc::RTM_NEWLINK, NLM_F_ACK, &link_message(index, flags, attributes))?, |_, _| {})
    }

    /// Adds an address to the device; an address that is there already is not an error. An IPv6 address gets no
    /// duplicate address detection (RFC 4862 section 5.4), so the caller must know that it is unique; see also
    /// [`Netlink::wait_for_addresses`].
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn add_address(&mut self, index: u32, address: IpAddr, prefix_length: u8) -> io::Result<()> {
        let mut message = address_message(index, address, prefix_length);
        match address {
            IpAddr::V6(_) => message.header.flags = AddressHeaderFlags::NoDad,
            // Link scope keeps the kernel from choosing it as the source address for off-link packets.
            IpAddr::V4(address) if address.is_link_local() => message.header.scope = AddressScope::Link,
            IpAddr::V4(_) => {}
        }
        message.attributes.push(AddressAttribute::Address(address));
        self.exchange(Request::typed(libc::RTM_NEWADDR, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE, &message)?, |_, _| {})
    }

    /// The prefixes of bridges whose ports are only veth and TUN/TAP devices. These serve local containers and virtual
    /// machines, so their addresses are meaningless on other hosts.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn host_only_networks(&mut self) -> io::Result<Vec<Network>> {
        let (mut inner, mut joined_outside) = (Vec::new(), Vec::new());
        self.exchange(Request::new(libc::RTM_GETLINK, NLM_F_DUMP, &[0; 16]), |_, body| {
            let Some((index, bridge, kind)) = parse_master_and_kind(body) else { return };
            match (kind.as_str(), bridge) {
                ("bridge", None) => inner.push(index),
                ("veth" | "tun", Some(_)) => {}
                (_, Some(bridge)) => joined_outside.push(bridge),
                _ => {}
            }
        })?;
        inner.retain(|bridge| !joined_outside.contains(bridge));
        let networks = self.networks()?.into_iter().filter(|(device, _)| inner.contains(device));
        Ok(networks.map(|(_, network)| network).collect())
    }

    /// The interface index and prefix of every address, except those with link scope.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn networks(&mut self) -> io::Result<Vec<(u32, Network)>> {
        // The kernel unlinks an address before it marks dumps as interrupted, so a dump may skip another one unnoticed.
        // That dump still has the removed address, and the next one doesn't.
        let mut previous = None;
        for _ in 0..DUMP_ATTEMPTS {
            let mut networks = Vec::new();
            self.exchange(Request::new(libc::RTM_GETADDR, NLM_F_DUMP, &[0; 8]), |_, body| {
                networks.extend(parse_network(body));
            })?;
            if previous.as_ref() == Some(&networks) {
                return Ok(networks);
            }
            previous = Some(networks);
        }
        Err(io::Error::new(io::ErrorKind::ResourceBusy, "the addresses keep changing while they are read"))
    }

    /// The index of the device that has this address.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn device_of(&mut self, address: IpAddr) -> io::Result<Option<u32>> {
        let mut device = None;
        let mut body = [0; 8];
        body[0] = family(address);
        self.exchange(Request::new(libc::RTM_GETADDR, NLM_F_DUMP, &body), |_, body| {
            let here = parse_attributes(body.get(8..).unwrap_or_default()).any(|(kind, value)| {
                (kind == libc::IFA_LOCAL || kind == libc::IFA_ADDRESS) && value == octets(address)
            });
            if here {
                device = word(body, 4);
            }
        })?;
        Ok(device)
    }

    /// Removes an address from the device; a missing address is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_address(&mut self, index: u32, address: IpAddr, prefix_length: u8) -> io::Result<()> {
        let request = Request::typed(libc::RTM_DELADDR, NLM_F_ACK, &address_message(index, address, prefix_length))?;
        match self.exchange(request, |_, _| {}) {
            Err(error) if error.raw_os_error() == Some(libc::EADDRNOTAVAIL) => Ok(()),
            other => other,
        }
    }

    /// Adds a route, or atomically replaces the one with the same destination and metric.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn replace_route(&mut self, route: Route, hop: Hop) -> io::Result<()> {
        let request = route_request(libc::RTM_NEWROUTE, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE, route, Some(hop))?;
        self.exchange(request, |_, _| {})
    }

    /// Adds a route. Returns `false`, and changes nothing, if one with the same destination and metric exists.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn add_route(&mut self, route: Route, hop: Hop) -> io::Result<bool> {
        let flags = NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL;
        let request = route_request(libc::RTM_NEWROUTE, flags, route, Some(hop))?;
        match self.exchange(request, |_, _| {}) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
            other => other.map(|()| true),
        }
    }

    /// Removes a route; a missing route is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_route(&mut self, route: Route) -> io::Result<()> {
        let request = route_request(libc::RTM_DELROUTE, NLM_F_ACK, route, None)?;
        ignore_absent(self.exchange(request, |_, _| {}))
    }

    /// Adds a proxy ARP or proxy NDP entry for `address` on the device.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn add_proxy(&mut self, index: u32, address: IpAddr) -> io::Result<()> {
        let request = proxy_request(libc::RTM_NEWNEIGH, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE, index, address)?;
        self.exchange(request, |_, _| {})
    }

    /// Removes a proxy entry; a missing entry is not an error.
    ///
    /// # Errors
    /// The kernel's netlink error.
    pub fn delete_proxy(&mut self, index: u32, address: IpAddr) -> io::Result<()> {
        let request = proxy_request(libc::RTM_DELNEIGH, NLM_F_ACK, index, address)?;
        ignore_absent(self.exchange(request, |_, _| {}))
    }

    /// Sends one request, and passes the messages of its response to `each`. An interrupted dump is repeated.
    fn exchange(&mut self, request: Request, mut each: impl FnMut(u16, &[u8])) -> io::Result<()> {
        for _ in 0..DUMP_ATTEMPTS {
            let mut messages = Vec::new();
            if self.exchange_once(request.clone(), &mut messages)? {
                messages.iter().for_each(|(kind, body)| each(*kind, body));
                return Ok(());
            }
        }
        Err(io::Error::new(io::ErrorKind::ResourceBusy, "a kernel table keeps changing while it is read"))
    }

    /// Reads until the request's acknowledgement or the end of its dump. Returns whether the response is consistent.
    fn exchange_once(&mut self, request: Request, messages: &mut Vec<(u16, Vec<u8>)>) -> io::Result<bool> {
        let mut is_consistent = true;
        self.sequence = self.sequence.wrapping_add(1);
        let bytes = request.finish(self.sequence);
        send(self.fd.as_raw_fd(), &bytes, MsgFlags::empty())?;
        let mut buffer = vec![0; 64 << 10];
        loop {
            let count = match recv(self.fd.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                Err(nix::errno::Errno::EINTR) => continue,
                other => other?,
            };
            for message in split_messages(&buffer[..count]) {
                // A late response to an earlier request that timed out.
                if message.sequence_number() != self.sequence {
                    continue;
                }
                // The table changed during the dump, so entries may be missing.
                is_consistent &= message.flags() & NLM_F_DUMP_INTR == 0;
                let body = message.payload();
                match message.message_type() {
                    NLMSG_DONE | NLMSG_ERROR => {
                        let code = word(body, 0).map_or(0, u32::cast_signed);
                        return if code >= 0 { Ok(is_consistent) } else { Err(io::Error::from_raw_os_error(-code)) };
                    }
                    kind => messages.push((kind, body.to_vec())),
                }
            }
        }
    }
}

fn address_message(index: u32, address: IpAddr, prefix_length: u8) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = address.into();
    message.header.prefix_len = prefix_length;
    message.header.index = index;
    message.attributes.push(AddressAttribute::Local(address));
    message
}

fn ignore_absent(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if matches!(error.raw_os_error(), Some(libc::ESRCH | libc::ENOENT | libc::ENODEV)) => Ok(()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs `test` in a temporary network namespace.
    fn in_new_namespace(test: impl FnOnce() + Send) {
        std::thread::scope(|scope| {
            let thread = scope.spawn(|| {
                nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("these tests need root");
                test();
            });
            if let Err(panic) = thread.join() {
                std::panic::resume_unwind(panic);
            }
        });
    }

    fn routes() -> String {
        let path = format!("/proc/{}/task/{}/net/route", std::process::id(), nix::unistd::gettid());
        std::fs::read_to_string(path).expect("the routing table")
    }

    fn ip(arguments: &str) -> String {
        let output = std::process::Command::new("ip").args(arguments.split(' ')).output().expect("ip runs");
        assert!(output.status.success(), "ip {arguments}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    #[test]
    fn entries_follow_their_device_to_another_interface_index() {
        let make = || {
            ip("link add eth0 type veth peer name end");
            ip("link set eth0 up");
        };
        let of_device = |entries: Vec<Entry>| -> Vec<Entry> {
            entries.into_iter().filter(|entry| entry.device.as_deref() == Some("eth0")).collect()
        };
        let mut entries = Vec::new();
        in_new_namespace(|| {
            make();
            ip("addr add 10.1.2.3/24 dev eth0");
            ip("route add 10.9.0.0/16 via 10.1.2.9 dev eth0");
            entries = of_device(Netlink::open().unwrap().entries().unwrap());
        });
        assert_eq!(entries.len(), 3, "{entries:?}");
        in_new_namespace(|| {
            ip("link add first type veth peer name second");
            make();
            let mut netlink = Netlink::open().unwrap();
            entries.iter().for_each(|entry| netlink.add_entry(entry).unwrap());
            assert_eq!(of_device(netlink.entries().unwrap()), entries);
        });
    }

    #[test]
    fn entries_can_be_copied_to_another_namespace() {
        let lists = || ["-o addr", "route show table all", "-6 route show table all", "rule", "-6 rule"].map(ip);
        let (mut entries, mut listed) = (Vec::new(), Default::default());
        in_new_namespace(|| {
            for change in [
                "link set lo up",
                "addr add 10.1.2.3/24 dev lo label lo:one",
                "addr add 10.1.2.4/24 dev lo noprefixroute",
                "addr add fd01::5/64 dev lo nodad",
                "route add 10.9.0.0/16 via 10.1.2.9 dev lo metric 5",
                "route add 10.8.0.0/16 dev lo mtu 1300",
                "route add blackhole 10.7.0.0/16",
                "-6 route add fd09::/64 dev lo table 77",
                "rule add from 10.1.2.4 table 77 priority 100",
                "-6 rule del priority 32766",
            ] {
                ip(change);
            }
            Netlink::open().unwrap().wait_for_addresses().unwrap();
            listed = lists();
            entries = Netlink::open().unwrap().entries().unwrap();
        });
        in_new_namespace(|| {
            ip("link set lo up");
            let mut netlink = Netlink::open().unwrap();
            let there = netlink.entries().unwrap();
            there
                .iter()
                .filter(|entry| !entries.contains(entry))
                .for_each(|entry| netlink.remove_entry(entry).unwrap());
            entries.iter().filter(|entry| !there.contains(entry)).for_each(|entry| netlink.add_entry(entry).unwrap());
            netlink.wait_for_addresses().unwrap();
            assert_eq!(netlink.entries().unwrap(), entries);
            assert_eq!(lists(), listed);
        });
    }

    #[test]
    fn an_address_receives_packets_after_wait_for_addresses() {
        in_new_namespace(|| {
            let mut netlink = Netlink::open().unwrap();
            let lo = netlink.link("lo").unwrap().index;
            netlink.set_up(lo, None, None).unwrap();
            ip("link add idle type veth peer name end");
            ip("addr add fd02::1/64 dev idle nodad");
            ip("addr add fd03::1 peer fd03::2 dev lo nodad");
            ip("addr add ff05::7/128 dev lo autojoin");
            let socket = std::net::UdpSocket::bind("[::]:7").unwrap();
            socket.set_read_timeout(Some(std::time::Duration::from_secs(5))).unwrap();
            for last in 1..200 {
                let address = IpAddr::from([0xfd01, 0, 0, 0, 0, 0, 0, last]);
                netlink.add_address(lo, address, 128).unwrap();
                netlink.wait_for_addresses().unwrap();
                socket.send_to(b"x", (address, 7)).unwrap();
                assert_eq!(socket.recv(&mut [0; 1]).unwrap(), 1);
            }
        });
    }

    #[test]
    fn routes_with_different_metrics_coexist() {
        in_new_namespace(|| {
            let mut netlink = Netlink::open().unwrap();
            let lo = netlink.link("lo").unwrap();
            assert!(!lo.up);
            assert_eq!(lo.ethernet, None);
            netlink.set_up(lo.index, Some(9000), Some(77)).unwrap();
            let lo = netlink.link("lo").unwrap();
            assert!(lo.up);
            assert_eq!(lo.mtu, 9000);
            netlink.add_address(lo.index, "10.1.2.3".parse().unwrap(), 24).unwrap();
            netlink.add_address(lo.index, "10.1.2.3".parse().unwrap(), 24).unwrap();
            let address = "10.77.0.5".parse().unwrap();
            let (own, other) = (Route::host(address, 0), Route::host(address, 100));
            netlink.replace_route(own, Hop::Device(lo.index)).unwrap();
            netlink.replace_route(own, Hop::Device(lo.index)).unwrap();
            netlink.replace_route(other, Hop::Device(lo.index)).unwrap();
            assert_eq!(routes().matches("05004D0A").count(), 2, "{}", routes());
            netlink.delete_route(own).unwrap();
            assert_eq!(routes().matches("05004D0A").count(), 1, "{}", routes());
            netlink.delete_route(other).unwrap();
            assert_eq!(routes().matches("05004D0A").count(), 0, "{}", routes());
            netlink.delete_route(other).unwrap();
            netlink.add_proxy(lo.index, address).unwrap();
            netlink.add_proxy(lo.index, address).unwrap();
            netlink.delete_proxy(lo.index, address).unwrap();
            netlink.delete_proxy(lo.index, address).unwrap();
        });
    }

    #[test]
    fn a_veth_pair_joins_two_namespaces_to_a_bridge() {
        use std::os::fd::AsFd;
        in_new_namespace(|| {
            let switch = crate::namespaces::netns::NetNamespace::current().unwrap();
            in_new_namespace(|| {
                let node = crate::namespaces::netns::NetNamespace::current().unwrap();
                let mut here = Netlink::open().unwrap();
                switch
                    .run(|| {
                        let mut there = Netlink::open()?;
                        there.add_bridge("br0")?;
                        there.add_veth("port", "eth0", node.as_fd())?;
                        assert_eq!(there.add_bridge("br0").unwrap_err().kind(), io::ErrorKind::AlreadyExists);
                        let bridge = there.link("br0")?.index;
                        let port = there.link("port")?.index;
                        there.set_master(port, bridge)?;
                        there.set_up(port, None, None)?;
                        there.set_up(bridge, None, None)
                    })
                    .unwrap();
                let eth0 = here.link("eth0").unwrap();
                assert!(eth0.ethernet.is_some());
                assert_eq!(eth0.counters, Counters::default());
                here.set_up(eth0.index, None, None).unwrap();
                here.add_address(eth0.index, "10.99.0.1".parse().unwrap(), 24).unwrap();
                // No host responds, but the kernel still sends and counts the ARP request.
                let probe = std::net::UdpSocket::bind("10.99.0.1:0").unwrap();
                probe.send_to(&[0], "10.99.0.2:9").unwrap();
                let sent = here.link("eth0").unwrap().counters;
                assert!(sent.sent_packets >= 1 && sent.sent_bytes >= 28, "{sent:?}");
            });
        });
    }

    #[test]
    fn policy_routes_and_forwarding_filters_become_rules() {
        in_new_namespace(|| {
            let mut netlink = Netlink::open().unwrap();
            ip("link add eth0 type veth peer name end");
            ip("link set end up");
            let device = netlink.link("eth0").unwrap().index;
            netlink.set_up(device, None, None).unwrap();
            let state = || ip("rule") + &ip("-4 route show table all");
            let before = state();
            let network = |text: &str, length| (text.parse().unwrap(), length);
            let policy = PolicyRoute {
                from: vec![network("10.1.0.0", 16)],
                except: vec![network("10.2.3.0", 24)],
                hops: [Some(Hop::Neighbour { device, address: "fe80::1".parse().unwrap() }), None],
                table: 1000,
                priority: 50,
            };
            let networks = vec![network("10.4.0.0", 20)];
            let filter = ForwardingFilter { device: "eth0".into(), networks, both_ways: true, priority: 70 };
            netlink.set_policy_route(&policy, None).unwrap();
            netlink.add_forwarding_filter(&filter).unwrap();
            let installed = state();
            for line in [
                "49:\tfrom 10.1.0.0/16 to 10.2.3.0/24 lookup main",
                "50:\tfrom 10.1.0.0/16 lookup 1000",
                "70:\tfrom all to 10.4.0.0/20 iif eth0 lookup main",
                "70:\tfrom 10.4.0.0/20 iif eth0 lookup main",
                "71:\tfrom all iif eth0 blackhole",
                "default via inet6 fe80::1 dev eth0 table 1000 proto static metric 50 onlink",
            ] {
                assert!(installed.contains(line), "{line:?} is missing from\n{installed}");
            }
            netlink.delete_policy_route(&policy).unwrap();
            netlink.delete_forwarding_filter(&filter).unwrap();
            assert_eq!(state(), before);
        });
    }

    #[test]
    fn a_vxlan_device_gets_its_settings_and_entries() {
        in_new_namespace(|| {
            let mut netlink = Netlink::open().unwrap();
            let vxlan =
                Vxlan { id: 77, local: "10.1.0.1:4790".parse().unwrap(), ethernet: [2, 0, 0, 0, 0, 1], mtu: 1400 };
            netlink.add_vxlan("vx", &vxlan).unwrap();
            let link = netlink.link("vx").unwrap();
            assert_eq!((link.ethernet, link.mtu), (Some(vxlan.ethernet), 1400));
            let details = ip("-d link show vx");
            for setting in ["id 77", "local 10.1.0.1", "dstport 4790", "nolearning"] {
                assert!(details.contains(setting), "{setting:?} is missing from {details}");
            }

            let fdb = || {
                let output = std::process::Command::new("bridge").args(["fdb", "show", "dev", "vx"]).output().unwrap();
                String::from_utf8(output.stdout).unwrap()
            };
            let (peer, ethernet) = ("10.9.0.2".parse().unwrap(), [2, 0, 0, 0, 0, 2]);
            netlink.set_fdb_entry(link.index, ethernet, "10.1.0.2:4791".parse().unwrap()).unwrap();
            netlink.set_neighbour(link.index, peer, ethernet).unwrap();
            assert_eq!(fdb().trim(), "02:00:00:00:00:02 dst 10.1.0.2 port 4791 self permanent");
            assert_eq!(netlink.neighbours(link.index).unwrap(), [(peer, ethernet)]);
            netlink.delete_fdb_entry(link.index, ethernet).unwrap();
            netlink.delete_neighbour(link.index, peer).unwrap();
            assert_eq!(fdb(), "");
            assert_eq!(netlink.neighbours(link.index).unwrap(), []);
        });
    }

    #[test]
    fn a_dump_is_complete_although_entries_come_and_go() {
        in_new_namespace(|| {
            let mut netlink = Netlink::open().unwrap();
            let lo = netlink.link("lo").unwrap().index;
            let address = |first, number: u16| IpAddr::from([10, first, (number >> 8) as u8, number as u8]);
            // The kernel resumes a dump at an index, so removing an earlier entry makes it skip one.
            (0..300).for_each(|number| netlink.add_address(lo, address(1, number), 32).unwrap());
            (0..1500).for_each(|number| netlink.add_address(lo, address(2, number), 32).unwrap());
            let mut remover = Netlink::open().unwrap();
            std::thread::scope(|scope| {
                let removing = scope.spawn(move || {
                    for number in 0..300 {
                        remover.delete_address(lo, address(1, number), 32).unwrap();
                        std::thread::sleep(std::time::Duration::from_micros(500));
                    }
                });
                while !removing.is_finished() {
                    let networks = netlink.networks().unwrap();
                    assert_eq!(networks.iter().filter(|(_, (found, _))| *found >= address(2, 0)).count(), 1500);
                }
            });
        });
    }

    #[test]
    fn kernel_errors_are_returned() {
        in_new_namespace(|| {
            let mut netlink = Netlink::open().unwrap();
            let gateway = Hop::Gateway("192.0.2.1".parse().unwrap());
            let route = Route::host("10.77.0.5".parse().unwrap(), 0);
            let error = netlink.replace_route(route, gateway).unwrap_err();
            assert_eq!(error.raw_os_error(), Some(libc::ENETUNREACH));
            assert_eq!(netlink.link("nosuch").unwrap_err().kind(), io::ErrorKind::NotFound);
        });
    }
}
