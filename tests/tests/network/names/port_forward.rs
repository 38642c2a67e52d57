//! `migd port-forward` reaches a job's loopback from any node, and follows the job.

use std::io::{self, BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::process::Stdio;

use tests::Fixture;
use tests::cli::{assert_says, expect};
use tests::fixture::Process;
use tests::python::Python;

/// Echo servers that say goodbye after the client's end of stream.
const SERVERS: &str = "
import threading
ends = []
def echo(client):
    with client:
        try:
            while data := client.recv(1 << 16):
                client.sendall(data)
            client.sendall(b'bye')
        except OSError as error:
            ends.append(type(error).__name__)
def serve(listener):
    while True:
        threading.Thread(target=echo, args=listener.accept()[:1]).start()
for address, family in (('127.0.0.1', 7001), socket.AF_INET), (('::1', 7002), socket.AF_INET6):
    threading.Thread(target=serve, args=[socket.create_server(address, family=family)]).start()
";

fn connect(fixture: &Fixture, server: SocketAddr) -> TcpStream {
    fixture.connect(server).expect("the command listens")
}

fn assert_echoes(mut stream: TcpStream, size: usize) {
    let sent: Vec<u8> = (0..size).map(|at| (at % 251) as u8).collect();
    let mut received = Vec::new();
    std::thread::scope(|scope| {
        let (mut writer, sent) = (stream.try_clone().expect("a duplicate"), &sent);
        scope
            .spawn(move || writer.write_all(sent).and_then(|()| writer.shutdown(Shutdown::Write)).expect("it is sent"));
        stream.read_to_end(&mut received).expect("the stream ends with a FIN");
    });
    assert!(received.strip_suffix(b"bye") == Some(&sent), "{} bytes of {size} came back", received.len());
}

fn assert_reset(mut stream: impl Read) {
    assert_eq!(io::copy(&mut stream, &mut io::sink()).map_err(|error| error.kind()), Err(ErrorKind::ConnectionReset));
}

#[test]
fn forwarded_ports_follow_the_job() {
    // The job is on this node, on the other, here with its sockets there, and on the other again.
    follow("user", &[("A", "B", false), ("B", "A", true), ("A", "B", false), ("B", "", false)]);
}

#[test]
fn forwarded_ports_follow_a_job_with_kernel_tcp() {
    follow("kernel", &[("A", "B", false), ("B", "", false)]);
}

fn follow(engine: &str, moves: &[(&str, &str, bool)]) {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "web", &["--tcp", engine]);
    job.run(SERVERS);
    assert_says(&expect(&fixture, "A", &["port-forward", "other", "80"], 1), &["there is no job"]);

    let mut command = fixture.migd("A", &["port-forward", "web", "8001:7001", ":7002", "7003"]);
    let mut child =
        fixture.client().run(|| command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()).expect("migd");
    let (output, errors) = (child.stdout.take().expect("a pipe"), child.stderr.take().expect("a pipe"));
    let _command = Process::from(child);
    let local = |line: io::Result<String>| line.ok()?.split_once(" -> web:")?.0.parse().ok();
    let ports: Vec<SocketAddr> = BufReader::new(output).lines().take(3).filter_map(local).collect();
    let [v4, v6, closed] = ports[..] else { panic!("{ports:?}") };
    assert_eq!(v4.to_string(), "127.0.0.1:8001");

    // The reset may arrive before connect(2) has returned.
    let attempt = fixture.client().run(|| TcpStream::connect(closed));
    attempt.map_or_else(|error| assert_eq!(error.kind(), ErrorKind::ConnectionReset), assert_reset);
    let mut errors = BufReader::new(errors).lines();
    let message = errors.next().expect("a message").expect("text");
    assert_says(&message, &["port 7003 of job web", "nothing listens"]);

    for &(from, to, is_home_routed) in moves {
        assert_echoes(connect(&fixture, v4), 4 << 20);
        assert_echoes(connect(&fixture, v6), 0);
        if to.is_empty() {
            break;
        }
        let mut open = connect(&fixture, v4);
        open.write_all(b"x").and_then(|()| open.read_exact(&mut [0])).expect("an echo");
        job.run("ends.clear()");
        let _ = if is_home_routed { fixture.move_process("web", from, to) } else { fixture.move_job("web", from, to) };
        assert_reset(open);
        super::eventually(&mut job, "ends", "['ConnectionResetError']");
    }
}
