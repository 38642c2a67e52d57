//! Migration between subnets. The router drops packets with unexpected source addresses, and expects all jobs'
//! addresses in the first subnet.

use std::net::{IpAddr, SocketAddr, TcpStream};
use std::time::Instant;

use api::{DoctorReport, NodeRoute, NodeView};
use lab::{Spec, require};
use tests::counter::Counter;
use tests::fixture::{REDIS, REDIS_PORT, text};
use tests::load::{Load, echo};
use tests::nodes::{STATEFUL, harden, nft, on_node};
use tests::programs::python_echo;
use tests::wait::{TIMEOUT, wait_or_explain};
use tests::{Fixture, Setup};

/// Strict reverse path filtering for IPv6, which has no rp_filter sysctl.
const STRICT6: &str = "
table ip6 reverse {
    chain prerouting {
        type filter hook prerouting priority raw;
        ip6 saddr != { ::, fe80::/10 } ip6 daddr != ff02::1 fib saddr . iif oif missing counter drop
    }
}";

/// The rules that the manual recommends for such a firewall. They come first: a node that forwards packets to another
/// link sees only one direction of some connections, and conntrack considers those invalid.
const ALLOW_JOBS: &str = "
insert rule inet stateful forward iifname \"mig*\" accept
insert rule inet stateful forward oifname \"mig*\" accept";

/// Nodes A and C with client1 in the first subnet, B and D with client2 in the other.
fn two_subnets(nodes: usize, arguments: &str) -> Fixture {
    let spec = Spec { nodes, clients: 2, subnets: 2, ..Spec::new("test").expect("this program has a path") };
    let fixture = Setup::of(spec).daemon_arguments(arguments).up();
    nft(&fixture, "router", STRICT6);
    fixture
}

/// The job's addresses, once it listens on both.
fn servers(fixture: &Fixture, name: &str) -> [SocketAddr; 2] {
    let jobs = fixture.lab.jobs("A").unwrap_or_else(|error| panic!("{error:#}"));
    let job = jobs.into_iter().find(|job| job.name == name).expect("it is listed");
    [IpAddr::V4(job.address), job.address6.expect("the lab has IPv6").into()].map(|ip| {
        let server = SocketAddr::new(ip, REDIS_PORT);
        fixture.wait_until_it_serves(name, server);
        server
    })
}

/// Opens a counting connection from a client to each address.
fn counters(fixture: &Fixture, client: &str, servers: [SocketAddr; 2]) -> [Counter; 2] {
    let client = fixture.lab.namespace(client).expect("the client");
    servers.map(|server| {
        let stream = client.run(|| TcpStream::connect_timeout(&server, TIMEOUT));
        Counter::over(stream.unwrap_or_else(|error| panic!("{server}: {error}\n{}", fixture.state_logs())))
    })
}

fn follows_into_the_other_subnet_and_back(fixture: &Fixture) {
    let _ = fixture.serve_redis();
    let servers = servers(fixture, "redis");
    let mut counters: Vec<_> =
        ["client1", "client2"].into_iter().flat_map(|client| self::counters(fixture, client, servers)).collect();
    fixture.back_and_forth("redis", 2, |_| {
        for counter in &mut counters {
            counter.steps(50);
        }
        for client in ["client1", "client2"] {
            self::counters(fixture, client, servers).iter_mut().for_each(|counter| counter.steps(1));
        }
    });
    let dropped = on_node(fixture, "router", &["nft", "list", "ruleset"]);
    assert!(dropped.contains("counter packets 0 bytes 0 drop"), "{dropped}");
}

#[test]
fn connections_follow_a_job_into_another_subnet_past_firewalls() {
    let fixture = two_subnets(2, "");
    for node in ["A", "B"] {
        harden(&fixture, node, STATEFUL);
    }
    follows_into_the_other_subnet_and_back(&fixture);
}

#[test]
fn connections_follow_a_job_into_another_subnet_through_the_kernels_forwarding() {
    let fixture = two_subnets(2, "--firewall respect");
    for node in ["A", "B"] {
        harden(&fixture, node, STATEFUL);
        nft(&fixture, node, ALLOW_JOBS);
    }
    follows_into_the_other_subnet_and_back(&fixture);
}

/// The nodes as one of them lists them.
fn nodes(fixture: &Fixture, at: &str) -> Vec<NodeView> {
    serde_json::from_str(&fixture.migd_output(at, &["nodes", "--json"])).expect("a list of nodes")
}

