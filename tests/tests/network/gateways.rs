//! Outgoing connections, published ports and access rules, in a network that has no route to the jobs.

use std::assert_matches;
use std::io::{ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use lab::{Network, Spec};
use tests::cli::{assert_says, expect};
use tests::load::{Load, echo};
use tests::nodes::{STATEFUL, harden, nft};
use tests::pattern::Pattern;
use tests::python::Python;
use tests::wait::wait_until;
use tests::{Fixture, Setup};

/// Echoes TCP and UDP on port 7000. For each address among its arguments, it also connects there and echoes, and
/// exchanges datagrams that need fragmentation with the same port.
const SERVER: &str = r#"
import socket, sys, threading, time
def start(work, *arguments): threading.Thread(target=work, args=arguments).start()
def echo(stream):
    with stream:
        while data := stream.recv(65536): stream.sendall(data)
def echo_datagrams(udp):
    while True: udp.sendto(*udp.recvfrom(65536))
def call(host):
    udp = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_DGRAM)
    udp.sendto(b"hello", (host, 9000))
    start(echo_datagrams, udp)
    echo(socket.create_connection((host, 9000)))
udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
udp.bind(("::", 7000))
start(echo_datagrams, udp)
listener = socket.create_server(("::", 7000), family=socket.AF_INET6, dualstack_ipv6=True)
for host in sys.argv[1:]: start(call, host)
while True: start(echo, listener.accept()[0])
"#;
const TIMEOUT: Duration = Duration::from_secs(20);

fn lab(network: Network, nodes: usize, clients: usize, subnets: usize) -> Fixture {
    Setup::of(Spec { nodes, clients, subnets, ..Spec::new("test").unwrap() }).network(network).up()
}

fn addresses(fixture: &Fixture, member: &str) -> [IpAddr; 2] {
    let member = fixture.lab.layout().member(member).unwrap();
    [member.address.into(), member.address6.into()]
}

fn run_server(fixture: &Fixture, name: &str, options: &[&str], peers: &[IpAddr]) -> SocketAddr {
    let peers: Vec<_> = peers.iter().map(IpAddr::to_string).collect();
    let peers: Vec<_> = peers.iter().map(String::as_str).collect();
    let arguments =
        [&["run", "-d", "--name", name], options, &["--", "/usr/bin/python3", "-c", SERVER], &peers].concat();
    expect(fixture, "A", &arguments, 0);
    let job = fixture.lab.jobs("A").unwrap().into_iter().find(|job| job.name == name && job.exit.is_none()).unwrap();
    let server = SocketAddr::from((job.address, 7000));
    wait_until("the job listens", || connect(fixture, "A", server).is_ok());
    server
}

fn connect(fixture: &Fixture, from: &str, to: SocketAddr) -> std::io::Result<TcpStream> {
    let stream = fixture.lab.namespace(from)?.run(|| TcpStream::connect_timeout(&to, TIMEOUT))?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    Ok(stream)
}

/// Sends 256 KB, and checks their echo.
fn exchange(mut stream: &TcpStream, seed: u64) {
    const BYTES: usize = 256 << 10;
    std::thread::scope(|scope| {
        scope.spawn(move || stream.write_all(&Pattern::new(seed).take(BYTES)).unwrap());
        Pattern::new(seed).check_from(&mut stream, BYTES).unwrap();
    });
}

/// Sends a datagram that needs fragmentation until it is echoed from the same address.
fn exchange_datagram(socket: &UdpSocket, peer: SocketAddr, seed: u64) {
    let (sent, mut received) = (Pattern::new(seed).take(3000), [0; 4000]);
    socket.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
    wait_until(&format!("{peer} echoes"), || {
        socket.send_to(&sent, peer).unwrap();
        socket.recv_from(&mut received).is_ok_and(|(len, from)| (&received[..len], from) == (&sent[..], peer))
    });
}

/// A server on a client that a job calls.
struct Outside {
    udp: UdpSocket,
    accepted: Receiver<TcpStream>,
}

/// A job's TCP connection and UDP flow to an [`Outside`].
struct Call {
    stream: TcpStream,
    udp: UdpSocket,
    udp_peer: SocketAddr,
}

impl Outside {
    fn listen(fixture: &Fixture, client: &str, address: IpAddr) -> Outside {
        let bind = || Ok((TcpListener::bind((address, 9000))?, UdpSocket::bind((address, 9000))?));
        let (listener, udp) = fixture.lab.namespace(client).unwrap().run(bind).unwrap();
        let (sender, accepted) = channel();
        std::thread::spawn(move || listener.accept().map(|(stream, _)| sender.send(stream)));
        Outside { udp, accepted }
    }

