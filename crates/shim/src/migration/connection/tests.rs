//! Tests of a connection over the loopback interface.

use std::assert_matches;
use std::net::TcpListener;

use handoff::message::Round;
use identity::LinkKey;

use super::*;

fn connect(key: Option<&LinkKey>) -> (Peer, Peer) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let source = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let peer = |link| Peer::new(link, Limits::default()).unwrap();
    (peer(Link::client(source, key)), peer(Link::server(listener.accept().unwrap().0, key)))
}

#[test]
fn memory_is_compressed_while_the_link_is_the_limit() {
    let data: Vec<u8> = (0..MAX_CHUNK).map(|index| (index % 251) as u8).collect();
    let chunks = [0, 1 << 30].map(|address| MemoryChunk { process: 2, address, data: &data[..MAX_CHUNK / 2] });
    let (mut source, mut target) = connect(None);
    source.counterpart = Counterpart::from_hello(
        &counterpart::shim_hello(&handoff::message::Hello::new("B"), netplane::Recipient::Any).unwrap(),
    );
    source.limit_rate(Some(2 << 20)).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            (0..16).for_each(|_| source.send_memory(&chunks).unwrap());
            source.flush().unwrap();
        });
        for _ in 0..16 {
            let Arrival::Frame(frame) = target.next() else { panic!("a frame is missing") };
            let Ok(Message::Pages { process: extension::BATCH, address, data }) = frame.message() else { panic!() };
            assert!(batch::chunks(address, data).unwrap() == chunks);
        }
    });
    assert!(source.sent_bytes() < 15 << 20, "{} bytes", source.sent_bytes());
}

#[test]
fn the_reason_reaches_a_source_that_is_still_sending() {
    let key: LinkKey = serde_json::from_value(serde_json::json!(vec![7; 32])).unwrap();
    for key in [None, Some(&key)] {
        let (mut source, mut target) = connect(key);
        let aborting = std::thread::spawn(move || {
            assert_matches!(target.next(), Arrival::Frame(_));
            target.send(&Message::RoundAck(Round { number: 1 })).unwrap();
            target.send(&Message::abort("the disk is full")).unwrap();
            target.flush().unwrap();
            target.close();
        });
        while source.send_pages(2, 0, &vec![1; 1 << 20]).is_ok() {}
        aborting.join().unwrap();
        let frame = source.final_frame().expect("the reason");
        assert_matches!(frame.message(), Ok(Message::Abort(abort)) if abort.reason == "the disk is full");
    }
}

/// Lets the timer run out, as if its duration had passed.
fn expire(peer: &mut Peer) -> bool {
    peer.deadline = Instant::now();
    peer.has_timed_out()
}

/// Sends bytes, and waits for TCP's acknowledgement.
fn deliver(peer: &mut Peer, bytes: &[u8]) {
    peer.write(&[], bytes).unwrap();
    while sys::socket::send_memory(peer.link.get_ref().as_fd()).unwrap() > 0 {
        std::thread::sleep(SHORTEST);
    }
}

#[test]
fn the_receive_window_grows() {
    let (mut source, _target) = connect(None);
    let mut windows = (0..16).map(|_| {
        deliver(&mut source, &vec![0; 64 << 10]);
        sys::socket::tcp::sender_info(source.link.get_ref().as_fd()).unwrap().peer_window
    });
    assert!(windows.any(|bytes| bytes > 512 << 10));
}

#[test]
fn a_part_of_a_frame_restarts_the_timer_also_on_a_lane() {
    let ((mut source, mut target), (mut lane, lane_end)) = (connect(None), connect(None));
    let lane_end = Arc::new(lane_end.connection().unwrap());
    target.traffic.lanes.0.push(Arc::downgrade(&lane_end));
    for sender in [&mut source, &mut lane] {
        deliver(sender, b"m");
        assert_eq!([expire(&mut target), expire(&mut target)], [false, true]);
    }
}

#[test]
fn the_commit_waits_for_the_delivery_of_the_image_but_not_of_later_packets() {
    let (mut source, _target) = connect(None);
    source.arm(Timer::Residual).unwrap();
    expire(&mut source);
    deliver(&mut source, b"image");
    source.arm(Timer::Commit).unwrap();
    assert!(!expire(&mut source));
    deliver(&mut source, b"packet");
    assert!(expire(&mut source));
}

#[test]
fn a_write_fails_if_the_peer_stops_reading() {
    let (mut source, _target) = connect(None);
    source.limits.hello = SHORTEST;
    let data = vec![0; MAX_CHUNK];
    let error = std::iter::repeat_with(|| source.send_pages(2, 0, &data)).find_map(Result::err);
    assert_eq!(error.unwrap().kind(), io::ErrorKind::WouldBlock);
}
