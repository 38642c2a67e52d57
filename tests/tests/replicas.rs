//! A cluster store with three replicas survives the loss of a node while jobs serve.

use std::time::{Duration, Instant};

use lab::Spec;
use tests::Fixture;
use tests::counter::Counter;
use tests::fixture::text;

/// An etcd takes a new member only after the others have been connected for a while.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Waits until `migd nodes` lists this many store replicas.
fn wait_for_replicas(fixture: &Fixture, node: &str, count: usize) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let nodes = text(&fixture.migd(node, &["nodes"]).output().expect("migd starts").stdout);
        if nodes.lines().filter(|line| line.contains(" store ")).count() == count {
            return;
        }
        assert!(Instant::now() < deadline, "{nodes}\n{}", fixture.state_logs());
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
fn jobs_move_while_the_first_node_is_dead() {
    let spec = Spec { nodes: 3, ..Spec::new("replicas").expect("a path") };
    let mut fixture = Fixture::of_with(spec, "--replicas 3");
    let mut counter = Counter::new(&fixture, fixture.serve_redis());
    counter.steps(100);
    wait_for_replicas(&fixture, "A", 3);
    fixture.move_job("redis", "A", "B");
    counter.steps(100);
    fixture.lab.kill_daemon("A").expect("it was running");
    // `Fixture::move_job` would send the request to node A's daemon.
    let began = Instant::now();
    assert!(!fixture.migd_output("B", &["move", "redis", "C"]).is_empty());
    assert!(began.elapsed() < Duration::from_secs(10), "the migration took {:?}", began.elapsed());
    counter.steps(100);
    fixture.lab.restart_daemon("A").expect("it starts");
    wait_for_replicas(&fixture, "A", 3);
    fixture.move_job("redis", "C", "A");
    counter.steps(100);
}
