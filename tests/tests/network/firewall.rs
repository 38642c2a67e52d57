//! Jobs on nodes that are not routers: a stateful firewall that drops by default, strict reverse path filtering, and
//! forwarding disabled.

use std::io::ErrorKind;
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use sys::namespaces::netns::NetNamespace;
use sys::net::netlink::Netlink;
use tests::counter::Counter;
use tests::fixture::{REDIS_PORT, text};
use tests::nodes::{STATEFUL, WITH_CONTAINERS, add_container, harden, nft, on_node, set, setting};
use tests::wait::wait_or_explain;
use tests::{Fixture, Setup, repetitions};

/// How long a host may take to refuse a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(700);

/// The job's IPv6 address.
fn address6(fixture: &Fixture, name: &str) -> SocketAddr {
    let jobs = fixture.lab.jobs("A").unwrap_or_else(|error| panic!("{error:#}"));
    let job = jobs.into_iter().find(|job| job.name == name).expect("it is listed");
    SocketAddr::new(job.address6.expect("the lab has IPv6").into(), REDIS_PORT)
}

#[test]
fn connections_survive_behind_a_firewall_that_forwards_nothing() {
    let fixture = Fixture::new();
    for node in ["A", "B"] {
        harden(&fixture, node, STATEFUL);
    }
    let server = fixture.serve_redis();
    let mut counters = [server, address6(&fixture, "redis")].map(|server| Counter::new(&fixture, server));
    fixture.back_and_forth("redis", repetitions(1, 3), |_| {
        for counter in &mut counters {
            counter.steps(50);
        }
        // A new client has to find the address, too.
        Counter::new(&fixture, server).steps(1);
    });
    for node in ["A", "B"] {
        let rules = on_node(&fixture, node, &["nft", "list", "ruleset"]);
        assert!(rules.contains("counter packets 0 bytes 0 drop"), "{rules}");
        assert_eq!(
            ["ipv4/ip_forward", "ipv6/conf/all/forwarding"].map(|name| setting(&fixture, node, name)),
            ["0", "0"]
        );
    }
}

#[test]
fn a_connection_survives_an_uplink_flap_and_flushed_routes() {
    let fixture = Fixture::new();
    for node in ["A", "B"] {
        harden(&fixture, node, STATEFUL);
    }
    let server = fixture.serve_redis();
    let mut counter = Counter::new(&fixture, server);
    counter.steps(1);
    let down_and_up = |node| {
        on_node(&fixture, node, &["ip", "link", "set", "eth0", "down"]);
        on_node(&fixture, node, &["ip", "link", "set", "eth0", "up"]);
    };
    down_and_up("A");
    counter.steps(10);
    // A network manager removes routes and qdiscs that it didn't create.
    on_node(&fixture, "A", &["ip", "route", "flush", "proto", "static"]);
    on_node(&fixture, "A", &["tc", "qdisc", "del", "dev", "eth0", "clsact"]);
    counter.steps(10);
    set(&fixture, "A", "ipv4/conf/lo/forwarding", "0");
    counter.steps(10);
    fixture.move_job("redis", "A", "B");
    // Pin the client's neighbour entry to the old node, as if it had missed the gratuitous ARP.
    let address = server.ip().to_string();
    let link = fixture.lab.namespace("A").expect("the node").run(|| Netlink::open()?.link("eth0"));
    let hardware = link.expect("the uplink").ethernet.expect("it is one of Ethernet");
    let hardware = hardware.map(|byte| format!("{byte:02x}")).join(":");
    let via_a = ["ip", "neigh", "replace", &address, "lladdr", &hardware, "dev", "eth0", "nud", "permanent"];
    assert!(fixture.start_in_client(&via_a).output().status.success());
    counter.steps(10);
    down_and_up("A");
    counter.steps(10);
    on_node(&fixture, "A", &["ip", "route", "flush", "proto", "static"]);
    counter.steps(10);
}

