//! A connection in each TCP state is migrated, and completes as it would have without the migration. The peer is the
//! kernel's TCP in the client's namespace.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use lab::demo::wire::Watch;
use socket2::{Domain, Socket, Type};
use sys::net::capture::CaptureFilter;
use tests::pattern::Pattern;
use tests::remote::Remote;
use tests::signals::uninterrupted;
use tests::wait::TIMEOUT;
use tests::wire::{self, Wire};
use tests::{Fixture, Setup};

fn listening(fixture: &Fixture) -> Remote {
    let mut remote = Remote::start(fixture);
    remote.listen(8);
    remote
}

/// A server with an established connection that it has accepted.
fn established(fixture: &Fixture) -> (Remote, TcpStream, String) {
    let mut remote = listening(fixture);
    let stream = fixture.connect(remote.server).expect("it listens");
    let number = remote.accept();
    (remote, stream, number)
}

/// Migrates the server to B and back without its sockets, then with them. The client's link must see no reset.
fn move_without_reset(fixture: &Fixture) {
    let watch = watch(fixture);
    fixture.move_process(Remote::JOB, "A", "B");
    fixture.move_process(Remote::JOB, "B", "A");
    fixture.back_and_forth(Remote::JOB, 1, |_| ());
    no_reset(watch);
}

fn watch(fixture: &Fixture) -> Watch {
    Watch::start(&fixture.client(), CaptureFilter::Refusals).expect("a capture")
}

fn no_reset(watch: Watch) {
    let seen = watch.stop().expect("a capture");
    assert_eq!((seen.frames, seen.lost), (0, 0), "{:x?}", seen.samples);
}

/// Exchanges data in both directions and closes the connection gracefully.
fn exchange_and_close(remote: &mut Remote, stream: &mut TcpStream, number: &str) {
    stream.write_all(&Pattern::new(21).take(100_000)).expect("the connection takes bytes");
    remote.must_receive(number, &mut Pattern::new(21), 100_000);
    remote.begin(&format!("send {number} 100000 22"));
    Pattern::new(22).check_from(stream, 100_000).expect("the connection brings bytes");
    remote.answer("send");
    stream.shutdown(Shutdown::Write).expect("it is connected");
    remote.must_be_at_the_end(number);
    remote.ask(&format!("close {number}"));
    assert_eq!(uninterrupted(|| stream.read(&mut [0])).expect("end of file"), 0);
}

fn established_and_idle(fixture: &Fixture) {
    let (mut remote, mut stream, number) = established(fixture);
    move_without_reset(fixture);
    exchange_and_close(&mut remote, &mut stream, &number);
}

fn in_the_accept_queue_with_data(fixture: &Fixture) {
    let mut remote = listening(fixture);
    let mut first = fixture.connect(remote.server).expect("it listens");
    let mut second = fixture.connect(remote.server).expect("it listens");
    first.write_all(&Pattern::new(1).take(50_000)).expect("the connection takes bytes");
    second.write_all(&Pattern::new(2).take(10)).expect("the connection takes bytes");
    move_without_reset(fixture);
    let number = remote.accept();
    assert_eq!(remote.ask(&format!("name {number}")), first.local_addr().expect("bound").to_string());
    remote.must_receive(&number, &mut Pattern::new(1), 50_000);
    exchange_and_close(&mut remote, &mut first, &number);
    let number = remote.accept();
    remote.must_receive(&number, &mut Pattern::new(2), 10);
    exchange_and_close(&mut remote, &mut second, &number);
}

#[test]
fn in_the_syn_queue() {
    let fixture = Fixture::new();
    let mut remote = listening(&fixture);
    // Node A sends the client's packets to an unused MAC address: the SYN arrives, but the SYN-ACK is lost.
    let client = fixture.client_address().to_string();
    let wrong_neighbour =
        ["neigh", "replace", &client, "lladdr", "02:00:00:00:00:99", "dev", "eth0", "nud", "permanent"];
    in_node(&fixture, "A", &wrong_neighbour);
    let server = remote.server;
    let namespace = fixture.client();
    let connecting = std::thread::spawn(move || namespace.run(|| TcpStream::connect_timeout(&server, TIMEOUT)));
    // Once node A has sent a SYN-ACK, the request is in its SYN queue.
    let before = syn_ack(&fixture, "A", server);
    assert!(!connecting.is_finished());
    let (outcome, after) = std::thread::scope(|scope| {
        let seen = scope.spawn(|| syn_ack(&fixture, "B", server));
        // The control connection is cut off on node A as well, until the migration.
        let outcome = fixture.lab.move_job(Remote::JOB, "A", "B");
        (outcome, seen.join().expect("the capture"))
    });
    outcome.unwrap_or_else(|error| panic!("{error:#}\n{}", fixture.state_logs()));
    assert_eq!(before, after, "the initial sequence number changed: the connection request was not migrated");
    let mut stream = connecting.join().expect("no panic").expect("the connection is made after the move");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    in_node(&fixture, "A", &["neigh", "del", &client, "dev", "eth0"]);
    fixture.move_job(Remote::JOB, "B", "A");
    let number = remote.accept();
    exchange_and_close(&mut remote, &mut stream, &number);
}

