//! A connection that is used while its job migrates keeps the socket that the target has made early.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::process::Child;

use tests::cli::assert_says;
use tests::pattern::Pattern;
use tests::python::Python;
use tests::wait::{TIMEOUT, wait_until};
use tests::{Fixture, Setup};

use super::{KERNEL, addresses, migd};

/// Only an edge makes it read. Pre-copy goes on while `dirty` runs.
const SERVER: &str = "import select, threading
listener = socket.create_server(('', 80), family=socket.AF_INET6, dualstack_ipv6=True)
poller, streams, memory, done = select.epoll(), [], bytearray(1 << 20), threading.Event()
def dirty():
    while not done.wait(0.02): memory[:] = os.urandom(len(memory))
def accept():
    streams.append(listener.accept()[0]); streams[-1].settimeout(20)
    streams[-1].setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    poller.register(streams[-1], select.EPOLLIN | select.EPOLLET)
def echo(count):
    for stream in streams:
        left = count
        while left: data = stream.recv(left); stream.sendall(data); left -= len(data)
def await_edges():
    waiting = {stream.fileno() for stream in streams}
    while waiting: events = poller.poll(20); assert events, waiting; waiting -= {number for number, _ in events}
def options():
    return {(it.getsockopt(1, socket.SO_KEEPALIVE), it.getsockopt(1, socket.SO_REUSEADDR), it.getsockopt(6, 25)) for it in streams}";

/// Sends the next bytes of each stream. The returned function checks their echo.
fn send(streams: &[TcpStream], pattern: &mut Pattern, count: usize) -> impl FnOnce(&[TcpStream]) + use<> {
    let data = pattern.take(count);
    streams.iter().for_each(|mut stream| stream.write_all(&data).unwrap());
    move |streams| {
        for mut stream in streams {
            let mut echo = vec![0; count];
            stream.read_exact(&mut echo).unwrap();
            assert!(echo == data, "the echo from {:?} differs", stream.peer_addr());
        }
    }
}

fn connect(fixture: &Fixture, job: &mut Python, server: SocketAddr) -> TcpStream {
    let stream = fixture.connect(server).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    job.run("accept()");
    stream
}

/// Returns once the target has the job's connections. The migration pauses after `done.set()` at the latest.
fn begin_move(fixture: &Fixture, job: &mut Python, target: &str) -> Child {
    job.run("done.clear(); threading.Thread(target=dirty).start()");
    let moving = fixture.migd("A", &["move", "job", target, "--bandwidth", "8m"]).spawn().unwrap();
    let has_sockets = |init: &str| {
        let table = std::fs::read_to_string(format!("/proc/{init}/net/tcp6")).unwrap_or_default();
        table.contains(":0050 ")
    };
    let children = |shim| std::fs::read_to_string(format!("/proc/{shim}/task/{shim}/children")).unwrap_or_default();
    let arriving = || String::from_iter(fixture.shims(target).into_iter().map(children));
    wait_until("the target has the sockets", || arriving().split_whitespace().any(has_sockets));
    moving
}

#[test]
fn long_send_queues_are_filled_early_and_stay_exact() {
    const WORDS: u32 = 4 << 20;
    let fixture = Setup::default().up();
    let mut job = Python::start(&fixture, "A", "job", &["--tcp", KERNEL]);
    job.run(SERVER);
    let streams = addresses(&fixture, "job", 80).map(|server| connect(&fixture, &mut job, server));
    job.run(&format!(
        "import array
def flood(stream):
    stream.settimeout(None)
    for first in range(0, {WORDS}, 4096): stream.sendall(array.array('I', range(first, first + 4096)))
for stream in streams: threading.Thread(target=flood, args=[stream]).start()"
    ));
    let (mut words, mut pattern) = (0..WORDS, Pattern::new(1));
    let mut receive = |count: usize| {
        let expected = Vec::from_iter(words.by_ref().take(count).flat_map(u32::to_ne_bytes));
        for mut stream in &streams {
            let mut received = vec![0; expected.len()];
            stream.read_exact(&mut received).unwrap();
            assert!(received == expected, "the data from {:?} differs", stream.peer_addr());
        }
    };
    // These stay unread, also in a socket that starts over.
    let requests = send(&streams, &mut pattern, 20_000);
    for (target, early, late) in [("B", 0, 0), ("A", 300_000, 0), ("B", 300_000, 300_000), ("A", 0, 0)] {
        let mut moving = begin_move(&fixture, &mut job, target);
        receive(early);
        job.run("done.wait(0.5); done.set()");
        receive(late);
        assert!(moving.wait().unwrap().success());
        fixture.wait_until_empty(if target == "A" { "B" } else { "A" });
    }
    let logs = fixture.state_logs();
    assert!(logs.contains("unsent=") && !logs.contains("unsent=0"), "{logs}");
    receive(usize::MAX);
    job.run("echo(20_000)");
    requests(&streams);
}

#[test]
fn data_and_closes_are_exact_after_several_migrations() {
    let fixture = Setup::default().verifying_idle_state().up();
    let mut job = Python::start(&fixture, "A", "job", &["--tcp", KERNEL]);
    job.run(SERVER);
    let streams = addresses(&fixture, "job", 80).map(|server| connect(&fixture, &mut job, server));
    let (mut pattern, options) = (Pattern::new(1), job.run("options()"));
    // The queues are short enough for the image, or long enough to be copied in each round.
    for (target, bytes) in [("B", 100), ("A", 20_000), ("B", 30_000)] {
        let early = send(&streams, &mut pattern, bytes);
        let mut moving = begin_move(&fixture, &mut job, target);
        job.run(&format!("echo({bytes}); poller.poll(0)"));
        early(&streams);
        let late = send(&streams, &mut pattern, bytes);
        job.run("done.set()");
        assert!(moving.wait().unwrap().success());
        job.run(&format!("await_edges(); echo({bytes})"));
        late(&streams);
        fixture.wait_until_empty(if target == "A" { "B" } else { "A" });
        assert_eq!(job.run("options()"), options);
        // Only the two listeners are rebuilt.
        assert_says(&fixture.state_logs(), &["early=3", "rebuilt=2"]);
    }

    // The kernel keeps only a remnant of these sockets, which then migrates.
    job.run("for stream in streams: stream.close()");
    streams.iter().for_each(|mut stream| assert_eq!(stream.read(&mut [0]).unwrap(), 0));
    streams[0].shutdown(Shutdown::Write).unwrap();
    migd(&fixture, "move job A");
    streams[1].shutdown(Shutdown::Write).unwrap();
    let lingering = || fixture.sh("client1", "ss -Htn state last-ack");
    wait_until("both FINs are acknowledged", || lingering().is_empty());
    streams.iter().for_each(|stream| assert!(stream.take_error().unwrap().is_none()));
}
