//! A job has the connections that its node's firewall allows the node's own programs, and those of `-p` and `--allow`.

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::time::Duration;

use tests::nodes::nft;
use tests::python::{self, Python};
use tests::wait::wait_until;
use tests::{Fixture, Setup};

/// How long to wait for a packet that must not come.
const SILENCE: Duration = Duration::from_millis(400);

/// Echoes TCP and UDP on the ports 80 and 81, and defines `reaches` for the job's own connections.
const SERVER: &str = "
import socket, threading
def start(work, *arguments): threading.Thread(target=work, args=arguments, daemon=True).start()
def echo(stream):
    while data := stream.recv(99): stream.sendall(data)
def serve(listener):
    while True: start(echo, listener.accept()[0])
def echo_datagrams(udp):
    while True: udp.sendto(*udp.recvfrom(99))
for port in 80, 81:
    start(serve, socket.create_server(('::', port), family=socket.AF_INET6, dualstack_ipv6=True))
    udp = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    udp.bind(('::', port))
    start(echo_datagrams, udp)
def reaches(host, port, kind=socket.SOCK_STREAM):
    with socket.socket(socket.AF_INET6 if ':' in host else socket.AF_INET, kind) as own:
        own.settimeout(20)
        try: return not own.connect((host, port)) and (kind == socket.SOCK_STREAM or own.send(b'x') == len(own.recv(9)))
        except ConnectionRefusedError: return False";

/// Drops all but the nodes' own traffic and one port in each direction, like ufw or firewalld with strict defaults.
const STRICT: &str = "
table inet site {
    chain input {
        type filter hook input priority filter; policy drop;
        ct state invalid drop
        ct state established,related accept
        iifname lo accept
        icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } accept
        ip saddr { 10.99.0.1, 10.99.0.2 } accept
        iifname eth0 fib daddr type local ct state new th dport 80 accept
    }
    chain output {
        type filter hook output priority filter; policy drop;
        ct state established,related accept
        oifname lo accept
        meta l4proto ipv6-icmp accept
        ip daddr { 10.99.0.1, 10.99.0.2, 10.77.0.0/16 } accept
        th dport 9000 accept
        th dport 9001 meta skuid 0 accept
    }
    chain forward { type filter hook forward priority filter; policy drop; }
}";

struct Server {
    job: Python,
    addresses: [IpAddr; 2],
}

impl Server {
    fn start(fixture: &Fixture, name: &str, options: &[&str]) -> Server {
        let mut job = Python::start(fixture, "A", name, options);
        job.run(SERVER);
        let view = fixture.job(name);
        Server { job, addresses: [view.address.into(), view.address6.expect("the lab has IPv6").into()] }
    }

    fn at(&self, port: u16) -> SocketAddr {
        (self.addresses[0], port).into()
    }

    fn reaches(&mut self, host: IpAddr, port: u16) -> bool {
        self.job.run(&format!("reaches('{host}', {port})")) == "True"
    }
}

