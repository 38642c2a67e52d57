use api::{NetworkPolicy, PolicyRule, Transport};

use super::*;

/// TCP ports 80 to 89 of 192.0.2.0/24, except its upper half.
pub(super) fn rules() -> Option<Vec<PolicyRule>> {
    let mut rule = PolicyRule::new(vec!["192.0.2.0/24".parse().unwrap()], Some(vec![(Transport::Tcp, 80..=89)]));
    rule.except.push("192.0.2.128/25".parse().unwrap());
    Some(vec![rule])
}

fn with_policy(policy: NetworkPolicy) -> Edge {
    let mut image = EdgeImage::of_new_job();
    image.rules.policy = policy;
    edge_on(1, image)
}

fn leaves(edge: &mut Edge, packet: &[u8]) -> bool {
    edge.prepare(&[0; HEADER_LEN], [packet, &[], &[]], START) != Exit::Nowhere
}

#[test]
fn a_flow_needs_a_rule_for_its_peer_protocol_and_port() {
    let mut edge = with_policy(NetworkPolicy::new(rules(), rules()));
    for (host, port, expected) in [(1, 80, true), (1, 89, true), (1, 90, false), (128, 80, false)] {
        let (client, server) = (format!("192.0.2.{host}:9"), format!("192.0.2.{host}:{port}"));
        let own = format!("10.77.0.5:{port}");
        assert_eq!(edge.admits(&tcp(&client, &own, SYN, 1), || START), expected);
        assert_eq!(leaves(&mut edge, &tcp(JOB, &server, SYN, 1)), expected);
        assert!(!edge.admits(&udp(&client, &own), || START) && !leaves(&mut edge, &udp(JOB, &server)));
    }
    assert!(edge.admits(&tcp("10.99.0.1:9", JOB, SYN, 1), || START), "a node's probe");
    assert!(!leaves(&mut edge, &tcp(JOB, "10.99.0.1:6443", SYN, 1)));
}

#[test]
fn replies_need_no_rule_even_after_a_migration() {
    let mut client = with_policy(NetworkPolicy::new(Some(Vec::new()), None));
    assert!(!client.admits(&udp(SERVER, JOB), || START) && leaves(&mut client, &udp(JOB, SERVER)));
    let mut client = edge_on(2, client.freeze(START));
    assert!(client.admits(&udp(SERVER, JOB), || START) && !client.admits(&udp("198.51.100.7:444", JOB), || START));

    let mut server = with_policy(NetworkPolicy::new(None, Some(Vec::new())));
    assert!(!leaves(&mut server, &udp(JOB, SERVER)) && server.admits(&udp(SERVER, JOB), || START));
    let mut server = edge_on(2, server.freeze(START));
    assert!(leaves(&mut server, &udp(JOB, SERVER)) && leaves(&mut server, &tcp(JOB, SERVER, SYN | ACK, 1)));
}