    fn accept(self) -> Call {
        let stream = self.accepted.recv_timeout(TIMEOUT).expect("the job connects");
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        self.udp.set_read_timeout(Some(TIMEOUT)).unwrap();
        let udp_peer = self.udp.recv_from(&mut [0; 16]).expect("the job sends a datagram").1;
        Call { stream, udp: self.udp, udp_peer }
    }
}

impl Call {
    fn check(&self, seed: u64) {
        exchange(&self.stream, seed);
        exchange_datagram(&self.udp, self.udp_peer, seed);
    }
}

#[test]
fn outgoing_and_published_connections_survive_migrations() {
    let mut fixture = lab(Network::Lan, 3, 1, 1);
    for node in ["A", "B", "C"] {
        harden(&fixture, node, STATEFUL);
    }
    let client = addresses(&fixture, "client1");
    let outside = client.map(|address| Outside::listen(&fixture, "client1", address));
    run_server(&fixture, "web", &["-p", "8080:7000", "-p", "8080:7000/udp"], &client);
    let calls = outside.map(Outside::accept);
    assert_eq!([0, 1].map(|at| calls[at].stream.peer_addr().unwrap().ip()), addresses(&fixture, "A"));
    let published = addresses(&fixture, "B").map(|node| SocketAddr::new(node, 8080));
    let streams = published.map(|server| connect(&fixture, "client1", server).unwrap());
    let udp = client.map(|address| fixture.client().run(|| UdpSocket::bind((address, 0))).unwrap());
    let local = connect(&fixture, "C", ([127, 0, 0, 1], 8080).into()).unwrap();
    let through_a = SocketAddr::new(addresses(&fixture, "A")[0], 8080);
    let load = Load::start(|| fixture.client(), 1, move |seed, shared| echo(through_a, seed, shared));
    let check = |seed| {
        load.must_progress();
        calls.iter().for_each(|call| call.check(seed));
        streams.iter().chain([&local]).for_each(|stream| exchange(stream, seed));
        udp.iter().zip(published).for_each(|(socket, server)| exchange_datagram(socket, server, seed));
    };
    check(0);
    // `true` leaves the sockets behind. They then follow from their home, or the process returns to it.
    let moves = [("B", false), ("C", false), ("A", true), ("B", false), ("A", true), ("B", false), ("A", false)];
    let mut from = "A";
    for (seed, (to, is_home_routed)) in (1..).zip(moves.into_iter().chain([("C", false), ("B", false), ("C", false)])) {
        let _ = if is_home_routed { fixture.move_process("web", from, to) } else { fixture.move_job("web", from, to) };
        from = to;
        check(seed);
    }

    let through_a = "2 outgoing connections, 1 connection to a published port, 2 UDP flows";
    let details =
        [&format!("on node A for {through_a}"), "on node B for 2 connections to a published port", "8080:7000/udp"];
    assert_says(&expect(&fixture, "B", &["inspect", "web"], 0), &details);
    assert_says(&expect(&fixture, "B", &["drain", "A"], 0), &[&format!("job web has {through_a} through node A")]);
    // Neither the daemon nor the node's rule set is part of the path.
    for node in ["A", "B"] {
        fixture.lab.kill_daemon(node).unwrap();
        nft(&fixture, node, "flush ruleset");
        check(20);
        fixture.lab.restart_daemon(node).unwrap();
    }
    wait_until("NAT is off", || fixture.try_migd("B", &["cluster", "nat", "off"]).stdout == b"off\n");
    check(21);
    load.stop().unwrap();

    // A rebooted gateway accepts new connections. It picks an old one up if the client sends first, and else resets it.
    fixture.reboot("B");
    let rebooted = Instant::now();
    let mut attempts = std::iter::repeat_with(|| connect(&fixture, "client1", published[0]));
    let first = attempts.find(|attempt| attempt.is_ok() || rebooted.elapsed() > TIMEOUT).unwrap().unwrap();
    // The command returns once the gateway is configured. That must not break the earliest connection.
    expect(&fixture, "B", &["cluster", "nat", "off"], 0);
    exchange(&first, 22);
    exchange(&connect(&fixture, "client1", published[1]).unwrap(), 22);
    let echoed = (&streams[0]).write_all(b"?").and_then(|()| (&streams[0]).read(&mut [0]));
    assert_matches!(echoed.map_err(|error| error.kind()), Ok(1) | Err(ErrorKind::ConnectionReset));
}