#[test]
fn network_settings_are_restored_after_the_last_job() {
    let fixture = Fixture::new();
    let state = |node| {
        let programs = on_node(&fixture, node, &["tc", "qdisc", "show", "dev", "eth0"]);
        let settings = ["ipv4/conf/lo/forwarding", "ipv6/conf/lo/forwarding", "ipv6/conf/eth0/accept_ra"];
        (programs, settings.map(|name| setting(&fixture, node, name)))
    };
    for node in ["A", "B"] {
        harden(&fixture, node, STATEFUL);
    }
    let before = ["A", "B"].map(state);
    let _ = fixture.serve_redis();
    fixture.move_job("redis", "A", "B");
    assert_ne!(["A", "B"].map(state), before);
    let _ = fixture.migd_output("A", &["kill", "redis"]);
    let differs = || format!("{before:?} became {:?}\n{}", ["A", "B"].map(state), fixture.state_logs());
    wait_or_explain(differs, || ["A", "B"].map(state) == before);
}

#[test]
fn clients_on_a_node_and_in_its_containers_keep_their_connections() {
    let fixture = Fixture::new();
    harden(&fixture, "A", WITH_CONTAINERS);
    harden(&fixture, "B", STATEFUL);
    nft(&fixture, "A", "add rule ip filter INPUT iifname eth0 ip saddr != 10.77.0.0/16 tcp dport 6379 accept");
    let container = add_container(&fixture, "A");
    set(&fixture, "A", "ipv4/ip_forward", "1");
    let server = fixture.serve_redis();
    let clients = [fixture.lab.namespace("A").expect("the node"), container];
    let connect = |client: &NetNamespace| client.run(|| TcpStream::connect(server)).expect("it serves");
    let mut counters = clients.each_ref().map(|client| Counter::over(connect(client)));
    fixture.back_and_forth("redis", repetitions(1, 3), |_| {
        for (counter, client) in counters.iter_mut().zip(&clients) {
            counter.steps(50);
            Counter::over(connect(client)).steps(1);
        }
    });
    let rules = on_node(&fixture, "A", &["nft", "list", "ruleset"]);
    assert_eq!(rules.matches("counter packets 0 bytes 0 drop").count(), 2, "{rules}");
}

/// The rules that the manual recommends for such a firewall.
const ALLOW_JOBS: &str = "
add rule inet stateful forward iifname \"mig*\" accept
add rule inet stateful forward oifname \"mig*\" accept";

#[test]
fn a_migration_to_a_node_whose_firewall_blocks_jobs_is_refused() {
    let fixture = Setup::default().daemon_arguments("--firewall respect").up();
    let server = fixture.serve_redis();
    let mut counter = Counter::new(&fixture, server);
    harden(&fixture, "B", STATEFUL);
    let refused = fixture.try_migd("A", &["move", "redis", "B"]);
    let message = text(&refused.stderr);
    assert!(message.contains("of chain forward in table inet stateful drops packets of jobs"), "{message}");
    assert!(message.contains("nft 'insert rule inet stateful forward iifname \"mig*\" accept'"), "{message}");
    counter.steps(50);
    nft(&fixture, "B", ALLOW_JOBS);
    fixture.back_and_forth("redis", 1, |_| counter.steps(50));
}