#[test]
#[ignore = "slow: waits for heartbeats"]
fn another_node_forwards_for_a_job_when_the_first_dies() {
    let mut fixture = two_subnets(4, "");
    let _ = fixture.run("B", "redis", &REDIS);
    let servers = servers(&fixture, "redis");
    let mut counters = counters(&fixture, "client1", servers);
    counters.iter_mut().for_each(|counter| counter.steps(10));
    let path = |node| nodes(&fixture, "A").into_iter().find(|other| other.name == node).and_then(|other| other.way);
    assert_eq!(["A", "B", "C"].map(path), [None, Some(NodeRoute::Tunnel), Some(NodeRoute::Link)]);
    // Simulate a power failure of node A, which also has the cluster store.
    on_node(&fixture, "A", &["ip", "link", "set", "eth0", "down"]);
    fixture.lab.kill_daemon("A").expect("it was running");
    let began = Instant::now();
    counters.iter_mut().for_each(|counter| counter.steps(10));
    eprintln!("clients waited {:.1} s for another node", began.elapsed().as_secs_f64());
    self::counters(&fixture, "client1", servers).iter_mut().for_each(|counter| counter.steps(1));
}

/// Lowers the MTU of the router's routes below that of the nodes' links.
fn lower_path_mtu(fixture: &Fixture, mtu: &str) {
    for (device, network) in [("eth0", "10.99.0.0/24"), ("eth1", "10.99.1.0/24")] {
        on_node(fixture, "router", &["ip", "route", "replace", network, "dev", device, "mtu", "lock", mtu]);
    }
}

#[test]
#[ignore = "slow: saturates the CPUs"]
fn large_packets_pass_after_the_path_mtu_shrinks() {
    const PORT: u16 = 9000;
    let fixture = two_subnets(2, "");
    let script = python_echo(&fixture);
    let server = fixture.serve("echo", &["python3", &script, &PORT.to_string()], PORT);
    let load = Load::start(|| fixture.client(), 2, move |number, shared| echo(server, number + 1, shared));
    load.must_progress();
    lower_path_mtu(&fixture, "1300");
    fixture.back_and_forth("echo", 1, |_| (0..20).for_each(|_| load.must_progress()));
    let mtu = || nodes(&fixture, "A").into_iter().find(|node| node.name == "B").and_then(|node| node.mtu);
    wait_or_explain(|| format!("{:?}", nodes(&fixture, "A")), || mtu() == Some(1300));
    // New connections start with packets that need no fragmentation.
    fixture.move_job("echo", "A", "B");
    load.must_progress();
    load.stop().unwrap_or_else(|error| panic!("{error}"));
}

#[test]
#[ignore = "slow: waits for probes to time out"]
fn a_blocked_tunnel_is_reported_and_prevents_migration() {
    let fixture = two_subnets(2, "");
    let server = fixture.serve_redis();
    let mut counter = Counter::new(&fixture, server);
    nft(
        &fixture,
        "B",
        "table inet closed { chain input { type filter hook input priority 0; udp dport 7700 drop; }; }",
    );
    let findings = |at: &str| {
        let output = fixture.try_migd(at, &["doctor", "--json"]);
        serde_json::from_slice::<DoctorReport>(&output.stdout).expect("a report").findings
    };
    let is_named = |at, node: &str| {
        let what = format!("the tunnel to node {node} is blocked");
        findings(at).iter().any(|finding| finding.what.contains(&what) && finding.remedy.contains("UDP port 7700"))
    };
    wait_or_explain(|| format!("{:#?}", findings("A")), || is_named("A", "B"));
    let refused = fixture.try_migd("A", &["move", "redis", "B"]);
    let message = text(&refused.stderr);
    assert!(!refused.status.success() && message.contains("the tunnel to node B is blocked"), "{message}");
    nft(&fixture, "B", "delete table inet closed");
    wait_or_explain(|| format!("{:#?}", findings("A")), || !is_named("A", "B"));
    fixture.move_job("redis", "A", "B");
    counter.steps(50);
}

