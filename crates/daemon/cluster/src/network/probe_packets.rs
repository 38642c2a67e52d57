//! Sends and receives the packets of path probes.
//!
//! Their job addresses are the first and the last address of a prefix, which no job gets. The receiver uses a packet
//! socket, which sees them before its firewall and routes do, and which exists only during the probe.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use daemon_node::peer::protocol::paths::Nonce;
use ipnet::Ipv4Net;
use sys::net::netlink::{Link, Netlink};
use sys::net::packet::{FrameSocket, PacketSocket};

use super::conflicts::arp_probe;

const ETH_P_ALL: u16 = 0x0003;
/// Offset of the nonce in an ARP request, in the unused target hardware address.
const ARP_NONCE: u16 = 32;
/// Offset of the nonce in an Ethernet frame with IPv4 and UDP, where it is the payload.
const UDP_NONCE: u16 = 42;
/// How often each packet is sent.
const COPIES: usize = 2;
/// The hop limit of datagrams. A node that forwards returns a datagram for an unused job address to its router.
const DATAGRAM_TTL: u32 = 8;
const RECEIVE_TIMEOUT: Duration = Duration::from_millis(20);

/// Waits for the packets of one probe.
#[derive(Debug)]
pub struct Listener {
    socket: FrameSocket,
    own: Vec<[u8; 6]>,
    lacks_unicast: bool,
    lacks_broadcast: bool,
}

impl Listener {
    /// Listens on all devices for a unicast packet with this nonce, and optionally for a broadcast.
    ///
    /// # Errors
    /// If the kernel refuses a socket.
    pub fn open(nonce: Nonce, needs_broadcast: bool) -> io::Result<Listener> {
        let words = [ARP_NONCE, UDP_NONCE].map(|offset| (offset.into(), nonce));
        let own = Netlink::open()?.links()?.into_iter().filter_map(|link| link.ethernet).collect();
        let socket = FrameSocket::open_matching(0, ETH_P_ALL, RECEIVE_TIMEOUT, &words)?;
        Ok(Listener { socket, own, lacks_unicast: true, lacks_broadcast: needs_broadcast })
    }

    /// Blocks until the probe has arrived, and returns whether it did within `limit`.
    ///
    /// # Errors
    /// If the socket fails.
    pub fn wait(&mut self, limit: Duration) -> io::Result<bool> {
        let deadline = Instant::now() + limit;
        let mut destination = [0; 6];
        while self.lacks_unicast || self.lacks_broadcast {
            match self.socket.receive(&mut destination).map(drop) {
                Ok(()) if destination == [0xff; 6] => self.lacks_broadcast = false,
                // A switch floods frames for stations that it doesn't know.
                Ok(()) => self.lacks_unicast &= !self.own.contains(&destination),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) if error.kind() != ErrorKind::WouldBlock => return Err(error),
                Err(_) if Instant::now() >= deadline => return Ok(false),
                Err(_) => {}
            }
        }
        Ok(true)
    }
}

/// The Ethernet device on which `hop` is reachable without a router.
///
/// # Errors
/// If a netlink request fails.
pub fn link_to(hop: IpAddr) -> io::Result<Option<Link>> {
    let mut netlink = Netlink::open()?;
    let Some(path) = netlink.path_to(hop)?.filter(|path| path.gateway.is_none()) else { return Ok(None) };
    Ok(netlink.link_at(path.device)?.filter(|link| link.ethernet.is_some()))
}

