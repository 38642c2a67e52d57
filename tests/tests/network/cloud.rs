//! Networks that are not one Ethernet with a route to the jobs: clouds, filtering switches, and ranges of a LAN.
//!
//! `make cloud` also runs the ignored tests.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use api::{DoctorReport, NodeRoute, NodeView};
use lab::{Network, Spec, require};
use tests::counter::Counter;
use tests::fixture::{REDIS, REDIS_PORT, binary, text};
use tests::load::{self, Load};
use tests::nodes::{STATEFUL, harden, nft};
use tests::programs::python_echo;
use tests::{Fixture, Setup};

/// Makes the entry hook fail while the file `broken` is beside the script.
const BREAKABLE_HOOK: &str =
    r#"[ "$1 $2" = 'lab route' ] && [ -e "$(dirname "$0")/broken" ] && { echo 'access denied' >&2; exit 7; }"#;
/// Removes the daemons' entry hook.
const NO_HOOK: &str = r#"for word; do shift; case $word in --entry-hook=*) ;; *) set -- "$@" "$word" ;; esac; done"#;

fn spec(nodes: usize) -> Spec {
    Spec { nodes, ..Spec::new("test").expect("this program has a path") }
}

/// A cloud whose nodes run `script` before each `migd` command.
fn cloud(spec: Spec, script: &str) -> Fixture {
    Setup::of(spec).script(script).network(Network::Cloud).up()
}

/// Runs `migd`, and returns whether it succeeded and its standard error.
fn try_migd(fixture: &Fixture, node: &str, arguments: &[&str]) -> (bool, String) {
    let output = fixture.try_migd(node, arguments);
    (output.status.success(), text(&output.stderr))
}

#[track_caller]
fn assert_refused(fixture: &Fixture, node: &str, arguments: &[&str], words: &str) {
    let (succeeded, message) = try_migd(fixture, node, arguments);
    assert!(!succeeded && message.contains(words), "{arguments:?}: {message}");
}

/// The findings of `migd doctor`, one on each line.
fn findings(fixture: &Fixture, node: &str) -> String {
    let output = fixture.try_migd(node, &["doctor", "--json"]);
    let report: DoctorReport = serde_json::from_slice(&output.stdout).expect("a report");
    report.findings.iter().map(|finding| format!("{}\n", finding.what)).collect()
}

fn path(fixture: &Fixture, from: &str, to: &str) -> Option<NodeRoute> {
    let nodes: Vec<NodeView> = serde_json::from_str(&fixture.migd_output(from, &["nodes", "--json"])).expect("nodes");
    nodes.into_iter().find(|node| node.name == to)?.way
}

/// Starts a redis, and returns its IPv4 and its IPv6 address once the client reaches it.
fn serve_redis(fixture: &Fixture, node: &str, name: &str) -> [SocketAddr; 2] {
    let job = fixture.run(node, name, &REDIS);
    let addresses = [IpAddr::V4(job.address), job.address6.expect("the lab has IPv6").into()];
    let servers = addresses.map(|address| SocketAddr::new(address, REDIS_PORT));
    servers.iter().for_each(|server| fixture.wait_until_it_serves(name, *server));
    servers
}

/// Opens a counting connection from each of these members to each server.
fn counters(fixture: &Fixture, members: &[&str], servers: &[SocketAddr]) -> Vec<Counter> {
    let connect = |member: &str, server: &SocketAddr| {
        let namespace = fixture.lab.namespace(member).expect("the member");
        let stream = namespace.run(|| TcpStream::connect_timeout(server, Duration::from_secs(20)));
        Counter::over(stream.unwrap_or_else(|error| panic!("{member} to {server}: {error}\n{}", fixture.state_logs())))
    };
    members.iter().flat_map(|member| servers.iter().map(|server| connect(member, server))).collect()
}

fn step(counters: &mut [Counter]) {
    for counter in counters {
        counter.steps(10);
        counter.echo(20_000).expect("full-sized packets pass");
    }
}