#[test]
fn a_host_behind_a_node_is_both_a_client_and_a_translated_server() {
    let fixture = lab(Network::Routed, 2, 1, 1);
    let [host, router] = [[10, 244, 0, 2], [10, 244, 0, 1]].map(IpAddr::from);
    let link =
        format!("ip link del eth0 && ip link add eth0 up type veth peer name pod0 netns {}", fixture.daemon("A"));
    fixture.sh("client1", &format!("{link} && ip addr add {host}/24 dev eth0 && ip route add default via {router}"));
    fixture.sh("A", &format!("ip addr add {router}/24 dev pod0 && ip link set pod0 up"));
    fixture.sh("B", &format!("ip route add {host} via {}", addresses(&fixture, "A")[0]));
    let outside = Outside::listen(&fixture, "client1", host);
    let server = run_server(&fixture, "web", &[], &[host]);
    let (call, before) = (outside.accept(), connect(&fixture, "client1", server).unwrap());
    assert_eq!(call.stream.peer_addr().unwrap().ip(), router);
    fixture.move_job("web", "A", "B");
    call.check(1);
    exchange(&before, 2);
    exchange(&connect(&fixture, "client1", server).unwrap(), 3);
}

#[test]
fn gateways_are_reached_through_the_tunnel_which_admits_only_nodes() {
    // A and client1 are in one subnet, B and client2 in the other.
    let fixture = lab(Network::Lan, 2, 2, 2);
    let client = addresses(&fixture, "client2");
    let outside = client.map(|address| Outside::listen(&fixture, "client2", address));
    let server = run_server(&fixture, "web", &["-p", "8080:7000"], &client);
    let calls = outside.map(Outside::accept);
    let published = ["A", "B"].into_iter().flat_map(|node| addresses(&fixture, node));
    let streams: Vec<_> = published.map(|node| connect(&fixture, "client1", (node, 8080).into()).unwrap()).collect();
    for (seed, (from, to)) in (0..).zip([("A", "B"), ("B", "A")]) {
        fixture.move_job("web", from, to);
        calls.iter().for_each(|call| call.check(seed));
        streams.iter().for_each(|stream| exchange(stream, seed));
    }

    // A later chain counts the datagrams that pass the filter.
    let tunnel = SocketAddr::new(addresses(&fixture, "A")[0], 7700);
    nft(&fixture, "A", "flush ruleset");
    wait_until("the filter is back", || fixture.sh("A", "nft list ruleset").contains("migd-tunnel"));
    nft(
        &fixture,
        "A",
        "table ip late { chain input { type filter hook input priority 100; udp length 11 counter; }; }",
    );
    for member in ["client1", "B"] {
        fixture.lab.namespace(member).unwrap().run(|| UdpSocket::bind("0.0.0.0:0")?.send_to(b"one", tunnel)).unwrap();
    }
    let counted = || fixture.sh("A", "nft list table ip late");
    wait_until("the node's datagram arrives", || !counted().contains("packets 0"));
    exchange(&connect(&fixture, "B", server).unwrap(), 9);
    assert_says(&counted(), &["packets 1 "]);
}

#[test]
fn access_rules_and_ports_move_with_the_job() {
    let fixture = lab(Network::Routed, 2, 2, 1);
    let rule = format!("{}:7000", addresses(&fixture, "client1")[0]);
    let server = run_server(&fixture, "db", &["--allow", &rule, "-p", "8080:7000"], &[]);
    let published = SocketAddr::new(addresses(&fixture, "B")[0], 8080);
    let check = || {
        let refused = |to| move || TcpStream::connect_timeout(&to, Duration::from_millis(150));
        for to in [server, published] {
            exchange(&connect(&fixture, "client1", to).unwrap(), 1);
            let attempt = fixture.lab.namespace("client2").unwrap().run(refused(to));
            assert_eq!(attempt.unwrap_err().kind(), ErrorKind::TimedOut);
        }
    };
    check();
    fixture.move_job("db", "A", "B");
    check();
    let file = fixture.path("db.checkpoint");
    expect(&fixture, "B", &["checkpoint", "db", "-o", &file], 0);
    expect(&fixture, "A", &["restore", &file], 0);
    check();

    assert_says(&expect(&fixture, "B", &["run", "-p", "8080:80", "true"], 125), &["port 8080/tcp", "job db has it"]);
    let _taken = fixture.lab.namespace("B").unwrap().run(|| TcpListener::bind("127.0.0.1:8081")).unwrap();
    assert_says(&expect(&fixture, "A", &["run", "-p", "8081:80", "true"], 125), &["node B can't bind it"]);
    expect(&fixture, "A", &["kill", "-s", "KILL", "db"], 0);
    expect(&fixture, "A", &["logs", "-f", "db"], 0);
    run_server(&fixture, "next", &["-p", "8080:7000"], &[]);
    exchange(&connect(&fixture, "client2", published).unwrap(), 2);
    assert_says(&expect(&fixture, "B", &["ps"], 0), &["PORTS", "8080:7000/tcp"]);

    // A job's own connections to the port survive its migration to the port's node, and away from it.
    let mut client = Python::start(&fixture, "A", "client", &[]);
    client.run("streams = [socket.create_connection((f'10.99.0.{node}', 8080), 20) for node in (1, 2)]");
    fixture.move_job("client", "A", "B");
    assert_eq!(client.run("[stream.send(b'x') and stream.recv(1) for stream in streams]"), "[b'x', b'x']");
}

