use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use super::*;

mod policy;
mod services;

const START: Instant = Instant::from_nanos(0);
const JOB: &str = "10.77.0.5:4000";
const SERVER: &str = "198.51.100.7:443";
const SYN: u8 = 0x02;
const ACK: u8 = 0x10;

impl Edge {
    fn route(&mut self, packet: &[u8], now: Instant) -> Option<GatewayId> {
        let Exit::Node(gateway) = self.prepare(&[0; HEADER_LEN], [packet, &[], &[]], now) else { panic!("it stays") };
        gateway
    }
}

fn gateway(node: u8) -> GatewayId {
    GatewayId::of_node([10, 99, 0, node].into())
}

/// An edge on one of two nodes, with the state in `image`.
fn edge_on(node: u8, image: EdgeImage) -> Edge {
    let mut edge = Edge::thaw(codec::from_slice(&codec::to_vec(&image).unwrap()).unwrap(), START);
    edge.view.translator = Some(gateway(node));
    edge.view.gateways = vec![gateway(1), gateway(2)];
    edge.view.nodes = vec![[10, 99, 0, 1].into()];
    let destinations = [("10.77.0.0/16", false), ("0.0.0.0/0", true), ("::/0", true)];
    edge.view.destinations = destinations.map(|(network, translated)| (network.parse().unwrap(), translated)).into();
    edge.set_view(edge.view.clone(), START);
    edge
}

fn restricted(rules: &[&str]) -> Edge {
    let allow = rules.iter().map(|rule| rule.parse().unwrap()).collect();
    edge_on(
        1,
        EdgeImage { rules: NetworkRules::new(vec!["8080:80".parse().unwrap()], allow), ..EdgeImage::of_new_job() },
    )
}

fn ip(protocol: u8, from: &str, to: &str, rest: &[u8]) -> Vec<u8> {
    let [from, to] = [from, to].map(|text| text.parse::<SocketAddr>().unwrap());
    let payload = [&from.port().to_be_bytes(), &to.port().to_be_bytes(), rest].concat();
    let len = u8::try_from(payload.len()).unwrap();
    match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            [&[0x45, 0, 0, 20 + len, 0, 9, 0, 0, 64, protocol, 0, 0][..], &from.octets(), &to.octets(), &payload]
                .concat()
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            [&[0x60, 0, 0, 0, 0, len, protocol, 64][..], &from.octets(), &to.octets(), &payload].concat()
        }
        _ => unreachable!(),
    }
}

fn tcp(from: &str, to: &str, flags: u8, sequence: u8) -> Vec<u8> {
    ip(6, from, to, &[0, 0, 0, sequence, 0, 0, 0, 0, 0x50, flags, 0, 0, 0, 0, 0, 0])
}

fn udp(from: &str, to: &str) -> Vec<u8> {
    ip(17, from, to, &[0; 4])
}

#[test]
fn a_connection_keeps_its_gateway_and_a_new_one_takes_the_local_one() {
    let mut first = edge_on(1, EdgeImage::of_new_job());
    assert_eq!(first.route(&tcp(JOB, SERVER, SYN, 1), START), Some(gateway(1)));
    assert_eq!(first.route(&tcp(JOB, "10.77.0.6:80", SYN, 1), START), None);
    let mut second = edge_on(2, first.freeze(START));
    for (flags, sequence, expected) in [(SYN, 1, 1), (ACK, 2, 1), (SYN, 9, 2), (ACK, 10, 2)] {
        assert_eq!(second.route(&tcp(JOB, SERVER, flags, sequence), START), Some(gateway(expected)));
    }
    // The former server now connects to the job's own address, with the same ports.
    assert_eq!(second.route(&tcp(JOB, SERVER, SYN | ACK, 20), START), None);
    assert_eq!(second.route(&tcp(JOB, SERVER, ACK, 21), START), None);
    assert_eq!(second.route(&tcp(JOB, "250.99.0.1:5555", ACK, 1), START), Some(gateway(1)));
    assert_eq!(second.route(&tcp(JOB, "250.99.0.3:5555", ACK, 1), START), None);
}

