//! Clusters that are too large for each node to ping all others. `make many-nodes` runs these tests.

use std::fs;
use std::thread::sleep;
use std::time::{Duration, Instant};

use lab::{Network, Spec};
use tests::figures::sample;
use tests::fixture::{binary, text};
use tests::wait::wait_until;
use tests::{Fixture, Setup};

/// The size of the lab with which the large one is compared.
const SMALL: usize = 10;
/// The size of the labs in which nodes fail. Up to 17 nodes all ping each other.
const LARGE: usize = 20;
/// The clock ticks per second in /proc.
const USER_HZ: f64 = 100.0;

fn setting(name: &str, default: usize) -> usize {
    std::env::var(name).ok().and_then(|value| value.parse().ok()).unwrap_or(default)
}

fn spec(nodes: usize) -> Spec {
    Spec { nodes, binary: binary(), ..Spec::new("").expect("a specification") }
}

fn names(fixture: &Fixture) -> Vec<String> {
    fixture.lab.layout().nodes.iter().map(|node| node.name.clone()).collect()
}

fn read(pid: u32, file: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/{file}")).expect("the daemon runs")
}

fn numbers(text: &str) -> Vec<f64> {
    text.split_whitespace().map(|word| word.parse().unwrap_or(0.0)).collect()
}

/// A daemon's CPU time in seconds, and the bytes that its node has sent and received.
fn counters(pid: u32) -> [f64; 2] {
    let stat = numbers(read(pid, "stat").rsplit_once(')').expect("a command name").1);
    let uplink = numbers(read(pid, "net/dev").split_once("eth0:").expect("an uplink").1);
    [(stat[11] + stat[12]) / USER_HZ, uplink[0] + uplink[8]]
}

fn resident_megabytes(pid: u32) -> f64 {
    numbers(read(pid, "status").split_once("VmRSS:").expect("a resident set").1)[0] * 1024.0 / 1e6
}

/// The established IPv4 connections on a daemon's node.
fn connections(pid: u32) -> usize {
    read(pid, "net/tcp").lines().filter(|line| line.split_whitespace().nth(3) == Some("01")).count()
}

/// Prints the costs of idle daemons, and returns the median and the greatest traffic of those without the store.
fn measure(nodes: usize, jobs: usize) -> [f64; 2] {
    let began = Instant::now();
    let fixture = Setup::of(spec(nodes)).up();
    let (names, lab_time) = (names(&fixture), began.elapsed());
    for (number, node) in names.iter().cycle().take(jobs).enumerate() {
        let _ = fixture.run(node, &format!("job-{number}"), &["sleep", "100000"]);
    }
    let jobs_time = began.elapsed() - lab_time;
    println!("\n{nodes} nodes (up in {lab_time:.0?}), {jobs} jobs (started in {jobs_time:.0?})");
    // Each node probes two links per second, and closes the connections for that after 15 s.
    sleep((Duration::from_millis(600) * nodes as u32).saturating_sub(jobs_time) + Duration::from_secs(20));
    let pids: Vec<_> = names.iter().map(|node| fixture.daemon(node)).collect();
    let before: Vec<_> = pids.iter().map(|pid| (counters(*pid), Instant::now())).collect();
    sleep(Duration::from_secs(setting("SAMPLE_SECONDS", 60) as u64));
    let costs = |(pid, ([cpu, bytes], since)): (&u32, ([f64; 2], Instant))| {
        let ([cpu_now, bytes_now], seconds) = (counters(*pid), since.elapsed().as_secs_f64());
        let (cpu_percent, kilobytes) = ((cpu_now - cpu) * 100.0 / seconds, (bytes_now - bytes) / 1e3 / seconds);
        [cpu_percent, resident_megabytes(*pid), kilobytes, connections(*pid) as f64]
    };
    let costs: Vec<_> = pids.iter().zip(before).map(costs).collect();
    let ranked = |rank: usize| -> [f64; 4] {
        std::array::from_fn(|column| {
            let mut values: Vec<_> = costs[1..].iter().map(|costs| costs[column]).collect();
            values.sort_by(f64::total_cmp);
            values[rank]
        })
    };
    let (median, worst) = (ranked((nodes - 1) / 2), ranked(nodes - 2));
    println!("{:<14}{:>8}{:>12}{:>14}{:>13}", "daemon", "CPU %", "memory MB", "traffic kB/s", "connections");
    for (name, [cpu, memory, traffic, connections]) in
        [("median", median), ("worst", worst), ("store's node", costs[0])]
    {
        println!("{name:<14}{cpu:>8.2}{memory:>12.1}{traffic:>14.1}{connections:>13}");
    }
    for (daemon, costs) in [("Median daemon of", median), ("Serving the store to", costs[0])] {
        for (title, value) in ["CPU, %", "resident memory, MB", "traffic, kB/s"].into_iter().zip(costs) {
            sample(&format!("{daemon} {nodes}: {title}"), value);
        }
    }
    assert_eq!(fixture.lab.jobs(&names[1]).expect("a list").len(), jobs);
    [median[2], worst[2]]
}

