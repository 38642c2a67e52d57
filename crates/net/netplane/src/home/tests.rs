use std::assert_matches;
use std::net::SocketAddr;
use std::rc::Rc;
use std::thread::JoinHandle;

use netstack::{Config, Instant, Secrets, Shutdown, SocketError, SocketId, Stack, State};
use proptest::prelude::*;

use super::frame::{Call, Frame, HEADER_LEN, Header, PAYLOAD_MAX, Response, SocketSnapshot};
use super::relay::Relay;
use super::{HomeConnection, HomeServer, PeerNode, RemoteStack, RemoteStackImage, SharedHomeState};

fn look() -> SocketSnapshot {
    SocketSnapshot { state: State::CloseWait, peer_closed: true, acceptable: 3, error: None, unsent: 1, unacked: 2 }
}

fn frames() -> Vec<Frame<'static>> {
    let id = SocketId::from_u64(7 << 32 | 1);
    vec![
        Frame::Data { id, bytes: b"hello" },
        Frame::Data { id, bytes: b"" },
        Frame::Taken { id, count: 5 },
        Frame::Room { id, upto: u64::MAX },
        Frame::SocketSnapshot { id, look: look() },
        Frame::Shutdown { id, how: Shutdown::Both },
        Frame::Close { id },
        Frame::Abort { id },
        Frame::ErrorTaken { id },
        Frame::Call {
            number: 9,
            call: Call::Bind { id, address: ([10, 77, 0, 5], 80).into(), reuse: Default::default() },
        },
        Frame::Response { number: 9, response: Box::new(Response::of(Err(SocketError::AddressInUse))) },
        Frame::Piece { bytes: b"image" },
        Frame::Activate { epoch: 2, packet: 8 },
        Frame::Inherit { epoch: 3 },
        Frame::Resume,
        Frame::Packet { number: 4, header: [3; sys::net::tun::HEADER_LEN], packet: b"datagram" },
    ]
}

/// Decodes both directions of relay connections captured from the first release (`tests/fixtures/make`).
#[test]
fn frames_of_the_first_release_decode() {
    let kinds_in = |file: &str| -> Vec<String> {
        let path = format!("{}/../../../tests/fixtures/peers/{file}", env!("CARGO_MANIFEST_DIR"));
        let bytes = std::fs::read(path).expect("the fixture exists");
        let mut rest = &bytes[..];
        for _ in 0..2 {
            let (length, behind) = rest.split_first_chunk().expect("a daemon's frame");
            rest = &behind[u32::from_be_bytes(*length) as usize..];
        }
        let mut frames = Vec::new();
        while let Some((header, behind)) = rest.split_first_chunk::<HEADER_LEN>() {
            let header = Header::decode(header).expect("a header");
            let (payload, behind) = behind.split_at(header.length);
            let frame = header.open(payload).expect("a frame");
            match &frame {
                Frame::Data { bytes, .. } => assert_eq!(*bytes, b"echo again"),
                Frame::Piece { bytes } if codec::is_packed(bytes) => {
                    let image: netstack::StackImage = codec::from_slice(bytes).expect("an image");
                    assert_eq!(image.counts(), (3, 0, 0));
                }
                Frame::Piece { bytes } => {
                    assert_eq!(rmp_serde::from_slice::<Vec<super::frame::Report>>(bytes).expect("reports").len(), 3);
                }
                _ => {}
            }
            let words = format!("{frame:?}");
            frames.push(words.split(' ').next().expect("a word").to_owned());
            rest = behind;
        }
        frames
    };
    assert_eq!(kinds_in("16-B-A.asked"), ["Activate", "Call", "Call", "Taken", "Data", "Close", "Call", "Call"]);
    let responded = kinds_in("16-B-A.answered");
    for kind in ["SocketSnapshot", "Room", "Piece", "Response", "Data"] {
        assert!(responded.iter().any(|found| found == kind), "no {kind} in {responded:?}");
    }
    assert_eq!(kinds_in("18-C-A.asked"), ["Call", "Inherit"]);
    assert_eq!(kinds_in("18-C-A.answered"), ["Piece", "Response"]);
}

#[test]
fn frames_arrive_in_order_as_they_were_sent() {
    let (one, other) = sys::socket::unix::pair(true).expect("a pair");
    let (mut one, mut other) = (Relay::new(one), Relay::new(other));
    for frame in frames() {
        one.outgoing.push(&frame);
    }
    one.flush();
    assert!(other.fill());
    let mut arrived = Vec::new();
    while let Some(frame) = other.incoming.next() {
        arrived.push(format!("{:?}", frame.expect("a frame")));
    }
    assert_eq!(arrived, frames().iter().map(|frame| format!("{frame:?}")).collect::<Vec<_>>());
    drop(one);
    assert!(!other.fill());
    assert_eq!(other.ended(), Some("the other side closed it"));
}

