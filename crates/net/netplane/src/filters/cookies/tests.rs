//! The programs between a real stack and the kernel's TCP, on a TUN device in a network namespace of the test's thread.

use std::io::{IoSlice, Read, Write};
use std::net::TcpStream;
use std::process::Command;

use netstack::{Checksum, Config, Offload, Reuse, RxPacket, Secrets, SocketId, TcpOption};
use sys::namespaces::{self, Namespaces};
use sys::net::packet::{FrameSocket, PacketSocket};

use super::*;
use crate::device;
use crate::filters::flood::FloodFilter;
use crate::samples::*;

const NOW: Instant = Instant::from_millis(1000);
const TIMEOUT: Duration = Duration::from_secs(20);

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

#[test]
fn the_response_is_the_stacks() {
    for (v6, ethertype) in [(false, 0x0800), (true, 0x86dd)] {
        let mut flooded = Flooded::new(v6);
        let socket = FrameSocket::open(flooded.link, ethertype, TIMEOUT).unwrap();
        let Responder { local, offer, shared, .. } = &flooded.cookies.responders[0];
        let program = load(*local, *offer, shared, flooded.filter.known_flows().unwrap(), &flooded.rules, 1).unwrap();
        for (index, options) in (10..).zip(SYN_OPTIONS) {
            let (syn, mut buffer) = (syn(peer(index, v6), flooded.local, options), [0; 2048]);
            socket.send(&syn).unwrap();
            let mut received = std::iter::repeat_with(|| socket.receive(&mut buffer).unwrap().to_vec());
            let response = received.find(|packet| segment(packet).is_some()).unwrap();
            assert_eq!(with_checksums(response.clone()), response);
            assert_eq!(meaning(&response), meaning(&flooded.response_of_stack(&syn)), "{options:?}");
            assert_eq!(sys::net::ebpf::run_on_frame(&program, &syn, 0).unwrap(), (TC_ACT_REDIRECT, response));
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
    for (v6, allowed) in [(false, "8.0.0.16/28"), (true, "fd00:0:86dd::10/124")] {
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
