//! Nodes are drained one after the other, while a client keeps a connection to each job.

use std::time::{Duration, Instant};

use api::{DrainReport, DrainState, JobView};
use tests::cli::streams;
use tests::counter::Counter;
use tests::fixture::{REDIS, REDIS_PORT};
use tests::load::redis;
use tests::python::Python;
use tests::wait::TIMEOUT;
use tests::{Fixture, Load};

const NODES: [&str; 3] = ["A", "B", "C"];

fn jobs(fixture: &Fixture) -> Vec<JobView> {
    fixture.lab.jobs("A").unwrap_or_else(|error| panic!("{error:#}"))
}

#[test]
fn connections_outlive_a_round_of_drains() {
    let fixture = Fixture::with_nodes(3);
    let names = ["one", "two", "three", "four"];
    let servers = names.map(|name| fixture.serve(name, &REDIS, REDIS_PORT));
    let load =
        move |number, shared: &_| redis(servers[usize::try_from(number).expect("one of four")], number + 1, shared);
    let load = Load::start(|| fixture.client(), 4, load);
    let mut counters = servers.map(|server| Counter::new(&fixture, server));
    let mut count = || counters.iter_mut().for_each(|counter| counter.steps(20));
    // One job runs on node B with node A, which is drained first, as its home node.
    fixture.move_process("four", "A", "B");
    for (drained, at) in NODES.into_iter().zip(["B", "B", "A"]) {
        count();
        let (stdout, _) = streams(&fixture, at, &["drain", drained, "--json"], 0);
        let report: DrainReport = serde_json::from_str(&stdout).expect("a report");
        assert!(report.jobs.iter().all(|job| job.state == DrainState::Moved), "{report:?}");
        count();
        load.must_progress();
        let jobs = jobs(&fixture);
        assert_eq!(jobs.len(), 4);
        for job in &jobs {
            assert!(job.node != drained && job.home.is_none(), "{job:?}");
        }
        fixture.wait_until_empty(drained);
        let (_, refusal) = streams(&fixture, drained, &["run", "-d", "--", "true"], 125);
        assert!(refusal.contains("drained") && refusal.contains(&format!("migd undrain {drained}")), "{refusal}");
        assert!(fixture.migd_output(at, &["nodes"]).contains("up, drained"));
        let _ = fixture.migd_output(at, &["undrain", drained]);
    }
    load.stop().unwrap_or_else(|errors| panic!("{errors}\n{}", fixture.state_logs()));
}

/// With only two nodes, draining a job's home node moves its sockets to the node of its processes.
#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn home_routed_sockets_are_moved_and_obstacles_are_reported() {
    let fixture = Fixture::new();
    let server = fixture.serve_redis();
    let mut counter = Counter::new(&fixture, server);
    fixture.move_process("redis", "A", "B");
    counter.steps(10);
    let (lines, _) = streams(&fixture, "B", &["drain", "A"], 0);
    assert!(lines.contains("redis") && lines.contains("moved"), "{lines}");
    counter.steps(10);
    assert_eq!(
        jobs(&fixture).iter().map(|job| (job.node.as_str(), job.home.is_some())).collect::<Vec<_>>(),
        [("B", false)]
    );
    let _ = fixture.migd_output("A", &["undrain", "A"]);

    // A job with its own time namespace can't migrate.
    let _ = fixture.run("B", "boxed", &["unshare", "--time", "--fork", "sleep", "1000"]);
    let deadline = Instant::now() + TIMEOUT;
    while !fixture.migd_output("B", &["inspect", "boxed"]).contains("namespace") {
        assert!(Instant::now() < deadline, "it makes its namespace");
        std::thread::sleep(Duration::from_millis(50));
    }
    let (_, dry) = streams(&fixture, "A", &["drain", "--dry-run", "B"], 3);
    let (_, refusal) = streams(&fixture, "A", &["drain", "B"], 3);
    for said in [&dry, &refusal] {
        assert!(said.contains("boxed") && said.contains("namespace") && said.contains("remedy: "), "{said}");
    }
    assert!(jobs(&fixture).iter().all(|job| job.node == "B"), "nothing was moved");
    let _ = fixture.run("B", "free", &["sleep", "1000"]);
    let (_, left) = streams(&fixture, "A", &["drain", "--keep-going", "B"], 4);
    assert!(left.contains("1 job left on node B"), "{left}");
    assert!(jobs(&fixture).iter().all(|job| (job.node == "A") == (job.name != "boxed")));
    counter.steps(10);
}

#[test]
fn the_notes_of_a_migration_are_shown() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "watcher", &[]);
    job.run("sockets = [socket.socket(type=socket.SOCK_DGRAM) for _ in range(2)]");
    job.run("for one in sockets: one.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1), one.bind(('', 4433))");
    let (_, notes) = streams(&fixture, "B", &["drain", "A"], 0);
    assert!(notes.lines().any(|line| line.contains("note: watcher: ") && line.contains("UDP port 4433")), "{notes}");
}
