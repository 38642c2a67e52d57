//! A stream ends with all its data or with an error, also when its job exits or a daemon dies.

use std::io::{ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use tests::cli::{assert_says, expect, migd, output};
use tests::python::Python;
use tests::wait::TIMEOUT;
use tests::{Fixture, processes};

/// More than the receiver's buffer holds, and less than the sender's.
const BYTES: usize = 150_000;

/// Runs a job in the foreground that sends to a receiver that doesn't read yet, and exits.
fn send_and_exit(fixture: &Fixture, name: &str, options: &[&str]) -> TcpStream {
    let listener = fixture.client().run(|| TcpListener::bind((fixture.client_address(), 0))).unwrap();
    socket2::SockRef::from(&listener).set_recv_buffer_size(16 << 10).unwrap();
    let receiver = listener.local_addr().unwrap();
    let program = format!(
        "import socket; s = socket.socket(); s.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 200000); \
         s.connect(('{}', {})); s.sendall(bytes({BYTES}))",
        receiver.ip(),
        receiver.port()
    );
    expect(
        fixture,
        "A",
        &[&["run", "--name", name], options, &["--", "/usr/bin/python3", "-Sc", &program]].concat(),
        0,
    );
    let stream = listener.accept().unwrap().0;
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream
}

fn must_receive_all(mut stream: TcpStream) {
    assert_eq!(stream.read_to_end(&mut Vec::new()).unwrap(), BYTES);
}

#[test]
fn an_exited_job_keeps_its_address_until_its_data_is_delivered() {
    let mut fixture = Fixture::new();
    let (stream, _unread) = (send_and_exit(&fixture, "sender", &["--rm"]), send_and_exit(&fixture, "other", &[]));
    fixture.lab.kill_daemon("A").unwrap();
    fixture.rejoin("A");
    assert_says(&output(&fixture, "addr ls"), &[&fixture.job("sender").address.to_string()]);
    assert_says(&migd(&fixture, "rm other", 1), &["still delivering", "migd rm -f other"]);
    migd(&fixture, "rm -f other", 0);
    must_receive_all(stream);
    fixture.wait_until("the address is released", || !output(&fixture, "addr ls").contains("sender"));
}

#[test]
#[ignore = "slow: the receiver is busy for longer than a stopped job may deliver"]
fn the_data_of_an_exited_job_waits_for_a_busy_receiver_with_both_engines() {
    let fixture = Fixture::new();
    let streams = ["user", "kernel"].map(|engine| send_and_exit(&fixture, engine, &["--rm", "--tcp", engine]));
    std::thread::sleep(Duration::from_secs(65));
    streams.into_iter().for_each(must_receive_all);
    fixture.wait_until("the jobs are removed", || output(&fixture, "ps -aq").is_empty());
}

#[test]
fn a_relayed_connection_outlives_the_daemon_and_is_reset_with_its_relay() {
    let mut fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "web", &["-p", "127.0.0.1:8080:80"]);
    job.run("listener = socket.create_server(('', 80))");
    let node = fixture.lab.namespace("A").unwrap();
    let mut connect = |name: &str| {
        let client = node.run(|| TcpStream::connect("127.0.0.1:8080")).unwrap();
        client.set_read_timeout(Some(TIMEOUT)).unwrap();
        job.run(&format!("{name} = listener.accept()[0]"));
        client
    };
    let (mut whole, mut cut) = (connect("whole"), connect("cut"));
    let daemon = format!("PPid:\t{}\n", fixture.daemon("A"));
    let is_child =
        |pid: &u32| std::fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|it| it.contains(&daemon));
    let relay = processes::with_argument(|argument| argument == b"relay").into_iter().find(is_child).expect("a relay");
    fixture.lab.kill_daemon("A").unwrap();
    fixture.rejoin("A");

    whole.write_all(b"ping").unwrap();
    job.run("whole.sendall(whole.recv(4, socket.MSG_WAITALL)); whole.close()");
    assert_eq!(std::io::read_to_string(whole).unwrap(), "ping");

    processes::kill(relay);
    assert_eq!(cut.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    assert_eq!(job.run("try: end = cut.recv(1)\nexcept ConnectionResetError: end = 'reset'\nend"), "reset");
}