#[test]
#[ignore = "slow: waits for the tunnel's removal"]
fn the_last_job_leaves_no_tunnel_behind() {
    for arguments in ["", "--firewall respect"] {
        let fixture = two_subnets(2, arguments);
        let state = |node| {
            let output = |argv: &[&str]| on_node(&fixture, node, argv);
            let links = output(&["ip", "-br", "link"])
                .lines()
                .map(|line| line.split(' ').next().unwrap().to_owned())
                .collect::<Vec<_>>();
            let rules = [output(&["ip", "rule"]), output(&["ip", "-6", "rule"])];
            let routes = [
                output(&["ip", "route", "show", "table", "all"]),
                output(&["ip", "-6", "route", "show", "table", "all"]),
            ];
            (links, rules, routes, output(&["tc", "qdisc", "show", "dev", "eth0"]))
        };
        let before = ["A", "B"].map(state);
        let _ = fixture.serve_redis();
        fixture.move_job("redis", "A", "B");
        let during = ["A", "B"].map(state);
        assert!(during.iter().all(|(links, ..)| links.contains(&"migtunnel".to_owned())), "{during:#?}");
        let _ = fixture.migd_output("A", &["kill", "redis"]);
        let differs = || format!("{before:#?} became {:#?}\n{}", ["A", "B"].map(state), fixture.state_logs());
        let has_file = |node: &str| fixture.lab.names().state(node).join("network.json").exists();
        wait_or_explain(differs, || ["A", "B"].map(state) == before && !has_file("A") && !has_file("B"));
    }
}

/// Starts BIRD with this configuration. It is killed when the lab is removed.
fn start_bird(fixture: &Fixture, member: &str, configuration: &str) {
    let [file, control, process] = ["conf", "ctl", "pid"].map(|kind| fixture.path(&format!("{member}.{kind}")));
    std::fs::write(&file, configuration).expect("the test's directory");
    on_node(fixture, member, &["bird", "-c", &file, "-s", &control, "-P", &process]);
}

/// The manual's BIRD configuration for a node of this subnet.
fn bird_of_node(subnet: usize, number: usize) -> String {
    format!(
        "router id 10.99.{subnet}.{number};
        protocol device {{ }}
        filter jobs {{ if krt_metric = 49 then accept; reject; }}
        protocol kernel jobs4 {{ learn; ipv4 {{ import filter jobs; export none; }}; }}
        protocol kernel jobs6 {{ learn; ipv6 {{ import filter jobs; export none; }}; }}
        protocol bgp upstream {{
          local as 64512;
          neighbor 10.99.{subnet}.254 as 64512;
          ipv4 {{ import none; export where source = RTS_INHERIT; next hop self; }};
          ipv6 {{ import none; export where source = RTS_INHERIT; next hop address fd99:0:0:{subnet}::{number}; }};
        }}"
    )
}

/// The manual's BIRD configuration for the router.
const BIRD_OF_ROUTER: &str = "router id 10.99.0.254;
    protocol device { }
    protocol kernel { ipv4 { import none; export where source = RTS_BGP; }; }
    protocol kernel { ipv6 { import none; export where source = RTS_BGP; }; }
    protocol direct { ipv4; ipv6; }
    template bgp migd {
      local as 64512;
      passive;
      ipv4 { import where net ~ [ 10.77.0.0/16{32,32} ]; export none; };
      ipv6 { import where net ~ [ fd77::/64{128,128} ]; export none; };
    }
    protocol bgp node_a from migd { neighbor 10.99.0.1 as 64512; }
    protocol bgp node_b from migd { neighbor 10.99.1.2 as 64512; }";

#[test]
fn routers_learn_from_the_nodes_where_a_job_is() {
    require("bird", "bird2").unwrap_or_else(|error| panic!("{error:#}"));
    let fixture = two_subnets(2, "--routing routed");
    start_bird(&fixture, "router", BIRD_OF_ROUTER);
    start_bird(&fixture, "A", &bird_of_node(0, 1));
    start_bird(&fixture, "B", &bird_of_node(1, 2));
    // The clients have only their default route.
    for client in ["client1", "client2"] {
        on_node(&fixture, client, &["ip", "route", "del", "10.77.0.0/16"]);
        on_node(&fixture, client, &["ip", "-6", "route", "del", "fd77::/64"]);
    }
    let _ = fixture.serve_redis();
    let servers = servers(&fixture, "redis");
    let device = || {
        let route = on_node(&fixture, "router", &["ip", "route", "get", &servers[0].ip().to_string()]);
        route.contains("dev eth1").then_some("B").or(route.contains("via 10.99.0.1 ").then_some("A"))
    };
    wait_or_explain(|| "the router has not learned the route".into(), || device() == Some("A"));
    let mut counters = counters(&fixture, "client2", servers);
    fixture.back_and_forth("redis", 2, |moved| {
        counters.iter_mut().for_each(|counter| counter.steps(50));
        wait_or_explain(|| "the router has not learned the new route".into(), || device() == Some(&moved.summary.to));
        self::counters(&fixture, "client1", servers).iter_mut().for_each(|counter| counter.steps(10));
    });
}