#[test]
fn frames_are_reassembled_from_single_bytes() {
    let mut bytes = Vec::new();
    frames().iter().for_each(|frame| frame.encode(&mut bytes));
    let (one, other) = sys::socket::unix::pair(true).expect("a pair");
    let mut relay = Relay::new(other);
    let mut arrived = 0;
    for byte in &bytes {
        let sent = sys::socket::unix::send(std::os::fd::AsFd::as_fd(&one), &[std::io::IoSlice::new(&[*byte])]);
        assert_eq!(sent.expect("room for a byte"), 1);
        relay.note_ready();
        assert!(relay.fill());
        while relay.incoming.next().is_some() {
            arrived += 1;
        }
    }
    assert_eq!(arrived, frames().len());
}

#[test]
fn a_closed_relay_discards_frames() {
    let (one, other) = sys::socket::unix::pair(true).expect("a pair");
    drop(other);
    let mut relay = Relay::new(one);
    relay.outgoing.push(&Frame::Resume);
    relay.flush();
    assert!(!relay.fill());
    assert!(relay.ended().is_some());
    relay.outgoing.push(&Frame::Resume);
    assert_eq!(relay.outgoing.backlog(), 0);
}

#[test]
fn snapshots_differ_only_in_visible_state() {
    assert!(look().same_to_program(&SocketSnapshot { unsent: 9, unacked: 9, ..look() }));
    assert!(!look().same_to_program(&SocketSnapshot { acceptable: 4, ..look() }));
    assert!(!look().same_to_program(&SocketSnapshot { error: Some(SocketError::TimedOut), ..look() }));
}

const NOW: Instant = Instant::from_millis(1000);

/// Connects to a port of the same stack.
fn connect(stack: &mut Stack, address: SocketAddr) {
    let client = stack.tcp_open();
    stack.tcp_connect(NOW, client, address).expect("can connect");
    while stack.poll_transmit(NOW).is_some() {}
}

/// Starts an accept on `remote`, and runs the server until it has handled the call. The response isn't flushed yet.
fn accept(
    mut remote: RemoteStack,
    server: &mut HomeServer,
    stack: &mut Stack,
    listener: SocketId,
) -> JoinHandle<(Option<SocketId>, RemoteStack)> {
    let accepting = std::thread::spawn(move || (remote.tcp_accept(listener), remote));
    while stack.status(listener).acceptable == 1 {
        server.note_ready(1);
        server.receive(stack, &mut edge(), NOW);
        std::thread::yield_now();
    }
    accepting
}

#[test]
fn a_connection_that_arrives_during_an_accept_is_reported() {
    let address: SocketAddr = ([127, 0, 0, 1], 80).into();
    let mut stack = Stack::new(Config::default(), Secrets([7; 32]), NOW);
    let listener = stack.tcp_open();
    stack.tcp_bind(listener, address, Default::default()).expect("free");
    stack.tcp_listen(NOW, listener, 5).expect("can listen");
    let (ours, theirs) = sys::socket::unix::pair(true).expect("a pair");
    let epoll = Rc::new(sys::fd::epoll::Epoll::new().expect("an epoll"));
    let mut server = HomeServer::new(1, [listener].into_iter(), epoll, SharedHomeState::new().expect("a board"));
    let node = api::NodeAddress { name: "B".into(), peer: ([127, 0, 0, 1], 1).into(), hops: Vec::new() };
    server.add_relay(ours, PeerNode { node, epoch: 1 }, |relay| relay);
    let mut remote =
        RemoteStack::new(HomeConnection::new(theirs), 2, RemoteStackImage::of_stack(&stack, [listener].into_iter()));
    remote.activate();
    remote.transmit();
    connect(&mut stack, address);
    server.receive(&mut stack, &mut edge(), NOW);
    server.serve(&mut stack, NOW);
    remote.note_ready();
    remote.receive();
    assert_eq!(remote.status(listener).acceptable, 1);

    let accepting = accept(remote, &mut server, &mut stack, listener);
    // The snapshot for this second connection is flushed together with the response.
    connect(&mut stack, address);
    server.serve(&mut stack, NOW);
    let (accepted, remote) = accepting.join().expect("accepted");
    assert!(accepted.is_some());
    assert_eq!(remote.status(listener).acceptable, 1);

    let accepting = accept(remote, &mut server, &mut stack, listener);
    server.serve(&mut stack, NOW);
    let (accepted, mut remote) = accepting.join().expect("accepted");
    assert!(accepted.is_some());
    assert_eq!((remote.status(listener).acceptable, remote.tcp_accept(listener)), (0, None));
}