#[test]
fn a_respected_firewall_sees_the_packets_of_jobs_and_nothing_else_is_forwarded() {
    let fixture = Setup::default().daemon_arguments("--firewall respect").up();
    for node in ["A", "B"] {
        harden(&fixture, node, STATEFUL);
        nft(&fixture, node, ALLOW_JOBS);
    }
    let server = fixture.serve_redis();
    let mut counters = [server, address6(&fixture, "redis")].map(|server| Counter::new(&fixture, server));
    fixture.back_and_forth("redis", 2, |_| {
        for counter in &mut counters {
            counter.steps(50);
        }
    });
    nft(&fixture, "A", "insert rule inet stateful forward tcp dport 6379 counter drop");
    assert!(fixture.connect(server).is_err(), "the firewall was bypassed");
    nft(&fixture, "A", "flush chain inet stateful forward");
    let examined = fixture.try_migd("A", &["doctor", "--json"]);
    let report: api::DoctorReport = serde_json::from_slice(&examined.stdout).expect("a report");
    let is_it = |finding: &&api::Finding| finding.what.contains("policy of chain forward in table inet stateful");
    let finding = report.findings.iter().find(is_it).unwrap_or_else(|| panic!("{report:?}"));
    let remedy = finding.remedy.split(" (").next().expect("the first part");
    on_node(&fixture, "A", &["sh", "-c", remedy]);
    assert!(fixture.connect(server).is_ok(), "the remedy didn't help: {remedy}");

    // Route another address through node A. Its firewall would allow that, but the node must not act as a router.
    nft(&fixture, "A", "flush ruleset");
    let elsewhere = ["ip", "route", "add", "198.51.100.1", "via", "10.99.0.2"];
    on_node(&fixture, "A", &elsewhere);
    on_node(&fixture, "B", &["ip", "addr", "add", "198.51.100.1/32", "dev", "lo"]);
    let via_a = ["ip", "route", "add", "198.51.100.1", "via", "10.99.0.1"];
    assert!(fixture.start_in_client(&via_a).output().status.success());
    let refused =
        || fixture.client().run(|| TcpStream::connect_timeout(&"198.51.100.1:9".parse().unwrap(), CONNECT_TIMEOUT));
    assert_eq!(refused().expect_err("the port is closed").kind(), ErrorKind::TimedOut);
    set(&fixture, "A", "ipv4/ip_forward", "1");
    // Once the administrator enables forwarding, the SYN reaches node B, which refuses it.
    wait_or_explain(
        || "not forwarded".into(),
        || refused().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused),
    );
}

#[test]
fn a_restarted_daemon_applies_a_new_firewall_mode_to_running_jobs() {
    let mut fixture = Fixture::new();
    harden(&fixture, "A", STATEFUL);
    let settings = ["ipv4/ip_forward", "ipv4/conf/eth0/forwarding", "ipv6/conf/all/forwarding"];
    let forwards = |fixture: &Fixture| settings.map(|name| setting(fixture, "A", name));
    let server = fixture.serve_redis();
    let mut counter = Counter::new(&fixture, server);
    fixture.lab.kill_daemon("A").expect("it runs");
    {
        let _respects = Respecting::start(&fixture);
        wait_or_explain(|| "not respected".into(), || forwards(&fixture) == ["0", "1", "1"]);
        assert!(fixture.connect(server).is_err(), "the firewall was bypassed");
        nft(&fixture, "A", ALLOW_JOBS);
        counter.steps(10);
    }
    nft(&fixture, "A", "flush chain inet stateful forward");
    fixture.lab.restart_daemon("A").expect("it starts");
    wait_or_explain(|| "still respected".into(), || forwards(&fixture) == ["0", "0", "0"]);
    counter.steps(10);
    Counter::new(&fixture, server).steps(1);
}

/// Node A's daemon, started with `--firewall respect`.
struct Respecting(Child);

impl Respecting {
    fn start(fixture: &Fixture) -> Respecting {
        let state = fixture.lab.names().state("A");
        let mut command = Command::new(tests::fixture::binary());
        command.args(["daemon", "--name", "A", "--listen", "10.99.0.1:7700", "--uplink", "eth0", "--create"]);
        command.args(["--firewall", "respect", "--state"]).arg(state).stderr(Stdio::null());
        let child = fixture.lab.namespace("A").expect("the node").run(|| command.spawn());
        Respecting(child.expect("it starts"))
    }
}

impl Drop for Respecting {
    fn drop(&mut self) {
        // Both fail only if it has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
