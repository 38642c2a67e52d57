//! `migd inspect --sockets` and `migd pcap`, including during migrations.

use std::collections::HashSet;
use std::io::{Read, Write};
use std::process::Stdio;
use std::time::{Duration, Instant};

use tests::Fixture;
use tests::processes::interrupt;
use tests::programs::python_echo;

const PORT: u16 = 7000;
/// Request/response exchanges between two migrations.
const EXCHANGES: u32 = 50;

/// An 8-byte payload that contains its sequence number.
fn word(number: u32) -> [u8; 8] {
    let mut word = *b"word\0\0\0\0";
    word[4..].copy_from_slice(&number.to_be_bytes());
    word
}

#[test]
fn a_capture_has_every_packet_across_migrations_and_sockets_are_listed() {
    let fixture = Fixture::new();
    let script = python_echo(&fixture);
    let server = fixture.serve("echo", &["python3", &script, &PORT.to_string()], PORT);
    let file = fixture.path("echo.pcapng");
    let mut pcap = fixture.migd("A", &["pcap", "echo", "-w", &file]);
    let mut pcap = pcap.stdin(Stdio::null()).stderr(Stdio::piped()).spawn().expect("migd starts");
    wait_for_file(&file);

    let mut stream = fixture.connect(server).expect("it serves");
    let mut sent = 0;
    let mut exchange = |stream: &mut std::net::TcpStream| {
        for _ in 0..EXCHANGES {
            stream.write_all(&word(sent)).expect("the connection is open");
            let mut echo = [0; 8];
            stream.read_exact(&mut echo).expect("the connection is open");
            assert_eq!(echo, word(sent));
            sent += 1;
        }
    };
    exchange(&mut stream);
    // `migd pcap` reconnects asynchronously. The job doesn't wait for it; undelivered packets migrate with the job.
    for (from, to) in [("A", "B"), ("B", "A"), ("A", "B")] {
        fixture.move_job("echo", from, to);
        exchange(&mut stream);
    }

    let mut reset = fixture.connect(server).expect("it serves");
    reset.write_all(b"x").and_then(|()| reset.read_exact(&mut [0])).expect("the connection is open");
    socket2::SockRef::from(&reset).set_linger(Some(Duration::ZERO)).expect("a TCP socket");
    drop(reset);
    tests::wait::wait_until("a socket that was reset and closed is no longer listed", || {
        let table = fixture.migd_output("B", &["inspect", "--sockets", "echo"]);
        table.matches("ESTAB").count() == 1 && !table.contains("UNCONN")
    });

    let listing: serde_json::Value =
        serde_json::from_str(&fixture.migd_output("B", &["inspect", "--sockets", "--json", "echo"])).expect("JSON");
    let sockets = listing["sockets"].as_array().expect("a list");
    let listener = sockets.iter().find(|socket| socket["state"] == "LISTEN").expect("the listener");
    assert_eq!(listener["local"], format!("0.0.0.0:{PORT}"));
    let peer = stream.local_addr().expect("it is connected").to_string();
    let connection = sockets.iter().find(|socket| socket["remote"] == *peer).expect("the connection");
    assert_eq!(connection["state"], "ESTAB");
    assert_eq!(connection["tcp"]["bytes_received"], u64::from(sent) * 8);
    assert!(connection["tcp"]["rtt_ms"].as_f64().expect("a number") > 0.0);
    let table = fixture.migd_output("B", &["inspect", "--sockets", "echo"]);
    assert!(table.contains(&peer) && table.contains("cwnd:"), "{table}");

    let times = |words: &[[u8; 8]], number| words.iter().filter(|found| **found == word(number)).count();
    let deadline = Instant::now() + Duration::from_secs(30);
    while times(&words(&read(&file)), sent - 1) < 2 {
        assert!(Instant::now() < deadline, "the last word isn't recorded");
        std::thread::sleep(Duration::from_millis(50));
    }
    interrupt(pcap.id());
    assert!(pcap.wait().expect("our child").success());

    // Every word passed in both directions, before, between and after the migrations.
    let capture = read(&file);
    let words = words(&capture);
    let missing: Vec<u32> = (0..sent).filter(|number| times(&words, *number) < 2).collect();
    assert!(missing.is_empty(), "of {sent} words, these were not recorded in both directions: {missing:?}");
    let first = |number| words.iter().position(|found| *found == word(number));
    assert!((1..sent).all(|number| first(number - 1) < first(number)), "the order of the words");
    let blocks = blocks(&capture);
    let nodes: Vec<char> = blocks.iter().filter_map(|block| section_node(block)).collect();
    assert_eq!(nodes, ['A', 'B', 'A', 'B'], "a section for each node, in order");
    // A packet's time, in nanoseconds, is part of its block.
    let packets = blocks.iter().filter(|block| block[..4] == 6u32.to_ne_bytes());
    assert_eq!(packets.clone().count(), packets.collect::<HashSet<_>>().len(), "a packet is there twice");
}

/// The words in a capture, in order.
fn words(capture: &[u8]) -> Vec<[u8; 8]> {
    capture.windows(8).filter(|part| part.starts_with(b"word")).flat_map(<[u8; 8]>::try_from).collect()
}

fn read(file: &str) -> Vec<u8> {
    std::fs::read(file).expect("the capture")
}

/// The blocks of a pcapng file.
fn blocks(mut bytes: &[u8]) -> Vec<&[u8]> {
    let mut all = Vec::new();
    while let Some(length) = bytes.get(4..8) {
        let length = u32::from_ne_bytes(length.try_into().expect("four bytes"));
        let (block, rest) = bytes.split_at(usize::try_from(length).expect("a length"));
        all.push(block);
        bytes = rest;
    }
    assert!(bytes.is_empty(), "{} bytes behind the last block", bytes.len());
    all
}

/// The node that an interface block names.
fn section_node(block: &[u8]) -> Option<char> {
    let name = b"on node ";
    let at = block.windows(name.len()).position(|part| part == name)?;
    Some(block[at + name.len()].into())
}

/// `migd pcap` writes the section header once the capture has started.
fn wait_for_file(path: &str) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while std::fs::metadata(path).map_or(0, |meta| meta.len()) == 0 {
        assert!(Instant::now() < deadline, "migd pcap records nothing");
        std::thread::sleep(Duration::from_millis(10));
    }
}
