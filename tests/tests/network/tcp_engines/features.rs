//! The network features of a job that has the kernel engine, or switches to and from it.

use std::io::{ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Stdio;
use std::time::Duration;

use lab::{Spec, unique_name};
use tests::cli::assert_says;
use tests::counter::Counter;
use tests::fixture::{Process, REDIS, REDIS_PORT};
use tests::python::Python;
use tests::wait::{TIMEOUT, wait_until};
use tests::{Fixture, Setup};

use super::{KERNEL, addresses, migd};

/// Calls `check` before and after each kind of migration of the job called `job`.
fn through_migrations(fixture: &Fixture, mut check: impl FnMut()) {
    check();
    for line in ["move job B", "move job A --tcp user", "move job B --tcp kernel"] {
        eprintln!("migd {line}");
        migd(fixture, line);
        check();
    }
}

#[test]
fn names_resolve_over_udp_and_tcp() {
    const RESOLVE_OVER_TCP: &str = r"
query = b'\0\7\1\0\0\1\0\0\0\0\0\0\3job\4migd\10internal\0\0\1\0\1'
with socket.create_connection(('169.254.70.53', 53), 20) as resolver, resolver.makefile('rb') as responses:
    resolver.sendall(len(query).to_bytes(2, 'big') + query)
    response = responses.read(int.from_bytes(responses.read(2), 'big'))
socket.inet_ntoa(response[-4:])";
    let fixture = Fixture::new();
    migd(&fixture, "run -d --name other --node B sleep 1000");
    let mut job = Python::start(&fixture, "A", "job", &["--tcp", KERNEL]);
    let [own, other] = ["job", "other"].map(|job| addresses(&fixture, job, 0)[0].ip().to_string());
    through_migrations(&fixture, || {
        assert_eq!(job.run("socket.gethostbyname('other')"), other);
        assert_eq!(job.run(RESOLVE_OVER_TCP), own);
    });
}

#[test]
fn outgoing_connections_survive() {
    let fixture = Fixture::new();
    migd(&fixture, &format!("run -d --name redis --tcp kernel -- {}", REDIS.join(" ")));
    fixture.wait_until_it_serves("redis", addresses(&fixture, "redis", REDIS_PORT)[0]);
    let mut job = Python::start(&fixture, "A", "job", &["--tcp", KERNEL]);
    let listener = fixture.client().run(|| TcpListener::bind("[::]:9000")).unwrap();
    let client = fixture.lab.layout().member("client1").unwrap();
    let mut accepted = Vec::new();
    job.run("outside, inside = [], []");
    through_migrations(&fixture, || {
        for address in [client.address.to_string(), client.address6.to_string()] {
            job.run(&format!("outside.append(socket.create_connection(('{address}', 9000), 20))"));
            accepted.push(listener.accept().unwrap().0);
        }
        accepted.iter_mut().for_each(|stream| stream.write_all(b"?").unwrap());
        job.run("for stream in outside: stream.send(stream.recv(1))");
        for stream in &mut accepted {
            stream.set_read_timeout(Some(TIMEOUT)).and_then(|()| stream.read_exact(&mut [0])).unwrap();
        }
        job.run(&format!("inside.append(socket.create_connection(('redis', {REDIS_PORT}), 20))"));
        job.run(r"for stream in inside: stream.send(b'PING\r\n'); assert stream.recv(7) == b'+PONG\r\n'");
    });
}

#[test]
fn published_ports_and_access_rules_apply() {
    let fixture = Setup::of(Spec { clients: 2, ..Spec::new(unique_name("engines")).unwrap() }).up();
    let rules = format!("-p 8080:{REDIS_PORT} --allow {}:{REDIS_PORT}", fixture.client_address());
    migd(&fixture, &format!("run -d --name job --tcp kernel {rules} -- {}", REDIS.join(" ")));
    let published = |node| SocketAddr::from((fixture.lab.layout().member(node).unwrap().address, 8080));
    let [v4, v6] = addresses(&fixture, "job", REDIS_PORT);
    let servers = [v4, published("A"), published("B")];
    servers.into_iter().for_each(|server| fixture.wait_until_it_serves("job", server));
    let (stranger, mut counters) = (fixture.lab.namespace("client2").unwrap(), Vec::new());
    through_migrations(&fixture, || {
        counters.extend(servers.map(|server| Counter::new(&fixture, server)));
        counters.iter_mut().for_each(|counter| counter.echo(100_000).unwrap());
        for server in [v4, v6, published("B")] {
            let attempt = stranger.run(|| TcpStream::connect_timeout(&server, Duration::from_millis(100)));
            assert_eq!(attempt.map(drop).map_err(|error| error.kind()), Err(ErrorKind::TimedOut), "{server}");
        }
    });
}

#[test]
fn packets_are_captured_and_sockets_are_listed() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &["--tcp", KERNEL]);
    let file = fixture.path("job.pcapng");
    let _pcap = Process::from(fixture.migd("A", &["pcap", "job", "-w", &file]).stderr(Stdio::null()).spawn().unwrap());
    let capture = || tests::fixture::text(&std::fs::read(&file).unwrap_or_default());
    wait_until("the capture has begun", || !capture().is_empty());
    let mut step = 0;
    through_migrations(&fixture, || {
        step += 1;
        let request = format!("'step {step}'.upper()");
        for payload in [job.run(&request), request] {
            wait_until(&format!("{payload} is captured"), || capture().contains(&payload));
        }
        assert_says(
            &migd(&fixture, "inspect --sockets job"),
            &["LISTEN", "ESTAB", &fixture.client_address().to_string()],
        );
    });
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn a_container_keeps_its_connections() {
    let fixture = Fixture::new();
    let root = fixture.path("root");
    std::fs::create_dir(&root).and_then(|()| std::fs::copy("/bin/busybox", format!("{root}/busybox"))).unwrap();
    migd(
        &fixture,
        &format!("run -d --name job --tcp kernel --rootfs {root} -- /busybox nc -ll -p 7000 -e /busybox cat"),
    );
    let [server, _] = addresses(&fixture, "job", 7000);
    fixture.wait_until_it_serves("job", server);
    let mut stream = fixture.connect(server).unwrap();
    through_migrations(&fixture, || stream.write_all(b"?").and_then(|()| stream.read_exact(&mut [0])).unwrap());
    assert_says(&migd(&fixture, "exec job /busybox netstat -tn"), &[&stream.local_addr().unwrap().to_string()]);
}