#[test]
fn an_inactive_relay_gets_responses() {
    let mut stack = Stack::new(Config::default(), Secrets([7; 32]), NOW);
    let epoll = Rc::new(sys::fd::epoll::Epoll::new().expect("an epoll"));
    let mut server = HomeServer::new(5, std::iter::empty(), epoll, SharedHomeState::new().expect("a board"));
    let (ours, theirs) = sys::socket::unix::pair(true).expect("a pair");
    let node = api::NodeAddress { name: "B".into(), peer: ([127, 0, 0, 1], 1).into(), hops: Vec::new() };
    server.add_relay(ours, PeerNode { node, epoch: 5 }, |relay| relay);
    let mut relay = Relay::new(theirs);
    relay.outgoing.push(&Frame::Call { number: 3, call: Call::Image { epoch: 5, packet: 0 } });
    relay.flush();
    server.note_ready(1);
    server.receive(&mut stack, &mut edge(), NOW);
    assert!(relay.fill(), "there is a response");
    let response = relay.incoming.next().expect("a frame").expect("that is sound");
    assert_matches!(response, Frame::Response { number: 3, response } if response.refusal.is_some());
}

/// The packets that have arrived, each one byte long.
fn packets(remote: &mut RemoteStack) -> Vec<u8> {
    remote.note_ready();
    remote.receive();
    std::iter::from_fn(|| remote.poll_packet()).map(|(_, packet)| packet[0]).collect()
}

#[test]
fn packets_that_come_while_the_process_moves_reach_it() {
    let mut stack = Stack::new(Config::default(), Secrets([7; 32]), NOW);
    let epoll = Rc::new(sys::fd::epoll::Epoll::new().expect("an epoll"));
    let mut server = HomeServer::new(1, std::iter::empty(), epoll, SharedHomeState::new().expect("a board"));
    let mut image = RemoteStackImage::of_stack(&stack, std::iter::empty());
    let mut sent = 0..;
    let mut send = |server: &mut HomeServer, stack: &mut Stack, count: usize| {
        for byte in sent.by_ref().take(count) {
            server.send_packet(&[0; sys::net::tun::HEADER_LEN], &[byte]);
        }
        server.serve(stack, NOW);
    };
    let mut arrived = Vec::new();
    for (relay, epoch) in [(1, 2), (2, 3), (3, 4)] {
        let (ours, theirs) = sys::socket::unix::pair(true).expect("a pair");
        let node = api::NodeAddress { name: "B".into(), peer: ([127, 0, 0, 1], 1).into(), hops: Vec::new() };
        server.add_relay(ours, PeerNode { node, epoch }, |relay| relay);
        // These packets are relayed to no node, or to one where the process is already frozen.
        send(&mut server, &mut stack, 3);
        let mut remote = RemoteStack::new(HomeConnection::new(theirs), epoch, image);
        remote.activate();
        remote.transmit();
        server.note_ready(relay);
        server.receive(&mut stack, &mut edge(), NOW);
        send(&mut server, &mut stack, 2);
        arrived.extend(packets(&mut remote));
        send(&mut server, &mut stack, 2);
        let freezing = std::thread::spawn(move || remote.freeze());
        while !freezing.is_finished() {
            server.note_ready(relay);
            server.receive(&mut stack, &mut edge(), NOW);
            server.serve(&mut stack, NOW);
        }
        image = freezing.join().expect("no panic").expect("an image");
    }
    assert_eq!(arrived, (0..19).collect::<Vec<u8>>());
}

proptest! {
    #[test]
    fn arbitrary_frames_do_not_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), kind in 0..20u8) {
        let mut header = [0; HEADER_LEN];
        header[..4].copy_from_slice(&u32::try_from(bytes.len()).expect("short").to_be_bytes());
        header[4] = kind;
        let header = Header::decode(&header).expect("short enough");
        drop(header.open(&bytes));
    }
}

#[test]
fn a_frame_that_is_too_long_is_refused_by_its_header() {
    let mut header = [0; HEADER_LEN];
    header[..4].copy_from_slice(&u32::try_from(PAYLOAD_MAX + 1).expect("a megabyte").to_be_bytes());
    assert!(Header::decode(&header).is_err());
}

fn edge() -> crate::edge::Edge {
    crate::edge::Edge::thaw(crate::edge::EdgeImage::default(), NOW)
}