/// Runs `ip` in a node.
fn in_node(fixture: &Fixture, node: &str, arguments: &[&str]) {
    let namespace = fixture.lab.namespace(node).expect("the node");
    let output = namespace.run(|| std::process::Command::new("ip").args(arguments).output()).expect("ip runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Waits for a SYN-ACK of the server's on a node's uplink and returns its sequence number.
fn syn_ack(fixture: &Fixture, node: &str, server: SocketAddr) -> u32 {
    let std::net::IpAddr::V4(address) = server.ip() else { unreachable!("the lab's jobs have IPv4 addresses") };
    let namespace = fixture.lab.namespace(node).expect("the node");
    let open = || {
        let link = sys::net::netlink::Netlink::open()?.link("eth0")?.index;
        sys::net::capture::Capture::open(link, CaptureFilter::Host(address))
    };
    let capture = namespace.run(open).expect("a capture");
    let deadline = Instant::now() + TIMEOUT;
    let mut frame = [0; 128];
    while Instant::now() < deadline {
        match capture.next(&mut frame).expect("a capture") {
            Some(length) => {
                // Ethernet, then IPv4 without options, then TCP.
                let tcp = &frame[34..length.min(frame.len())];
                let from_server = frame[26..30] == address.octets();
                let port = u16::from_be_bytes([tcp[0], tcp[1]]);
                if frame[23] == 6 && from_server && port == server.port() && tcp[13] & 0x12 == 0x12 {
                    return u32::from_be_bytes([tcp[4], tcp[5], tcp[6], tcp[7]]);
                }
            }
            None => std::thread::sleep(Duration::from_millis(2)),
        }
    }
    panic!("no SYN-ACK on node {node}");
}

fn established_with_full_buffers_in_both_directions_and_stopped_readers(fixture: &Fixture) {
    let (mut remote, mut stream, number) = established(fixture);
    let to_client: usize = remote.ask(&format!("fill {number} 31")).parse().expect("a number");
    let to_server = fill(&mut stream, 32);
    assert!(to_client > 64 << 10 && to_server > 64 << 10, "{to_client} {to_server}");
    move_without_reset(fixture);
    // Both sides resume reading. Every byte must arrive once and in order.
    Pattern::new(31).check_from(&mut stream, to_client).expect("what the server wrote");
    remote.must_receive(&number, &mut Pattern::new(32), to_server);
    exchange_and_close(&mut remote, &mut stream, &number);
}

/// Writes the pattern until the socket takes no more for a second; returns how many bytes it took.
fn fill(stream: &mut TcpStream, seed: u64) -> usize {
    stream.set_write_timeout(Some(Duration::from_secs(1))).expect("a socket");
    let mut pattern = Pattern::new(seed);
    let mut pending = Vec::new();
    let mut taken = 0;
    loop {
        if pending.is_empty() {
            pending = pattern.take(4096);
        }
        match uninterrupted(|| stream.write(&pending)) {
            Ok(count) => {
                taken += count;
                pending.drain(..count);
            }
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => break,
            Err(error) => panic!("{error}"),
        }
    }
    stream.set_write_timeout(Some(Duration::from_secs(20))).expect("a socket");
    taken
}

fn half_closed_by_the_client(fixture: &Fixture) {
    let (mut remote, mut stream, number) = established(fixture);
    stream.write_all(&Pattern::new(41).take(1000)).expect("the connection takes bytes");
    stream.shutdown(Shutdown::Write).expect("it is connected");
    wait_until_acknowledged(&stream);
    move_without_reset(fixture);
    remote.must_receive(&number, &mut Pattern::new(41), 1000);
    remote.must_be_at_the_end(&number);
    remote.begin(&format!("send {number} 200000 42"));
    Pattern::new(42).check_from(&mut stream, 200_000).expect("the other direction is open");
    remote.answer("send");
    remote.ask(&format!("close {number}"));
    assert_eq!(uninterrupted(|| stream.read(&mut [0])).expect("end of file"), 0);
}

fn half_closed_by_the_server(fixture: &Fixture) {
    let (mut remote, mut stream, number) = established(fixture);
    remote.ask(&format!("send {number} 1000 43"));
    remote.ask(&format!("shutdown {number}"));
    Pattern::new(43).check_from(&mut stream, 1000).expect("sent before the end");
    assert_eq!(uninterrupted(|| stream.read(&mut [0])).expect("end of file"), 0);
    move_without_reset(fixture);
    stream.write_all(&Pattern::new(44).take(200_000)).expect("this direction is open");
    stream.shutdown(Shutdown::Write).expect("it is connected");
    remote.must_receive(&number, &mut Pattern::new(44), 200_000);
    remote.must_be_at_the_end(&number);
}

fn orphaned_in_fin_wait_2(fixture: &Fixture) {
    let (mut remote, mut stream, number) = established(fixture);
    let watch = watch(fixture);
    remote.ask(&format!("close {number}"));
    assert_eq!(uninterrupted(|| stream.read(&mut [0])).expect("end of file"), 0);
    fixture.back_and_forth(Remote::JOB, 1, |_| ());
    // The client closes its direction. The new node must acknowledge the FIN.
    stream.shutdown(Shutdown::Write).expect("it is connected");
    wait_until_acknowledged(&stream);
    no_reset(watch);
}

/// Puts the server's side into TIME-WAIT and migrates it. Returns the client's address.
fn in_time_wait(fixture: &Fixture, remote: &mut Remote, mut stream: TcpStream, number: &str) -> SocketAddr {
    let own = stream.local_addr().expect("bound");
    remote.ask(&format!("close {number}"));
    assert_eq!(uninterrupted(|| stream.read(&mut [0])).expect("end of file"), 0);
    stream.shutdown(Shutdown::Write).expect("it is connected");
    wait_until_acknowledged(&stream);
    drop(stream);
    fixture.back_and_forth(Remote::JOB, 1, |_| ());
    own
}

fn time_wait_acknowledges_a_late_fin(fixture: &Fixture) {
    let (mut remote, stream, number) = established(fixture);
    let own = stream.local_addr().expect("bound");
    let link = Wire::open(fixture, own.port(), remote.server);
    in_time_wait(fixture, &mut remote, stream, &number);
    let fin = link.last_with(wire::FIN, own).expect("the client's FIN passed its link");
    // An earlier copy would count as one that was queued behind the first.
    std::thread::sleep(std::time::Duration::from_millis(500));
    // Retransmit the FIN, as if its ACK had been lost. A stack that had lost the connection would send a reset.
    link.send_again(fixture, &fin, "A");
    let response = link.next_from(remote.server).expect("a response to the late FIN");
    assert_eq!(wire::flags(&response) & (wire::ACK | wire::RST), wire::ACK, "{response:x?}");
}

fn time_wait_gives_way_to_a_new_connection_from_the_same_port(fixture: &Fixture) {
    let (mut remote, stream, number) = established(fixture);
    let watch = watch(fixture);
    let own = in_time_wait(fixture, &mut remote, stream, &number);
    // Linux allows this too (RFC 6191).
    let mut stream = connect_from(fixture, own, remote.server);
    let number = remote.accept();
    exchange_and_close(&mut remote, &mut stream, &number);
    no_reset(watch);
}

/// Connects from a certain port.
fn connect_from(fixture: &Fixture, own: SocketAddr, server: SocketAddr) -> TcpStream {
    let connect = || {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
        socket.set_reuse_address(true)?;
        socket.bind(&own.into())?;
        socket.connect_timeout(&server.into(), Duration::from_secs(10))?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        Ok(socket.into())
    };
    fixture.client().run(connect).unwrap_or_else(|error| panic!("no connection from {own}: {error}"))
}

/// Waits until the kernel's socket has nothing unacknowledged, its FIN included.
fn wait_until_acknowledged(stream: &TcpStream) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let unsent = sys::socket::send_memory(stream.as_fd()).expect("a socket");
        if unsent == 0 {
            return;
        }
        assert!(Instant::now() < deadline, "{unsent} bytes are not acknowledged");
        std::thread::sleep(Duration::from_millis(2));
    }
}

#[test]
fn connections_continue_in_each_state() {
    tests::cases!(
        &Setup::default().unkind().up();
        established_and_idle,
        in_the_accept_queue_with_data,
        established_with_full_buffers_in_both_directions_and_stopped_readers,
        half_closed_by_the_client,
        half_closed_by_the_server,
        orphaned_in_fin_wait_2,
        time_wait_acknowledges_a_late_fin,
        time_wait_gives_way_to_a_new_connection_from_the_same_port,
    );
}
