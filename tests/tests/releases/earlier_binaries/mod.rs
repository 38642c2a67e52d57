//! Clusters of earlier releases are upgraded while their jobs serve.
//!
//! Only the previous release shares a cluster with this one, and its jobs migrate in both directions. Of older ones, the
//! running programs are refused (`outdated`), and the stored data is opened (`states`, `files`, `standby`).
//!
//! `make releases` builds those releases and runs these tests.

mod files;
mod mixed;
mod outdated;
mod queued_data;
mod rolling;
mod standby;
mod states;
mod write_speed;

use std::net::SocketAddr;

use lab::Disks;
use tests::counter::Counter;
use tests::fixture::{REDIS, REDIS_PORT, binary};

use mixed::{FIFTH, Mixed};

const NODES: [&str; 3] = ["A", "B", "C"];

/// Node A has the cluster store.
fn upgrade_node_by_node(order: [&str; 3]) {
    let mut lab = Mixed::new(FIFTH, NODES.len(), Disks::Separate);
    let jobs = order.map(|node| lab.fixture.run(node, &format!("redis{node}"), &REDIS));
    let mut counters: Vec<Counter> = Vec::new();
    for job in &jobs {
        let server = SocketAddr::new(job.address.into(), REDIS_PORT);
        lab.fixture.wait_until_it_serves(&job.name, server);
        counters.push(Counter::new(&lab.fixture, server));
    }
    for (job, node) in jobs.iter().zip(order) {
        lab.fixture.lab.kill_daemon(node).expect("the daemon runs");
        counters.iter_mut().for_each(|counter| counter.steps(50));
        lab.start_upgraded(node);
        assert_eq!(lab.shim(&job.name).as_deref(), Some(FIFTH.version));
        lab.wait_for_shim(node, &FIFTH.binary());
        // To the other nodes and back, whichever release they run.
        for other in NODES.into_iter().filter(|other| *other != node) {
            for (from, to) in [(node, other), (other, node)] {
                lab.fixture.move_job(&job.name, from, to);
                counters.iter_mut().for_each(|counter| counter.steps(50));
            }
        }
        assert_eq!(lab.shim(&job.name), None, "the shim is of this release now");
        lab.wait_for_shim(node, &binary());
    }
    for (job, node) in jobs.iter().zip(order) {
        let refused = lab.fixture.try_migd("A", &["move", &job.name, node]);
        assert!(!refused.status.success(), "a current shim needs no renewal");
    }
    counters.iter_mut().for_each(|counter| counter.steps(50));
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_shim_is_renewed_in_place() {
    let mut lab = Mixed::new(FIFTH, 2, Disks::Separate);
    let mut counter = Counter::new(&lab.fixture, lab.fixture.serve_redis());
    lab.upgrade(&["A", "B"]);
    assert_eq!(lab.shim("redis").as_deref(), Some(FIFTH.version));
    lab.wait_for_shim("A", &FIFTH.binary());
    counter.steps(50);
    let _ = lab.fixture.migd_output("B", &["move", "redis", "A"]);
    counter.steps(50);
    assert_eq!((lab.job("redis").node.as_str(), lab.shim("redis")), ("A", None));
    lab.wait_for_shim("A", &binary());
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_cluster_is_upgraded_node_by_node() {
    upgrade_node_by_node(NODES);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_job_with_several_net_threads_migrates_to_the_previous_release_and_back() {
    let mut lab = Mixed::new(FIFTH, 2, Disks::Separate);
    lab.upgrade(&["A"]);
    let (fixture, redis) = (&lab.fixture, tests::fixture::REDIS);
    let _ =
        fixture.migd_output("A", &[&["run", "-d", "--name", "redis", "--net-threads", "4", "--"], &redis[..]].concat());
    let server = std::net::SocketAddr::from((lab.job("redis").address, tests::fixture::REDIS_PORT));
    fixture.wait_until_it_serves("redis", server);
    let load =
        tests::Load::start(|| fixture.client(), 8, move |number, shared| tests::load::redis(server, number, shared));
    tests::wait::wait_until("the workers have connections", || {
        let job: serde_json::Value =
            serde_json::from_str(&fixture.migd_output("A", &["inspect", "--json", "redis"])).unwrap();
        job["detail"]["net_threads"]["delegated"].as_u64() >= Some(3)
    });
    for node in ["B", "A", "B", "A"] {
        let _ = fixture.migd_output("A", &["move", "redis", node]);
        load.must_progress();
    }
    load.stop().unwrap_or_else(|errors| panic!("{errors}"));
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn the_node_with_the_store_is_upgraded_last() {
    upgrade_node_by_node(["C", "B", "A"]);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn images_and_volumes_are_exchanged() {
    let mut lab = Mixed::new(FIFTH, 2, Disks::Separate);
    lab.upgrade(&["A"]);
    let fixture = &lab.fixture;
    let migd = |line: String| fixture.migd_output("A", &line.split(' ').collect::<Vec<_>>());
    for (name, first, second) in [("new", "A", "B"), ("old", "B", "A")] {
        // Each job has an image of its own, which only its first node stores.
        let root = fixture.path(&format!("root-{name}"));
        std::fs::create_dir(&root).unwrap();
        std::fs::write(format!("{root}/name"), name).unwrap();
        std::fs::copy("/bin/busybox", format!("{root}/busybox")).unwrap();
        let run = format!("run -d --name {name} --rootfs {root} -v {name}:/data /busybox sleep 1000");
        let _ = fixture.migd_output(first, &run.split(' ').collect::<Vec<_>>());
        for node in [second, first] {
            migd(format!("exec {name} /busybox mkdir -p /data/to/{node} /layer/{node}"));
            migd(format!("move {name} {node}"));
        }
        for directory in ["/data/to", "/layer"] {
            assert_eq!(migd(format!("exec {name} /busybox ls {directory}")), "A\nB\n");
        }
    }
}
