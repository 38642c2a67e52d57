//! Sockets in every TCP state survive an abort, and migrations within and between the engines. `tcp_cases.py` has the cases.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use tests::Fixture;
use tests::cli::assert_says;
use tests::python::Python;

use super::{KERNEL, USER, addresses, migd, refused};

fn check_cases(first: &str, later: &[&str]) {
    let fixture = Fixture::new();
    drop(Python::start(&fixture, "A", "job", &["--tcp", first]));
    let mut command = Command::new("python3");
    command.args(["-c", include_str!("../../../programs/tcp_cases.py"), first]);
    command.args(addresses(&fixture, "job", 0).map(|address| address.ip().to_string()));
    // If the test fails, the end of its input ends the program.
    let mut cases = fixture.client().run(|| command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()).unwrap();
    let ready = BufReader::new(cases.stdout.take().unwrap()).lines().next();
    assert_eq!(ready.expect("the cases are set up").unwrap(), "ready");

    // To the source, this is a migration that is aborted after the dump.
    migd(&fixture, &format!("checkpoint job --leave-running -o {}", fixture.path("job.migd")));
    for (engine, node) in later.iter().zip(["B", "A"].iter().cycle()) {
        migd(&fixture, &format!("move job {node} --tcp {engine}"));
    }
    cases.stdin.take().unwrap().write_all(b"\n").unwrap();
    assert!(cases.wait().unwrap().success());
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn an_abort_changes_no_kernel_socket() {
    check_cases(KERNEL, &[]);
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn every_state_moves_between_kernels() {
    check_cases(KERNEL, &[KERNEL, KERNEL]);
}

#[test]
fn every_state_moves_to_the_user_engine() {
    check_cases(KERNEL, &[USER]);
}

#[test]
fn every_state_moves_to_the_kernel_engine() {
    check_cases(USER, &[KERNEL]);
}

/// The client's window probes are dropped, as if their backoff had grown to minutes.
#[test]
fn a_connection_that_awaits_accept_reopens_its_window() {
    let fixture = Fixture::new();
    for (first, later) in [(USER, KERNEL), (KERNEL, KERNEL), (KERNEL, USER)] {
        let mut job = Python::start(&fixture, "A", "job", &["--tcp", first]);
        job.run("listener = socket.create_server(('', 99))");
        let server = addresses(&fixture, "job", 99)[0];
        let mut client = fixture.client().run(|| TcpStream::connect(server)).unwrap();
        client.set_write_timeout(Some(Duration::from_millis(300))).unwrap();
        let sent: usize = std::iter::from_fn(|| client.write(&[0; 1 << 16]).ok()).sum();
        let port = client.local_addr().unwrap().port();
        let rule = format!("tcp sport {port} ip length 52 drop");
        let rules = format!("table ip t{port} {{ chain out {{ type filter hook output priority 0; {rule}; }}; }}");
        assert!(fixture.client().run(|| Command::new("nft").arg(rules).status()).unwrap().success());

        migd(&fixture, &format!("move job B --tcp {later}"));
        job.run("connection = listener.accept()[0]; connection.settimeout(20)");
        assert_eq!(job.run(&format!("len(connection.makefile('rb').read({sent}))")), sent.to_string());
        job.kill(&fixture);
    }
}

#[test]
fn a_deferred_handshake_completes_without_syn_cookies() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &["--tcp", KERNEL, "--sysctl", "net.ipv4.tcp_syncookies=0"]);
    job.run("listener = socket.create_server(('', 99)); listener.setsockopt(6, socket.TCP_DEFER_ACCEPT, 120)");
    let mut client = fixture.connect(addresses(&fixture, "job", 99)[0]).unwrap();
    migd(&fixture, "move job B");
    client.write_all(b"x").unwrap();
    job.run("listener.settimeout(20)");
    let seen = job.run("listener.accept()[0].recv(1), open('/proc/sys/net/ipv4/tcp_syncookies').read().strip()");
    assert_eq!(seen, "(b'x', '0')");
}

#[test]
fn a_socket_filter_is_an_obstacle() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &["--tcp", KERNEL]);
    job.run("import struct; code = ctypes.create_string_buffer(struct.pack('HBBI', 6, 0, 0, 0)); s = socket.create_server(('', 99))");
    job.run("s.setsockopt(socket.SOL_SOCKET, 26, struct.pack('HP', 1, ctypes.addressof(code)))");
    assert_says(&refused(&fixture, "move job B --dry-run", 3), &["0.0.0.0:99 uses a socket filter"]);
    job.run("s.close()");
    migd(&fixture, "move job B");
}