#[test]
fn the_entry_role_moves_at_a_drain_and_connections_survive_the_reboot() {
    let mut fixture = cloud(spec(2), BREAKABLE_HOOK);
    let servers = serve_redis(&fixture, "A", "redis");
    let mut outside = counters(&fixture, &["client1"], &servers);
    let mut on_entry_node = counters(&fixture, &["A"], &servers);
    // The first migration must not depend on the periodic probes.
    fixture.move_job("redis", "A", "B");
    // These packets must not lower the path MTU for the packets that node A forwards.
    step(&mut on_entry_node);
    step(&mut outside);
    step(&mut counters(&fixture, &["A", "B"], &servers));
    assert_eq!(path(&fixture, "A", "B"), Some(NodeRoute::Tunnel));
    fixture.move_job("redis", "B", "A");

    std::fs::write(fixture.path("broken"), "").expect("the test's directory");
    assert_refused(&fixture, "A", &["drain", "A"], "the entry hook failed on node B: exit status: 7: access denied");
    assert!(findings(&fixture, "B").contains("the entry hook of node B failed"));
    assert_eq!(fixture.migd_output("A", &["undrain", "A"]), "node A was not drained\n");
    std::fs::remove_file(fixture.path("broken")).expect("it exists");

    let (succeeded, notes) = try_migd(&fixture, "A", &["drain", "A"]);
    assert!(succeeded && notes.contains("node B is now the entry node"), "{notes}");
    assert_eq!(fixture.lab.routed_to().as_deref(), Some("B"));
    step(&mut outside);
    fixture.reboot("A");
    let _ = fixture.migd_output("A", &["undrain", "A"]);
    fixture.move_job("redis", "B", "A");
    step(&mut outside);
    let found = findings(&fixture, "B");
    assert!(!found.contains("entry") && !found.contains("tunnel"), "{found}");
}

#[test]
fn a_range_of_the_lan_is_checked_used_and_removed() {
    let mut fixture = Setup::of(spec(2)).network(Network::Lan).up();
    let ethernet = fixture.sh("client1", "ip -br link show eth0 | awk '{ printf $3 }'");
    let conflict = format!("10.99.0.101 belongs to the host with the MAC address {ethernet}");
    assert_refused(&fixture, "A", &["addr", "add", "10.99.0.96/27"], &conflict);
    let (migd, state) = (binary(), fixture.path("state"));
    let options = "--listen 10.99.0.2:7900 --uplink eth0 --create --prefix 10.99.0.96/27";
    let created = fixture.try_sh("B", &format!("timeout 60 {} daemon --state {state} {options}", migd.display()));
    assert!(text(&created.stderr).contains(&conflict), "{created:?}");

    assert_refused(&fixture, "A", &["addr", "rm", "10.77.0.0/16"], "only IPv4 prefix");
    let _ = fixture.migd_output("A", &["addr", "add", "10.99.0.64/27"]);
    let _ = fixture.migd_output("B", &["addr", "reserve", "old", "10.77.0.9"]);
    assert_refused(&fixture, "A", &["addr", "rm", "10.77.0.0/16"], "migd addr release old");
    let _ = fixture.migd_output("B", &["addr", "release", "old"]);
    let _ = fixture.migd_output("A", &["addr", "rm", "10.77.0.0/16"]);
    // Node A's options still name the prefix.
    fixture.lab.kill_daemon("A").expect("it was running");
    fixture.lab.restart_daemon("A").expect("it starts");
    fixture.wait_until("node A has joined", || try_migd(&fixture, "A", &["addr", "check"]).0);

    // A host that has appeared since.
    fixture.sh("client1", "ip address add 10.99.0.65/24 dev eth0");
    let server = SocketAddr::from((fixture.run("B", "redis", &REDIS).address, REDIS_PORT));
    assert_eq!(server.ip().to_string(), "10.99.0.66");
    fixture.wait_until_it_serves("redis", server);
    let mut counters = counters(&fixture, &["client1"], &[server]);
    fixture.move_job("redis", "B", "A");
    step(&mut counters);
    assert_eq!(path(&fixture, "A", "B"), Some(NodeRoute::Link));
}

/// Runs the hooks of packaging/hooks in a lab's client, whose network has nothing but the lab, against mocks.
#[test]
fn the_providers_hooks_make_the_documented_requests() {
    for program in ["curl", "jq"] {
        require(program, program).unwrap_or_else(|error| panic!("{error:#}"));
    }
    let fixture = Setup::of(spec(1)).network(Network::Lan).up();
    let checkout = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
    fixture
        .sh("client1", &format!("python3 {checkout}/tests/hooks.py {checkout}/packaging/hooks {}", fixture.path("")));
}

#[test]
#[ignore = "slow: waits for probes and timeouts"]
fn without_a_hook_nodes_follow_the_route_table() {
    let mut fixture = cloud(spec(3), NO_HOOK);
    let servers = serve_redis(&fixture, "C", "redis");
    let mut counters = counters(&fixture, &["client1", "B"], &servers);
    fixture.lab.route_to("B").expect("a cloud");
    step(&mut counters);
    let (_, notes) = try_migd(&fixture, "A", &["drain", "--dry-run", "B"]);
    assert!(notes.contains("node B is the entry node, and no other node"), "{notes}");
    assert!(findings(&fixture, "A").contains("no other node has an entry hook"));
    fixture.lab.kill_daemon("C").expect("it was running");
    step(&mut counters);
    fixture.lab.restart_daemon("C").expect("it starts");
    step(&mut counters);

    nft(
        &fixture,
        "A",
        "table inet closed { chain input { type filter hook input priority 0; udp dport 7700 drop; }; }",
    );
    fixture.wait_until("the tunnel is reported", || findings(&fixture, "C").contains("tunnel to node A is blocked"));
    assert_refused(&fixture, "C", &["move", "redis", "A"], "the tunnel to node A is blocked");
    step(&mut counters);
}

