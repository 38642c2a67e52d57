//! nginx, an application and PostgreSQL, which know each other only by job name, are drained from node to node under
//! load. Each request resolves the database's name and inserts a row.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use tests::cli::expect;
use tests::load::{self, Shared};
use tests::python::Python;
use tests::{Fixture, Load};

use super::use_stub_resolver;

const NODES: [&str; 3] = ["A", "B", "C"];
const DRAINS: usize = 9;
const CLIENTS: u64 = 4;

/// `/fixed/` resolves the application's name once through glibc, and `/` every second with nginx's own resolver.
const NGINX: &str = "
user root; daemon off; pid /dev/shm/nginx.pid; error_log stderr;
events {}
http {
    access_log off; keepalive_requests 1000000; resolver 169.254.70.53 valid=1s ipv6=off;
    client_body_temp_path /dev/shm/1; proxy_temp_path /dev/shm/2; fastcgi_temp_path /dev/shm/3;
    uwsgi_temp_path /dev/shm/4; scgi_temp_path /dev/shm/5;
    server {
        listen 80;
        location /fixed/ { proxy_pass http://app:8000/; }
        location / { set $app app.migd.internal; proxy_pass http://$app:8000; }
    }
}";

fn get(connection: &mut BufReader<TcpStream>, path: &str) -> io::Result<String> {
    connection.get_mut().write_all(format!("GET {path} HTTP/1.1\r\nHost: web\r\n\r\n").as_bytes())?;
    let head = connection.lines().take_while(|line| !line.as_ref().is_ok_and(String::is_empty));
    let head = head.collect::<io::Result<Vec<_>>>()?;
    let length = head.iter().find_map(|line| line.strip_prefix("Content-Length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    connection.read_exact(&mut body)?;
    match head.first() {
        Some(status) if status.contains(" 200 ") => String::from_utf8(body).map_err(io::Error::other),
        status => Err(io::Error::other(format!("{path} returned {status:?}"))),
    }
}

/// Adds rows over one connection. The application returns the client's number of rows, which must grow by one.
fn count(server: SocketAddr, client: u64, shared: &Shared) -> io::Result<()> {
    let mut connection = BufReader::new(load::connect(server)?);
    for expected in (1u64..).take_while(|_| !shared.stopped()) {
        let found = get(&mut connection, &format!("{}/{client}", if expected % 2 == 0 { "/fixed" } else { "" }))?;
        if found != expected.to_string() {
            return Err(io::Error::other(format!("client {client} has {found} rows instead of {expected}")));
        }
        shared.step();
    }
    Ok(())
}

#[test]
#[ignore = "slow: drains three servers repeatedly"]
fn a_stack_of_three_jobs_is_drained_from_node_to_node() {
    let fixture = Fixture::with_nodes(NODES.len());
    NODES.into_iter().for_each(|node| use_stub_resolver(&fixture, node, "."));
    let run = |name, rest: &[&str]| expect(&fixture, "A", &[&["run", "-d", "--name", name], rest].concat(), 0);
    run("db", &["-v", "/var/lib/postgresql", "--", "sh", "-ec", include_str!("../../../programs/postgresql.sh")]);
    run("app", &["--", "/usr/bin/python3", "-c", include_str!("../../../programs/application.py"), "db", "8000"]);
    fixture.wait_for_log("A", "app", "ready");
    std::fs::write(fixture.path("nginx.conf"), NGINX).expect("the test's directory");
    let server = fixture.serve("web", &["nginx", "-e", "stderr", "-c", &fixture.path("nginx.conf")], 80);

    let load = Load::start(|| fixture.client(), CLIENTS, move |client, shared| count(server, client, shared));
    let began = Instant::now();
    let drain = |node| {
        load.must_progress();
        print!("{}", expect(&fixture, node, &["drain", node], 0));
        load.must_progress();
        std::thread::sleep(Duration::from_secs(1));
        expect(&fixture, node, &["undrain", node], 0);
    };
    // Only stopping the load tells why a client has failed.
    let drained = catch_unwind(AssertUnwindSafe(|| NODES.into_iter().cycle().take(DRAINS).for_each(drain)));
    let logs = || ["web", "app"].map(|job| fixture.logs("A", job)).join("\n");
    let requests = load.stop().unwrap_or_else(|errors| panic!("{errors}\n{}", logs()));
    assert!(drained.is_ok(), "{}", logs());
    println!("{requests} requests and {DRAINS} drains in {:.0?}, without an error", began.elapsed());
}

/// A migration's pause interrupts the connect(2) calls of such a stack in the same way as these signals.
#[test]
fn a_connect_that_is_interrupted_and_restarted_takes_effect() {
    const CONNECT: &str = "
import errno, signal
signal.signal(signal.SIGALRM, lambda *_: None)
signal.siginterrupt(signal.SIGALRM, False)
signal.setitimer(signal.ITIMER_REAL, 0.0005, 0.0005)
def connect():
    with socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as s:
        return s.connect_ex(('127.0.0.1', 9))
results = {connect() for _ in range(500)}
signal.setitimer(signal.ITIMER_REAL, 0)
[errno.errorcode[result] for result in results & {errno.EINTR, errno.ENOENT, errno.ESRCH}]";
    let fixture = Fixture::with_nodes(1);
    assert_eq!(Python::start(&fixture, "A", "client", &[]).run(CONNECT), "[]");
}