#[test]
#[ignore = "benchmark: make many-nodes"]
fn bench_idle_daemons() {
    let (nodes, jobs) = (setting("NODES", 100), setting("JOBS", 1000));
    assert!(nodes > 1, "NODES must be at least 2");
    let (small, large) = (measure(SMALL, jobs * SMALL / nodes), measure(nodes, jobs));
    let [median, worst] = [0, 1].map(|rank| large[rank] / small[rank]);
    println!("\ntraffic with {nodes} nodes relative to {SMALL}: median {median:.2}, worst {worst:.2}");
}

/// The nodes that `observer` takes to be down. `migd ps` names them without asking them.
fn down(fixture: &Fixture, observer: &str) -> Vec<String> {
    let warnings = text(&fixture.try_migd(observer, &["ps"]).stderr);
    let name = |line: &str| Some(line.split_once(" has not responded for")?.0.rsplit(' ').next()?.to_owned());
    warnings.lines().filter_map(name).collect()
}

#[test]
#[ignore = "slow: starts 20 nodes"]
fn failures_are_noticed_without_pinging_all_nodes() {
    let mut fixture = Setup::of(spec(LARGE)).up();
    let daemon = fixture.daemon("K");
    wait_until("K has connections to few nodes", || connections(daemon) < LARGE);
    assert!(!fixture.state_logs().contains("the node does not respond"));

    // The node list is read only after a change.
    let _ = fixture.migd_output("B", &["drain", "S"]);
    fixture.lab.kill_daemon("T").expect("T stops");
    let began = Instant::now();
    for observer in ["A", "K", "S"] {
        wait_until("T counts as down", || down(&fixture, observer) == ["T"]);
    }
    println!("\nof {LARGE} nodes, a dead one counts as down after {:.0?}", began.elapsed());
    fixture.lab.restart_daemon("T").expect("T starts");
    wait_until("T counts as up", || down(&fixture, "K").is_empty());

    fixture.lab.kill_daemon("T").expect("T stops");
    let _ = fixture.migd_output("B", &["node", "forget", "T"]);
    wait_until("K has forgotten T", || {
        !fs::read_to_string(fixture.lab.names().state("K").join("cluster.json"))
            .expect("a file")
            .contains("10.99.0.20:")
    });
}

#[test]
#[ignore = "slow: starts 20 nodes"]
fn a_large_cluster_replaces_its_carrier() {
    // Nodes alternate between the subnets, and the client shares one with A, C and E.
    let mut fixture = Setup::of(Spec { subnets: 2, ..spec(LARGE) }).up();
    let _ = fixture.run("T", "web", &["python3", "-m", "http.server", "80"]);
    let job = fixture.lab.jobs("T").expect("a list").remove(0);
    fixture.wait_until_it_serves("web", (job.address, 80).into());
    let carries = |fixture: &Fixture, node: &str| {
        fixture.sh(node, "ip -4 neighbour show proxy").contains(&format!("{} ", job.address))
    };
    wait_until("only A carries", || carries(&fixture, "A") && !carries(&fixture, "C"));
    fixture.lab.kill_daemon("A").expect("A stops");
    let began = Instant::now();
    wait_until("C carries", || carries(&fixture, "C"));
    println!("\nof {LARGE} nodes, the next carrier takes over after {:.0?}", began.elapsed());
    assert!(!carries(&fixture, "E"));
}

#[test]
#[ignore = "slow: starts 20 nodes"]
fn jobs_migrate_in_a_large_cloud() {
    let fixture = Setup::of(spec(LARGE)).network(Network::Cloud).up();
    let server = fixture.serve("web", &["python3", "-m", "http.server", "80"], 80);
    for (from, to) in [("A", "T"), ("T", "K")] {
        fixture.move_job("web", from, to);
        fixture.wait_until_it_serves("web", server);
    }
}
