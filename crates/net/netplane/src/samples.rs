//! Sample packets for the tests of the eBPF programs.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd;

use pnet::packet::ipv4::{self, Ipv4Packet};
use pnet::packet::tcp::{self, TcpPacket};

use crate::filters::flood::segment;

pub const SYN: u8 = 0x02;
pub const RST: u8 = 0x04;
pub const ACK: u8 = 0x10;
pub const TC_ACT_UNSPEC: i32 = -1;
pub const TC_ACT_SHOT: i32 = 2;
pub const TC_ACT_REDIRECT: i32 = 7;

pub const SYN_OPTIONS: [&[u8]; 6] = [
    // Linux, macOS and Windows.
    &[2, 4, 5, 180, 4, 2, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0, 1, 3, 3, 7],
    &[2, 4, 5, 160, 1, 3, 3, 6, 1, 1, 8, 10, 200, 2, 3, 4, 0, 0, 0, 0, 4, 2, 0, 0],
    &[2, 4, 5, 159, 1, 3, 3, 8, 1, 1, 4, 2],
    // Neither SACK nor scaling, and an unknown option.
    &[30, 4, 1, 1, 2, 4, 35, 0, 1, 1, 8, 10, 1, 2, 3, 4, 0, 0, 0, 0],
    &[2, 4, 0, 100],
    &[1, 1, 1, 1],
];

pub fn verdict(program: impl AsFd, frame: &[u8]) -> i32 {
    sys::net::ebpf::run_on_frame(program, frame, 0).unwrap().0
}

/// Prepends an Ethernet header with this destination.
pub fn framed(mac: [u8; 6], packet: &[u8]) -> Vec<u8> {
    [&mac[..], &[2, 0, 0, 0, 0, 0], if packet[0] >> 4 == 4 { &[8, 0] } else { &[0x86, 0xdd] }, packet].concat()
}

pub fn frame(source: SocketAddr, destination: SocketAddr, flags: u8) -> Vec<u8> {
    framed([0; 6], &packet(source, destination, flags))
}

/// In a test run, the kernel takes bytes 12 and 13 for the EtherType. These addresses put the right one there in a
/// packet without an Ethernet header.
pub fn peer(index: u32, v6: bool) -> SocketAddr {
    let [_, _, high, low] = index.to_be_bytes();
    let address = if v6 {
        format!("fd00:0:86dd::{index:x}").parse().expect("an address")
    } else {
        IpAddr::from([8, 0, high, low])
    };
    SocketAddr::new(address, 4000)
}

pub fn own(v6: bool) -> SocketAddr {
    let address = if v6 { "fd00::ffff:1".parse().expect("an address") } else { IpAddr::from([10, 0, 0, 1]) };
    SocketAddr::new(address, 80)
}

pub fn packet(source: SocketAddr, destination: SocketAddr, flags: u8) -> Vec<u8> {
    let mut packet = match (source.ip(), destination.ip()) {
        (IpAddr::V4(source), IpAddr::V4(destination)) => {
            let mut packet = vec![0x45, 0, 0, 40, 0, 0, 0x40, 0, 64, 6, 0, 0];
            packet.extend(source.octets());
            packet.extend(destination.octets());
            packet
        }
        (IpAddr::V6(source), IpAddr::V6(destination)) => {
            let mut packet = vec![0x60, 0, 0, 0, 0, 20, 6, 64];
            packet.extend(source.octets());
            packet.extend(destination.octets());
            packet
        }
        _ => panic!("one family"),
    };
    packet.extend(source.port().to_be_bytes());
    packet.extend(destination.port().to_be_bytes());
    packet.extend([0; 8]);
    packet.extend([0x50, flags, 0xff, 0xff, 0, 0, 0, 0]);
    packet
}

pub fn tcp_offset(packet: &[u8]) -> usize {
    if packet[0] >> 4 == 4 { 20 } else { 40 }
}

pub fn with_checksums(mut packet: Vec<u8>) -> Vec<u8> {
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

pub fn syn(from: SocketAddr, to: SocketAddr, options: &[u8]) -> Vec<u8> {
    let (mut syn, length) = ([&packet(from, to, SYN), options].concat(), u8::try_from(options.len()).unwrap());
    let at = tcp_offset(&syn);
    syn[if from.is_ipv4() { 3 } else { 5 }] += length;
    syn[at + 4..at + 8].fill(u8::MAX - length);
    syn[at + 12] += length << 2;
    with_checksums(syn)
}

type Segment = (SocketAddr, SocketAddr, u8);
type Options = std::collections::BTreeMap<u8, Vec<u8>>;

/// A SYN-ACK's fields other than its lengths and checksums, and its options in any order.
pub fn meaning(packet: &[u8]) -> (Option<Segment>, u32, u32, u16, Options) {
    let header = TcpPacket::new(&packet[tcp_offset(packet)..]).unwrap();
    let options = header.get_options().into_iter().map(|option| (option.number.0, option.data));
    let options = Options::from_iter(options.filter(|(kind, _)| *kind > 1));
    (segment(packet), header.get_sequence(), header.get_acknowledgement(), header.get_window(), options)
}
