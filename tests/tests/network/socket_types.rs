//! Ping, raw and packet sockets and multicast memberships work in a job as on Linux, and survive migration.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use tests::Fixture;
use tests::signals::uninterrupted;
use tests::wait::TIMEOUT;

const GROUP: Ipv4Addr = Ipv4Addr::new(239, 7, 0, 1);
const PORT: u16 = 7001;
const CLIENT_V6: &str = "fd99::65";

/// The latest round in which the program verified all its sockets.
fn round(fixture: &Fixture, node: &str) -> u32 {
    let logs = fixture.logs(node, "sockets");
    let last = logs.lines().rev().find_map(|line| line.strip_prefix("round ")?.parse().ok());
    last.unwrap_or_else(|| panic!("no round yet: {logs}"))
}

fn await_rounds(fixture: &Fixture, node: &str) {
    let next = round(fixture, node) + 3;
    fixture.wait_for_log(node, "sockets", &format!("round {next}\n"));
}

/// Asserts that the job responds to a datagram that is sent to the multicast group.
fn ask_group(fixture: &Fixture) {
    let asked = fixture.client().run(|| {
        let socket = UdpSocket::bind((fixture.client_address(), 0))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.send_to(b"question", (GROUP, PORT))?;
        let mut buffer = [0; 100];
        let (length, sender) = uninterrupted(|| socket.recv_from(&mut buffer))?;
        Ok::<(Vec<u8>, SocketAddr), std::io::Error>((buffer[..length].to_vec(), sender))
    });
    let (response, sender) = asked.expect("a response from the group's member");
    assert_eq!(String::from_utf8_lossy(&response), "answer to question");
    assert_eq!(sender.port(), PORT);
}

#[test]
fn every_socket_type_migrates() {
    let fixture = Fixture::new();
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/programs/socket_types.py");
    let client = fixture.client_address().to_string();
    let group = GROUP.to_string();
    let run = ["run", "-d", "--multicast", "--name", "sockets", "--", "python3", script, &client, CLIENT_V6, &group];
    drop(fixture.migd_output("A", &run));
    fixture.wait_for_log("A", "sockets", "round 1\n");
    ask_group(&fixture);
    for (from, to) in [("A", "B"), ("B", "A")] {
        fixture.move_job("sockets", from, to);
        await_rounds(&fixture, to);
        ask_group(&fixture);
    }
}

/// An unprivileged user can ping only with an ICMP datagram socket.
#[test]
fn ping_loses_nothing() {
    let fixture = Fixture::new();
    let client = fixture.client_address().to_string();
    let run = ["run", "-d", "--user", "nobody", "--name", "ping", "--", "ping", "-i", "0.2", &client];
    drop(fixture.migd_output("A", &run));
    fixture.wait_for_log("A", "ping", "icmp_seq=3");
    fixture.back_and_forth("ping", 1, |_| ());
    let last = fixture.logs("B", "ping").matches("icmp_seq=").count() + 5;
    fixture.wait_for_log("B", "ping", &format!("icmp_seq={last} "));
    let logs = fixture.logs("B", "ping");
    assert!((1..=last).all(|number| logs.matches(&format!("icmp_seq={number} ttl")).count() == 1), "{logs}");
}

/// A migration would silently drop the job's firewall rules.
#[test]
fn devices_and_firewall_rules_are_obstacles_until_they_are_removed() {
    let fixture = Fixture::new();
    let cue = fixture.path("cue");
    let remedies = ["ip link delete extra", "nft delete table inet ruled", "nft delete table ip6 closed"];
    let script = format!(
        "ip link add extra type bridge
         nft 'table inet ruled {{ chain c {{ type filter hook input priority 0; udp dport 9 drop; }}; }}'
         nft 'table ip6 closed {{ chain c {{ type filter hook input priority 0; policy drop; }}; }}'
         nft 'table ip idle {{ chain c {{ type filter hook input priority 0; }}; }}'
         echo added; until [ -e {cue} ]; do sleep 0.05; done; {}; echo removed; exec sleep 1000",
        remedies.join("; ")
    );
    drop(fixture.run("A", "guarded", &["sh", "-ec", &script]));
    fixture.wait_for_log("A", "guarded", "added");
    let refusal = fixture.try_migd("A", &["move", "guarded", "B"]);
    assert_eq!(refusal.status.code(), Some(3));
    for said in [tests::fixture::text(&refusal.stderr), fixture.migd_output("A", &["inspect", "guarded"])] {
        assert!(remedies.iter().all(|remedy| said.contains(remedy)), "{said}");
    }
    std::fs::write(cue, "").expect("the test's directory");
    fixture.wait_for_log("A", "guarded", "removed");
    fixture.move_job("guarded", "A", "B");
}

/// Two captures run at once, because the packets that advance one restored ring must not appear in the other. Each real
/// packet must appear exactly once.
#[test]
#[ignore = "slow: a dozen migrations"]
fn tcpdump_keeps_capturing() {
    let fixture = Fixture::new();
    let script = "tcpdump -Z root -qlni any 'udp or not (ip or ip6 or arp)' &
                  tcpdump -Z root -qlni any --immediate-mode 'udp or not (ip or ip6 or arp)' & wait";
    let job = fixture.run("A", "capture", &["sh", "-c", script]);
    let wait_for_both = |words: &str| {
        let begin = Instant::now();
        while fixture.logs("A", "capture").matches(words).count() < 2 {
            assert!(begin.elapsed() < TIMEOUT, "{words}: {}", fixture.logs("A", "capture"));
            std::thread::sleep(Duration::from_millis(50));
        }
    };
    wait_for_both("listening on");
    let socket = fixture.client().run(|| UdpSocket::bind("0.0.0.0:0")).expect("a socket");
    let mut sent = 0;
    let mut send = || {
        sent += 1;
        socket.send_to(&vec![0; sent], (job.address, PORT)).expect("it is sent");
    };
    send();
    fixture.back_and_forth("capture", 6, |_| send());
    wait_for_both(&format!("length {sent}\n"));
    let logs = fixture.logs("A", "capture");
    assert!((1..=sent).all(|length| logs.matches(&format!("UDP, length {length}\n")).count() == 2), "{logs}");
    assert!(!logs.contains("0x88b5"), "{logs}");
}