#[test]
fn the_last_data_of_a_job_passes_its_gateway_and_the_node_is_left_as_it_was() {
    const BYTES: usize = 400 << 10;
    let fixture = lab(Network::Lan, 2, 1, 1);
    let client = fixture.client_address();
    let listener = fixture.client().run(|| TcpListener::bind((client, 9000))).unwrap();
    let upload = format!(
        "import socket\nstream = socket.create_connection(('{client}', 9000))\nstream.recv(1)\n\
         stream.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 1 << 20)\nstream.sendall(bytes({BYTES}))\nprint('sent')"
    );
    let _ = fixture.run("A", "upload", &["/usr/bin/python3", "-c", &upload]);
    let (mut stream, _) = listener.accept().unwrap();
    fixture.move_job("upload", "A", "B");
    // An operator's filter, on the qdisc that migd has added.
    fixture.sh("A", "tc filter add dev eth0 egress pref 1 protocol ip bpf da bytecode '1,6 0 0 4294967295'");
    stream.write_all(b"!").unwrap();
    fixture.wait_for_log("B", "upload", "sent");
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    assert_eq!(stream.read_to_end(&mut Vec::new()).unwrap(), BYTES);

    let is_clean = |node| !fixture.sh(node, "ip -brief link; tc filter show dev eth0 ingress").contains("mig");
    wait_until("the gateways are gone", || is_clean("A") && is_clean("B"));
    assert_says(&fixture.sh("A", "tc filter show dev eth0 egress"), &["pref 1 bpf"]);
    assert!(!fixture.sh("B", "tc qdisc show dev eth0").contains("clsact"));
}

#[test]
#[ignore = "slow: waits for probes to time out"]
fn doctor_finds_a_missing_route_and_filters_that_shadow_migd() {
    let fixture = lab(Network::Routed, 2, 1, 1);
    let doctor = || tests::fixture::text(&fixture.try_migd("A", &["doctor"]).stdout);
    let client = fixture.client_address();
    fixture.sh("A", &format!("ip route add default via {client}"));
    // First without a job: the route is missing, leads to the other node, or is on-link.
    expect(&fixture, "A", &["cluster", "nat", "off"], 0);
    for (change, path, is_missing) in
        [("del", "", true), ("add", "via 10.99.0.2", false), ("replace", "dev eth0", false)]
    {
        fixture.sh("client1", &format!("ip route {change} 10.77.0.0/16 {path}"));
        assert_eq!(doctor().contains("migd cluster nat on"), is_missing, "{change}");
    }
    fixture.sh("client1", "ip route del 10.77.0.0/16");
    expect(&fixture, "A", &["cluster", "nat", "on"], 0);
    let server = run_server(&fixture, "web", &[], &[]);
    assert_says(&doctor(), &["no route to the jobs' prefix 10.77.0.0/16", "migd run -p 7000"]);
    expect(&fixture, "A", &["cluster", "nat", "off"], 0);
    let report = doctor();
    assert_says(&report, &["jobs can't reach hosts outside the cluster", "migd cluster nat on"]);
    let remedy = report.lines().find_map(|line| line.split_once(&format!("on {client}: "))).unwrap().1;
    fixture.sh("client1", remedy);
    assert!(!doctor().contains("replies to"), "{}", doctor());

    // Like Cilium's, this filter passes every packet to the stack.
    fixture.sh("A", "tc filter add dev eth0 ingress pref 1 bpf da bytecode '1,6 0 0 0'");
    wait_until("the daemon notices", || doctor().contains("eth0: bpf filter with priority 1"));
    exchange(&connect(&fixture, "client1", server).unwrap(), 1);
}
