//! Unusual uses of sockets and files by common servers.

use std::io::Read;

use tests::Fixture;
use tests::cli::expect;
use tests::fixture::text;
use tests::programs::python_https;

use crate::job::{Job, PORT};

/// The TLS servers from Python's documentation, whose ssl module calls recv(2) on the listening socket.
#[test]
#[ignore = "slow: one more server"]
fn python_https_servers() {
    const ASK: &str = r"
import socket, ssl, sys
context = ssl.create_default_context(cafile=sys.argv[1])
def ask(port, request):
    with socket.create_connection((sys.argv[2], port), timeout=30) as plain:
        with context.wrap_socket(plain, server_hostname='localhost') as secure:
            secure.sendall(request)
            return b''.join(iter(lambda: secure.recv(1000), b''))
port = int(sys.argv[3])
print(ask(port, b'GET /file HTTP/1.0\r\n\r\n').split(b'\r\n\r\n')[1], ask(port + 1, b'echo'))
";
    let fixture = Fixture::new();
    std::fs::write(fixture.path("file"), "content").expect("the test's directory");
    let script = python_https(&fixture);
    let server = fixture.run("A", "https", &["python3", &script, &fixture.path(""), &PORT.to_string()]).address;
    let ask = |when: &str| {
        let arguments = [&fixture.path("cert.pem"), &server.to_string(), &PORT.to_string()];
        let output =
            fixture.start_in_client(&[&["python3", "-c", ASK][..], &arguments.map(String::as_str)].concat()).output();
        let said = text(&output.stdout);
        assert_eq!(said.trim(), "b'content' b'echo'", "{when}: {}{}", text(&output.stderr), fixture.logs("A", "https"));
    };
    fixture.wait_for_log("A", "https", "the client got HTTP/1.0 200 OK");
    fixture.wait_for_log("A", "https", "ready");
    fixture.move_job("https", "A", "B");
    let mut said = String::new();
    let mut stream = fixture.connect((server, PORT + 2).into()).expect("it listens");
    stream.read_to_string(&mut said).expect("what a read of the listener says");
    assert_eq!(said, "ENOTCONN");
    ask("after a move");
    fixture.move_process("https", "B", "A");
    ask("with home-routed sockets");
    fixture.move_process("https", "A", "B");
    fixture.move_job("https", "B", "A");
    ask("back again");
}

/// squid opens its log with `fopen(path, "a+")`.
#[test]
fn a_log_that_is_open_for_reading_too_is_copied() {
    let fixture = Fixture::new();
    let script = "mkdir /var/log/proxy; exec 3<>/var/log/proxy/cache.log; echo first >&3; echo ready; exec sleep 1000";
    Job::start(&fixture, "A", "proxy", 0, "", script);
    fixture.wait_for_log("A", "proxy", "ready");
    for node in ["B", "A"] {
        expect(&fixture, "A", &["move", "proxy", node], 0);
        assert_eq!(fixture.sh(node, "cat /var/log/proxy/cache.log"), "first\n");
    }
}