#[test]
#[ignore = "slow: waits for probes and timeouts"]
fn a_node_behind_a_filtering_port_uses_the_tunnel() {
    let fixture = Setup::of(spec(3)).up();
    let servers = serve_redis(&fixture, "B", "redis");
    let mut counters = counters(&fixture, &["client1", "C"], &servers[..1]);
    // Port security on the switch: node A may send from its own address only.
    let port_security = "table netdev port { chain A { type filter hook ingress device A priority 0; \
                         ip saddr != 10.99.0.1 drop; arp saddr ip != 10.99.0.1 drop; }; }";
    nft(&fixture, "switch", port_security);
    for node in ["B", "C"] {
        let _ = findings(&fixture, node);
    }
    let paths = || [path(&fixture, "A", "B"), path(&fixture, "B", "C")];
    assert_eq!(paths(), [Some(NodeRoute::Tunnel), Some(NodeRoute::Link)]);
    for (from, to) in [("B", "A"), ("A", "C"), ("C", "A")] {
        fixture.move_job("redis", from, to);
        step(&mut counters);
    }
    nft(&fixture, "switch", "delete table netdev port");
    for node in ["B", "C"] {
        let _ = findings(&fixture, node);
    }
    assert_eq!(paths(), [Some(NodeRoute::Link); 2]);
    step(&mut counters);
}

#[test]
#[ignore = "slow: waits for probes and timeouts"]
fn the_entry_role_moves_when_its_node_fails_with_the_store() {
    let mut fixture = cloud(Spec { clients: 2, subnets: 2, ..spec(3) }, "");
    let servers = [serve_redis(&fixture, "B", "one"), serve_redis(&fixture, "C", "two")].concat();
    let mut counters = counters(&fixture, &["client1", "client2"], &servers);
    step(&mut counters);
    fixture.sh("A", "ip link set eth0 down");
    let began = Instant::now();
    step(&mut counters);
    eprintln!("clients waited {:.1} s for another entry node", began.elapsed().as_secs_f64());
    assert_eq!(fixture.lab.routed_to().as_deref(), Some("B"));
    // The former entry node comes back with its claim, which is superseded.
    fixture.reboot("A");
    fixture.wait_until("the job has moved", || try_migd(&fixture, "C", &["move", "two", "A"]).0);
    step(&mut counters);
    assert_eq!(fixture.lab.routed_to().as_deref(), Some("B"));
}

#[test]
#[ignore = "slow: takes minutes"]
fn every_node_is_drained_and_rebooted_under_load() {
    const ECHO_PORT: u16 = 9000;
    const NODES: [&str; 3] = ["A", "B", "C"];
    let mut fixture = Setup::of(spec(NODES.len())).network(Network::Cloud).up();
    NODES.iter().for_each(|node| harden(&fixture, node, STATEFUL));
    let script = python_echo(&fixture);
    let echo = fixture.serve("echo", &["python3", &script, &ECHO_PORT.to_string()], ECHO_PORT);
    let mut load = Load::start(|| fixture.client(), 2, move |number, shared| load::echo(echo, number + 1, shared));
    for node in NODES {
        let servers = serve_redis(&fixture, node, &format!("redis-{node}"));
        let work = move |number, shared: &_| load::redis(servers[usize::from(number == 1)], number + 1, shared);
        load = load.and(Load::start(|| fixture.client(), 2, work));
    }
    let mut entry_nodes = 0;
    for node in NODES.repeat(2) {
        entry_nodes += usize::from(fixture.lab.routed_to().as_deref() == Some(node));
        let _ = fixture.migd_output(node, &["drain", node]);
        assert_ne!(fixture.lab.routed_to().as_deref(), Some(node));
        load.must_progress();
        fixture.reboot(node);
        harden(&fixture, node, STATEFUL);
        fixture.wait_until("the node takes jobs", || try_migd(&fixture, node, &["undrain", node]).0);
        load.must_progress();
    }
    let steps = load.stop().unwrap_or_else(|error| panic!("{error}\n{}", fixture.state_logs()));
    eprintln!("8 connections made {steps} verified steps; the drained node was the entry node {entry_nodes} times");
}