/// Whether the client gets a TCP connection, and a reply to a datagram. It waits longer for those that it expects.
fn is_open(fixture: &Fixture, server: SocketAddr, is_expected: bool) -> [bool; 2] {
    let timeout = if is_expected { Duration::from_secs(20) } else { SILENCE };
    let attempt = || {
        let udp = UdpSocket::bind(if server.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" })?;
        udp.set_read_timeout(Some(timeout))?;
        udp.send_to(b"x", server)?;
        Ok([TcpStream::connect_timeout(&server, timeout).is_ok(), udp.recv(&mut [0]).is_ok()])
    };
    fixture.client().run(attempt).expect("the client has a route")
}

fn assert_open(fixture: &Fixture, server: SocketAddr, is_expected: bool) {
    assert_eq!(is_open(fixture, server, is_expected), [is_expected; 2], "{server}\n{}", fixture.state_logs());
}

fn assert_echoes(stream: &mut TcpStream) {
    stream.write_all(b"x").and_then(|()| stream.read_exact(&mut [0])).expect("the connection is open");
}

/// Listens on the client's ports 9000 and 9001, and echoes datagrams on both.
fn serve_on_client(fixture: &Fixture) -> ([IpAddr; 2], [TcpListener; 2]) {
    let listen = |port: u16| {
        let bind = || Ok((TcpListener::bind(("::", port))?, UdpSocket::bind(("::", port))?));
        let (listener, udp) = fixture.client().run(bind).expect("the port is free");
        std::thread::spawn(move || while udp.recv_from(&mut [0]).and_then(|(_, to)| udp.send_to(b"x", to)).is_ok() {});
        listener
    };
    let client = fixture.lab.layout().member("client1").expect("the lab has one");
    ([client.address.into(), client.address6.into()], [9000, 9001].map(listen))
}

fn a_job_follows_the_rules_of_each_node(options: &[&str]) {
    let fixture = Fixture::new();
    let (client, _listeners) = serve_on_client(&fixture);
    let options = [options, &["--user", "nobody", "--cap-add", "NET_BIND_SERVICE", "-p", "127.0.0.1:8081:81"]].concat();
    let mut server = Server::start(&fixture, "job", &options);
    let mut earlier = fixture.connect(server.at(81)).expect("there is no firewall yet");
    assert!(server.reaches(client[0], 9001));
    for node in ["A", "B"] {
        nft(&fixture, node, STRICT);
    }
    wait_until("the job has noticed the firewall", || !server.reaches(client[0], 9001));
    for (from, to) in [("A", "B"), ("B", "A")] {
        fixture.move_job("job", from, to);
        for (own, client) in server.addresses.into_iter().zip(client) {
            assert_open(&fixture, (own, 80).into(), true);
            assert_open(&fixture, (own, 81).into(), false);
            for kind in ["SOCK_STREAM", "SOCK_DGRAM"] {
                let reached =
                    server.job.run(&format!("[reaches('{client}', it, socket.{kind}) for it in (9000, 9001)]"));
                assert_eq!(reached, "[True, False]", "{kind} to {client} from node {to}");
            }
        }
        assert_echoes(&mut earlier);
    }
    // A reload removes migd's table too.
    nft(&fixture, "A", &format!("flush ruleset\n{}", STRICT.replace("dport 80", "dport 81")));
    wait_until("the other port opens", || is_open(&fixture, server.at(81), false) == [true; 2]);
    assert_open(&fixture, server.at(80), false);
}

#[test]
fn a_job_follows_the_rules_of_each_node_with_user_tcp() {
    a_job_follows_the_rules_of_each_node(&["--tcp", "user"]);
}

#[test]
fn a_job_follows_the_rules_of_each_node_with_kernel_tcp() {
    a_job_follows_the_rules_of_each_node(&["--tcp", "kernel"]);
}

#[test]
fn published_ports_allow_rules_and_other_jobs_pass_the_firewall() {
    let fixture = Fixture::new();
    let (client, _listeners) = serve_on_client(&fixture);
    let published = Server::start(&fixture, "published", &["-p", "80:81", "-p", "8081:81", "-p", "8081:81/udp"]);
    let allowed = Server::start(&fixture, "allowed", &["--allow", &client[0].to_string()]);
    let mut plain = Server::start(&fixture, "plain", &[]);
    // A port that the node forwards elsewhere must not decide about the job's.
    let docker = "table ip nat { chain PREROUTING { type nat hook prerouting priority -100; udp dport 80 dnat to 10.99.0.9; }; }";
    for node in ["A", "B"] {
        nft(&fixture, node, &format!("{STRICT}\n{docker}"));
    }
    wait_until("the job has noticed the firewall", || is_open(&fixture, plain.at(81), false) == [false; 2]);
    fixture.move_job("published", "A", "B");
    let nodes = [1, 2].map(|number| IpAddr::from([10, 99, 0, number]));
    for server in [plain.at(80), allowed.at(81), published.at(81), (nodes[0], 8081).into(), (nodes[1], 8081).into()] {
        assert_open(&fixture, server, true);
    }
    assert!(plain.reaches(published.addresses[0], python::PORT) && plain.reaches(nodes[1], 8081));
    assert!(plain.reaches(client[0], 9001), "the rule for root applies");
}

#[test]
fn iptables_applies_with_both_backends() {
    let fixture = Fixture::with_nodes(1);
    let ([client, _], _listeners) = serve_on_client(&fixture);
    let mut server = Server::start(&fixture, "job", &[]);
    for command in ["iptables-legacy", "iptables-nft"] {
        let input = format!("INPUT -s {client} -p tcp -m multiport --dports 81,82 -m conntrack --ctstate NEW -j DROP");
        fixture
            .sh("A", &format!("{command} -A {input}; {command} -A OUTPUT -d {client} -p tcp --dport 9001 -j REJECT"));
        wait_until("the job has noticed the firewall", || !server.reaches(client, 9001));
        assert!(server.reaches(client, 9000));
        assert_open(&fixture, server.at(80), true);
        assert!(!is_open(&fixture, server.at(81), false)[0], "{command}");
        fixture.sh("A", &format!("{command} -F"));
        assert_open(&fixture, server.at(81), true);
        wait_until("the job reaches the port again", || server.reaches(client, 9001));
    }
    tests::cli::output(&fixture, "kill job");
    wait_until("the probes' path is removed", || !fixture.sh("A", "ip link").contains("migcheck"));
}

#[test]
fn a_probe_that_another_cpu_judges_admits_the_first_packet() {
    let fixture = Fixture::with_nodes(1);
    let server = Server::start(&fixture, "job", &[]);
    nft(&fixture, "A", STRICT);
    wait_until("the job has noticed the firewall", || is_open(&fixture, server.at(81), false) == [false; 2]);
    fixture
        .sh("A", "unshare -m sh -c 'mount -t sysfs none /sys; echo 1 | tee /sys/class/net/eth0/queues/rx-*/rps_cpus'");
    fixture.sh("A", &format!("taskset --all-tasks --pid {} {}", "$(($(nproc) > 1 ? 2 : 1))", fixture.shims("A")[0]));
    server.addresses.into_iter().for_each(|own| assert_open(&fixture, (own, 80).into(), true));
}

#[test]
fn rules_that_change_while_the_daemon_is_down_apply() {
    let mut fixture = Fixture::with_nodes(1);
    nft(&fixture, "A", &STRICT.replace("dport 80", &format!("dport {{ 80, {} }}", python::PORT)));
    let server = Server::start(&fixture, "job", &[]);
    fixture.lab.kill_daemon("A").expect("it runs");
    assert_open(&fixture, server.at(81), false);
    nft(&fixture, "A", "add rule inet site input th dport 81 accept");
    wait_until("the port opens", || is_open(&fixture, server.at(81), false) == [true; 2]);
}

#[test]
fn bypass_ignores_the_firewall() {
    let fixture = Setup::default().nodes(1).daemon_arguments("--firewall bypass").up();
    let ([client, _], _listeners) = serve_on_client(&fixture);
    nft(&fixture, "A", &STRICT.replace("th dport 9000 accept", ""));
    let mut server = Server::start(&fixture, "job", &[]);
    assert_open(&fixture, server.at(81), true);
    assert!(server.reaches(client, 9000));
}