#[test]
fn datagrams_are_translated_unless_they_are_replies() {
    let mut first = edge_on(1, EdgeImage::of_new_job());
    assert!(first.admits(&udp("198.51.100.8:1", JOB), || START));
    assert_eq!(first.route(&udp(JOB, SERVER), START), Some(gateway(1)));
    assert!(first.admits(&udp(SERVER, JOB), || START));
    let mut second = edge_on(2, first.freeze(START));
    assert_eq!(second.route(&udp(JOB, "198.51.100.8:1"), START), None);
    assert_eq!(second.route(&udp(JOB, SERVER), START), Some(gateway(1)));
    second.view.down = vec![gateway(1)];
    assert_eq!(second.route(&udp(JOB, SERVER), START), Some(gateway(2)));
    assert_eq!(second.freeze(START + Duration::from_secs(400)).flows, FlowsImage::of_new_job());
}

#[test]
fn replies_to_requests_from_before_translation_began_are_not_translated() {
    let mut edge = edge_on(1, EdgeImage::default());
    assert_eq!(edge.route(&udp(JOB, SERVER), START), None);
    let later = START + Duration::from_secs(60);
    assert_eq!([SERVER, "198.51.100.8:1"].map(|to| edge.route(&udp(JOB, to), later)), [None, Some(gateway(1))]);
}

#[test]
fn fragments_follow_the_first() {
    let mut edge = edge_on(1, EdgeImage::of_new_job());
    let (mut first, mut later) = (udp(JOB, SERVER), udp("10.77.0.5:1", "198.51.100.7:1"));
    (first[6], later[7]) = (0x20, 1);
    assert_eq!(
        [&later, &first, &later].map(|packet| edge.route(packet, START)),
        [None, Some(gateway(1)), Some(gateway(1))]
    );
}

#[test]
fn rules_admit_listed_clients_nodes_and_replies() {
    let mut edge = restricted(&["192.0.2.0/24:80", "fd00::/8"]);
    edge.view.translator = None;
    for (from, to, expected) in [
        ("192.0.2.1:9", "10.77.0.5:80", true),
        ("192.0.2.1:9", "10.77.0.5:81", false),
        ("10.77.0.6:9", "10.77.0.5:80", false),
        ("10.99.0.1:9", "10.77.0.5:81", true),
        ("250.99.0.2:9", "10.77.0.5:80", true),
        ("250.99.0.2:9", "10.77.0.5:81", false),
        ("[fd00::1]:9", "[fd77::5]:81", true),
        ("[2001:db8::1]:9", "[fd77::5]:80", false),
    ] {
        assert_eq!([tcp(from, to, SYN, 1), udp(from, to)].map(|packet| edge.admits(&packet, || START)), [expected; 2]);
    }
    assert!(!edge.admits(&udp(SERVER, JOB), || START));
    edge.route(&udp(JOB, SERVER), START);
    let mut moved = edge_on(2, edge.freeze(START));
    assert!(moved.admits(&udp(SERVER, JOB), || START) && moved.admits(&tcp(SERVER, JOB, SYN | ACK, 1), || START));
    assert!(!moved.admits(&tcp(SERVER, JOB, SYN, 1), || START));
}

#[test]
fn fragments_and_extension_headers_hide_no_syn() {
    let mut edge = restricted(&["192.0.2.0/24"]);
    // A first fragment of 8 bytes, with padding that looks like an ACK.
    let mut short = tcp(SERVER, JOB, ACK, 1);
    (short[3], short[6]) = (28, 0x20);
    let mut extended = tcp("[2001:db8::1]:9", "[fd77::5]:80", SYN, 1);
    extended.splice(40..40, [44, 0, 0, 0, 0, 0, 0, 0, 6, 0, 0, 1, 0, 0, 0, 7]);
    (extended[5], extended[6]) = (36, 60);
    for packet in [short, extended] {
        assert!((0..=packet.len()).all(|len| !edge.admits(&packet[..len], || START)));
    }
}
