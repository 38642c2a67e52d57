//! The programs between a real stack and the kernel's TCP, on a TUN device in a network namespace of the test's thread.

use std::io::{IoSlice, Read, Write};
use std::net::{IpAddr, TcpStream};
use std::process::Command;

use netstack::{Checksum, Config, Offload, Reuse, RxPacket, Secrets, SocketId, TcpOption};
use pnet::packet::ipv4::{self, Ipv4Packet};
use pnet::packet::tcp::{self, TcpPacket};
use sys::namespaces::{self, Namespaces};
use sys::net::packet::{FrameSocket, PacketSocket};

use super::*;
use crate::device;
use crate::filters::flood::FloodFilter;
use crate::filters::flood::tests::{own, packet, peer};

const NOW: Instant = Instant::from_millis(1000);
const TIMEOUT: Duration = Duration::from_secs(20);
const SYN: u8 = 0x02;

struct Flooded {
    local: SocketAddr,
    tun: Tun,
    link: u32,
    socket: PacketSocket,
    stack: Stack,
    listener: SocketId,
    filter: FloodFilter,
    cookies: CookieResponders,
    rules: NetworkRules,
}

impl Flooded {
    fn new(v6: bool) -> Flooded {
        namespaces::unshare(Namespaces::NETWORK).expect("these tests need root");
        let (local, tun) = (own(v6), Tun::create("tun0").unwrap());
        let script = "ip link set lo up; ip link set tun0 up
            ip address add 10.0.0.2/24 dev tun0; ip address add fd00::ffff:2/112 dev tun0 nodad";
        assert!(Command::new("sh").args(["-ec", script]).status().unwrap().success());
        let config = Config { addresses: vec![local.ip()], offload: Offload::NONE, ..Config::default() };
        let mut stack = Stack::new(config, Secrets([7; 32]), NOW);
        let listener = stack.tcp_open();
        stack.tcp_bind(listener, local, Reuse::default()).unwrap();
        stack.tcp_listen(NOW, listener, 1).unwrap();
        let (filter, link) = (FloodFilter::new(7, NOW, &tun), Netlink::open().unwrap().link("tun0").unwrap().index);
        let (socket, cookies, rules) = (PacketSocket::open().unwrap(), Default::default(), Default::default());
        let mut flooded = Flooded { local, tun, link, socket, stack, listener, filter, cookies, rules };
        for index in 1..=2 {
            flooded.response_of_stack(&syn(peer(index, v6), local, &[]));
        }
        flooded.filter.begin(NOW, &flooded.tun, flooded.stack.flows());
        flooded.update();
        flooded
    }

    fn update(&mut self) {
        self.cookies.candidate = Some(self.local);
        self.cookies.update(NOW, &mut self.stack, &self.tun, self.filter.known_flows().unwrap(), &self.rules);
        assert!(!self.cookies.is_unsupported);
    }

    fn response_of_stack(&mut self, data: &[u8]) -> Vec<u8> {
        self.stack.handle_packet(NOW, RxPacket { data, checksum: Checksum::Verify, gso_size: None });
        self.stack.poll_transmit(NOW).expect("a response").to_vec()
    }

    /// Whether a packet reaches the device's queue.
    fn is_queued(&self, packet: &[u8]) -> bool {
        self.socket.send(self.link, packet).unwrap();
        let mut buffer = [0; 2048];
        std::iter::from_fn(|| self.tun.receive(&mut buffer).ok().map(|len| buffer[..len].ends_with(packet)))
            .any(|is| is)
    }

    fn exchange_packets(&mut self) {
        let mut buffer = [0; 2048];
        while let Ok(length) = self.tun.receive(&mut buffer) {
            self.stack.handle_packet(NOW, device::received(&buffer[..length]).unwrap().1);
        }
        while let Some(packet) = self.stack.poll_transmit(NOW) {
            let (header, parts) = device::to_send(&packet);
            self.tun.send(&[IoSlice::new(&header), IoSlice::new(&parts.concat())]).unwrap();
        }
    }
}

fn tcp_offset(packet: &[u8]) -> usize {
    if packet[0] >> 4 == 4 { 20 } else { 40 }
}

fn with_checksums(mut packet: Vec<u8>) -> Vec<u8> {
    let ((from, to, _), at) = (segment(&packet).unwrap(), tcp_offset(&packet));
    let header = TcpPacket::new(&packet[at..]).unwrap();
    let sum = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => tcp::ipv4_checksum(&header, &from, &to),
        (IpAddr::V6(from), IpAddr::V6(to)) => tcp::ipv6_checksum(&header, &from, &to),
        _ => unreachable!("a packet has one family"),
    };
    packet[at + 16..at + 18].copy_from_slice(&sum.to_be_bytes());
    if from.is_ipv4() {
        let sum = ipv4::checksum(&Ipv4Packet::new(&packet).unwrap());
        packet[10..12].copy_from_slice(&sum.to_be_bytes());
    }
    packet
}

fn syn(from: SocketAddr, to: SocketAddr, options: &[u8]) -> Vec<u8> {
    let (mut syn, length) = ([&packet(from, to, SYN), options].concat(), u8::try_from(options.len()).unwrap());
    let at = tcp_offset(&syn);
    syn[if from.is_ipv4() { 3 } else { 5 }] += length;
    syn[at + 4..at + 8].fill(u8::MAX - length);
    syn[at + 12] += length << 2;
    with_checksums(syn)
}

