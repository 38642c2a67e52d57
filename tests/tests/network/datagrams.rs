//! Unmodified UDP servers migrate under IPv4 and IPv6 load. No datagram that reached the job is lost or duplicated.

use std::assert_matches;
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use api::{Client, MigrationEvent, MigrationOptions, MigrationOutcome, Obstacle, request};
use tests::programs::{go_udp, python_udp};
use tests::repetitions;
use tests::signals::uninterrupted;
use tests::wait::TIMEOUT;
use tests::{Fixture, Load, datagrams};

const PORT: u16 = 7000;
const CLIENTS: u64 = 4;

/// Migrates a server back and forth under load.
fn survives(fixture: &Fixture, name: &str, load: Load) {
    load.must_progress();
    fixture.back_and_forth(name, repetitions(1, 3), |_| load.must_progress());
    let steps = load.stop().unwrap_or_else(|errors| panic!("{errors}\n{}", fixture.state_logs()));
    assert!(steps > 0);
}

/// Alternates clients between the job's IPv4 and IPv6 addresses.
fn one_of(servers: &[SocketAddr], number: u64) -> SocketAddr {
    assert_eq!(servers.len(), 2, "a job of the lab has an address of each family: {servers:?}");
    servers[usize::from(!number.is_multiple_of(2))]
}

fn echo_survives(fixture: &Fixture, name: &str, argv: &[&str]) {
    let servers = datagrams::serve(fixture, name, argv, PORT, b"anybody there?");
    let load = Load::start(
        || fixture.client(),
        CLIENTS,
        move |number, shared| datagrams::echo(one_of(&servers, number), number + 1, shared),
    );
    survives(fixture, name, load);
    let listing = fixture.migd_output("A", &["inspect", "--sockets", "--json", name]);
    let listing: serde_json::Value = serde_json::from_str(&listing).expect("JSON");
    let port = format!(":{PORT}");
    let is_bound = |socket: &serde_json::Value| {
        socket["protocol"] == "udp" && socket["local"].as_str().is_some_and(|local| local.ends_with(&port))
    };
    assert!(listing["sockets"].as_array().is_some_and(|sockets| sockets.iter().any(is_bound)), "{listing}");
}

#[test]
fn an_asyncio_echo_server() {
    let fixture = Fixture::new();
    let script = python_udp(&fixture);
    echo_survives(&fixture, "python", &["python3", &script, "::", &PORT.to_string()]);
}

#[test]
#[ignore = "slow: one more server"]
fn a_static_echo_server_in_go() {
    let fixture = Fixture::new();
    let program = go_udp(&fixture);
    echo_survives(&fixture, "go", &[&program, &format!(":{PORT}")]);
}

/// Migrates a job from A to B, unless that would pause it for longer than `limit`.
fn move_within(fixture: &Fixture, job: &str, limit: Duration) -> anyhow::Result<MigrationOutcome> {
    let mut options = MigrationOptions::default();
    options.limits.max_downtime = Some(limit);
    let request = request::Migrate::new(job.to_owned(), "B".to_owned(), options);
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (_, mut events) = Client::new(fixture.lab.control("A")).stream(&request).await?;
        loop {
            match events.receive::<MigrationEvent>().await? {
                Some(MigrationEvent::Done(outcome)) => return Ok(outcome),
                Some(MigrationEvent::Failed(error)) => return Err(error.into()),
                Some(_) => {}
                None => anyhow::bail!("the daemon disconnected"),
            }
        }
    })
}

/// The limit grows until the migration succeeds, so the aborts come at later and later steps of the pause. The job's
/// socket pairs make the pause longer than predicted.
#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn a_pause_that_reaches_its_limit_is_aborted_without_loss() {
    const WITH_PAIRS: &str = "
import runpy, socket, sys
pairs = [socket.socketpair() for _ in range(100)]
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name='__main__')";
    let fixture = Fixture::new();
    let argv = ["python3", "-c", WITH_PAIRS, &python_udp(&fixture), "::", &PORT.to_string()];
    let servers = datagrams::serve(&fixture, "python", &argv, PORT, b"anybody there?");
    let echo = move |number, shared: &_| datagrams::echo(one_of(&servers, number), number + 1, shared);
    let load = Load::start(|| fixture.client(), CLIENTS, echo);
    let growth_percent = u32::try_from(repetitions(300, 150)).expect("it is small");
    let mut limit = Duration::from_millis(10);
    loop {
        load.must_progress();
        let outcome = move_within(&fixture, "python", limit).expect("the migration has an outcome");
        let (MigrationOutcome::Aborted { obstacles, .. } | MigrationOutcome::Refused { obstacles, .. }) = outcome
        else {
            break;
        };
        assert_matches!(&obstacles[..], [only] if only.code == Obstacle::DOWNTIME_LIMIT, "{obstacles:?}");
        fixture.wait_until_empty("B");
        limit = limit * growth_percent / 100;
    }
    load.must_progress();
    load.stop().unwrap_or_else(|errors| panic!("{errors}\n{}", fixture.state_logs()));
}

/// dnsmasq checks each query's interface (IP_PKTINFO), and responds from the query's destination address.
#[test]
#[ignore = "slow: one more server"]
fn dnsmasq() {
    const ANSWER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 7);
    let fixture = Fixture::new();
    let argv = [
        "dnsmasq",
        "--keep-in-foreground",
        "--conf-file=/dev/null",
        "--user=root",
        "--no-resolv",
        "--no-hosts",
        "--interface=eth0",
        "--pid-file",
        &format!("--port={PORT}"),
        &format!("--address=/test/{ANSWER}"),
    ];
    let servers = datagrams::serve(&fixture, "dnsmasq", &argv, PORT, &datagrams::dns_probe());
    let load = Load::start(
        || fixture.client(),
        CLIENTS,
        move |number, shared| datagrams::dns(one_of(&servers, number), number + 1, ANSWER, shared),
    );
    survives(&fixture, "dnsmasq", load);
}

/// A datagram that is corked with MSG_MORE before a migration and completed after it arrives whole, and only once.
#[test]
fn a_corked_datagram() {
    const SCRIPT: &str = "
import socket, sys
s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
s.bind(('', int(sys.argv[2])))
s.connect((sys.argv[1], int(sys.argv[2])))
s.send(b'half-', socket.MSG_MORE)
print('begun', flush=True)
s.recv(10)
s.send(b'whole')
s.recv(10)
";
    let fixture = Fixture::new();
    let client = fixture.client().run(|| UdpSocket::bind((Ipv4Addr::UNSPECIFIED, PORT))).expect("a socket");
    let address = fixture.client_address().to_string();
    let job = fixture.run("A", "begun", &["python3", "-c", SCRIPT, &address, &PORT.to_string()]);
    fixture.wait_for_log("A", "begun", "begun");
    fixture.move_job("begun", "A", "B");
    fixture.move_process("begun", "B", "A");
    client.send_to(b"go on", (job.address, PORT)).expect("it is sent");
    client.set_read_timeout(Some(TIMEOUT)).expect("it is a socket");
    let mut buffer = [0; 100];
    let (length, from) = uninterrupted(|| client.recv_from(&mut buffer)).expect("a datagram");
    assert_eq!((&buffer[..length], from), (&b"half-whole"[..], SocketAddr::from((job.address, PORT))));
    client.set_read_timeout(Some(Duration::from_millis(300))).expect("it is a socket");
    let more = uninterrupted(|| client.recv_from(&mut buffer)).map(|(length, _)| buffer[..length].to_vec());
    assert_eq!(more.expect_err("nothing comes twice").kind(), ErrorKind::WouldBlock);
}