/// Sends the frames of a link probe to the neighbour `hop`. Returns `false` if its MAC address isn't known.
///
/// # Errors
/// If they can't be sent.
pub fn send_on_link(hop: IpAddr, prefix: Ipv4Net, port: u16, nonce: Nonce) -> io::Result<bool> {
    let Some(link) = link_to(hop)? else { return Ok(false) };
    let table = std::fs::read_to_string("/proc/thread-self/net/arp")?;
    let (Some(own), Some(neighbour)) = (link.ethernet, resolved(&table, hop, &link.name)) else { return Ok(false) };
    let mut broadcast = arp_probe(own, prefix.network());
    broadcast[ARP_NONCE.into()..][..4].copy_from_slice(&nonce.to_be_bytes());
    let unicast = [&neighbour[..], &own, &[0x08, 0x00], &packet(prefix, port, nonce)].concat();
    let socket = PacketSocket::open()?;
    for _ in 0..COPIES {
        socket.send(link.index, &broadcast)?;
        socket.send(link.index, &unicast)?;
    }
    // Closing a packet socket waits for an RCU grace period.
    drop(std::thread::Builder::new().spawn(move || drop(socket)));
    Ok(true)
}

/// Sends the datagram of a probe from this machine's own address.
///
/// # Errors
/// If there is no route, for example.
pub fn send_datagram(to: SocketAddr, nonce: Nonce) -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
    socket.set_ttl(DATAGRAM_TTL)?;
    (0..COPIES).try_for_each(|_| socket.send_to(&nonce.to_be_bytes(), to).map(drop))
}

/// A UDP packet between two job addresses. Its TTL is 1, so that neither a router nor the receiver forwards it.
fn packet(prefix: Ipv4Net, port: u16, nonce: Nonce) -> Vec<u8> {
    const UDP: u8 = 17;
    let (source, destination) = (prefix.network().octets(), prefix.broadcast().octets());
    let mut header = [&[0x45, 0, 0, 32, 0, 0, 0, 0, 1, UDP, 0, 0][..], &source, &destination].concat();
    let sum: u32 = header.as_chunks::<2>().0.iter().map(|pair| u32::from(u16::from_be_bytes(*pair))).sum();
    // The ones' complement sum (RFC 1071) is the sum modulo 0xffff.
    header[10..12].copy_from_slice(&(0xffff - 1 - (sum - 1) % 0xffff).to_be_bytes()[2..]);
    let port = port.to_be_bytes();
    [&header[..], &port, &port, &[0, 12, 0, 0], &nonce.to_be_bytes()].concat()
}

/// Looks an address up in /proc/net/arp: address, hardware type, flags, hardware address, mask and device.
fn resolved(table: &str, address: IpAddr, device: &str) -> Option<[u8; 6]> {
    table.lines().find_map(|line| {
        let [ip, _, flags, ethernet, _, name] = line.split_whitespace().collect::<Vec<_>>()[..] else { return None };
        // ATF_COM: the entry is complete.
        let is_complete = u32::from_str_radix(flags.strip_prefix("0x")?, 16).ok()? & 2 != 0;
        let bytes: Vec<u8> = ethernet.split(':').filter_map(|byte| u8::from_str_radix(byte, 16).ok()).collect();
        bytes.try_into().ok().filter(|_| is_complete && name == device && ip.parse() == Ok(address))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_probe_has_a_valid_header_and_its_nonce_where_the_filter_looks() {
        let packet = packet("10.77.0.0/16".parse().unwrap(), 7070, 0x0102_0304);
        let sum: u32 = packet[..20].chunks(2).map(|pair| u32::from(u16::from_be_bytes([pair[0], pair[1]]))).sum();
        assert_eq!((sum % 0xffff, packet.len()), (0, 32));
        assert_eq!(packet[usize::from(UDP_NONCE) - 14..], [1, 2, 3, 4]);
    }

    #[test]
    fn only_complete_arp_entries_of_the_device_count() {
        let table = "IP address HW type Flags HW address Mask Device\n10.0.0.1 0x1 0x0 00:00:00:00:00:00 * eth0\n\
                     10.0.0.2 0x1 0x2 02:00:00:00:00:01 * eth1\n10.0.0.2 0x1 0x2 02:00:00:00:00:0a * eth0\n";
        let find = |last| resolved(table, [10, 0, 0, last].into(), "eth0");
        assert_eq!([find(1), find(2), find(3)], [None, Some([2, 0, 0, 0, 0, 10]), None]);
    }
}