/// A SYN-ACK's fields other than its lengths and checksums, and its options in any order.
fn meaning(packet: &[u8]) -> impl PartialEq + std::fmt::Debug + use<> {
    let header = TcpPacket::new(&packet[tcp_offset(packet)..]).unwrap();
    let options = header.get_options().into_iter().map(|option| (option.number.0, option.data));
    let options = std::collections::BTreeMap::from_iter(options.filter(|(kind, _)| *kind > 1));
    (segment(packet), header.get_sequence(), header.get_acknowledgement(), header.get_window(), options)
}

#[test]
fn the_response_is_the_stacks() {
    let options: [&[u8]; 6] = [
        // Linux, macOS and Windows.
        &[2, 4, 5, 180, 4, 2, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0, 1, 3, 3, 7],
        &[2, 4, 5, 160, 1, 3, 3, 6, 1, 1, 8, 10, 200, 2, 3, 4, 0, 0, 0, 0, 4, 2, 0, 0],
        &[2, 4, 5, 159, 1, 3, 3, 8, 1, 1, 4, 2],
        // Neither SACK nor scaling, and an unknown option.
        &[30, 4, 1, 1, 2, 4, 35, 0, 1, 1, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0],
        &[2, 4, 0, 100],
        &[1, 1, 1, 1],
    ];
    for (v6, ethertype) in [(false, 0x0800), (true, 0x86dd)] {
        let mut flooded = Flooded::new(v6);
        let socket = FrameSocket::open(flooded.link, ethertype, TIMEOUT).unwrap();
        for (index, options) in (10..).zip(options) {
            let (syn, mut buffer) = (syn(peer(index, v6), flooded.local, options), [0; 2048]);
            socket.send(&syn).unwrap();
            let mut received = std::iter::repeat_with(|| socket.receive(&mut buffer).unwrap().to_vec());
            let response = received.find(|packet| segment(packet).is_some()).unwrap();
            assert_eq!(with_checksums(response.clone()), response);
            assert_eq!(meaning(&response), meaning(&flooded.response_of_stack(&syn)), "{options:?}");
        }
    }
}

#[test]
fn a_client_connects_while_the_stack_does_not_run_and_stray_acks_are_dropped() {
    for v6 in [false, true] {
        let mut flooded = Flooded::new(v6);
        flooded.filter.drop_all_strays();
        assert!(!flooded.is_queued(&packet(peer(9, v6), flooded.local, 0x10)));
        let mut client = TcpStream::connect_timeout(&flooded.local, TIMEOUT).unwrap();
        client.set_read_timeout(Some(TIMEOUT)).and_then(|()| client.write_all(b"ping")).unwrap();
        // A migration in between keeps the cookie valid.
        flooded.stack = Stack::thaw(flooded.stack.freeze(NOW), NOW, flooded.stack.config().clone()).unwrap();
        flooded.exchange_packets();
        let accepted = flooded.stack.tcp_accept(NOW, flooded.listener).expect("the cookie is valid");
        flooded.stack.tcp_send_unbounded(NOW, accepted, b"pong").unwrap();
        flooded.exchange_packets();
        let mut response = [0; 4];
        client.read_exact(&mut response).unwrap();
        assert_eq!(&response, b"pong");
    }
}

#[test]
fn other_syns_are_left_to_the_net_thread() {
    for (v6, allowed) in [(false, "10.1.0.16/28"), (true, "fd00::10/124")] {
        let mut flooded = Flooded::new(v6);
        let local = flooded.local;
        let from = |index| syn(peer(index, v6), local, &[]);
        assert!(!flooded.is_queued(&from(3)));
        assert!(flooded.is_queued(&from(1)), "its connection is half-open");
        assert!(flooded.is_queued(&syn(peer(3, v6), (local.ip(), 81).into(), &[])));
        let gateway = api::GatewayId::of_node([10, 9, 9, 9].into()).address(!v6);
        assert!([gateway, local.ip()].iter().all(|source| flooded.is_queued(&syn((*source, 9).into(), local, &[]))));
        for malformed in [[9, 0, 0, 0], [9, 9, 0, 0], [1, 1, 8, 10], [1, 3, 3, 15]] {
            assert!(flooded.is_queued(&syn(peer(3, v6), local, &malformed)), "{malformed:?}");
        }

        flooded.cookies.suspend();
        assert!(flooded.is_queued(&from(3)));
        flooded.stack.tcp_set(NOW, flooded.listener, TcpOption::MaxSegment(1300)).unwrap();
        flooded.update();
        assert!(flooded.is_queued(&from(3)), "the program has the old MSS");

        let unrelated = ["192.0.2.0/24", "2001:db8::/32"].repeat(NetworkRules::RULES_MAX / 2);
        for (networks, is_allowed) in [(&unrelated[..1], false), (&unrelated, false), (&[allowed], true)] {
            flooded.cookies.detach();
            flooded.rules.allow = networks.iter().map(|network| network.parse().unwrap()).collect();
            flooded.update();
            assert_eq!([15, 16].map(|index| flooded.is_queued(&from(index))), [true, !is_allowed]);
        }

        flooded.stack.tcp_close(NOW, flooded.listener);
        flooded.update();
        assert!(flooded.is_queued(&from(16)));
    }
}
