//! A cluster of the previous release with volumes, a standby copy and a container is upgraded node by node, under open
//! connections. `ROUNDS=N` repeats that, with the nodes in a different order each time.

use std::io::{Read, Write};

use api::{JobView, unix_ms};
use lab::Disks;
use tests::counter::Counter;
use tests::wait::wait_until;
use tests::{Load, load};

use super::NODES;
use super::mixed::{FIFTH, Mixed};

const ECHO_PORT: u16 = 7000;
/// The jobs with their nodes.
const JOBS: [(&str, &str); 3] = [("cache", "A"), ("db", "B"), ("box", "C")];

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_cluster_with_volumes_a_standby_copy_and_a_container_is_upgraded_under_load() {
    let rounds = std::env::var("ROUNDS").map_or(1, |rounds| rounds.parse().expect("ROUNDS is a number"));
    for round in 0..rounds {
        let mut order = NODES;
        order.rotate_left(round % NODES.len());
        if round / NODES.len() % 2 == 1 {
            order.reverse();
        }
        println!("round {}: {order:?}", round + 1);
        upgrade(order);
    }
}

fn upgrade(order: [&str; 3]) {
    let mut lab = Mixed::new(FIFTH, NODES.len(), Disks::Separate);
    let root = lab.fixture.path("root");
    lab.fixture.sh("A", &format!("mkdir {root}; cp /bin/busybox {root}"));
    let cache = lab.serve_redis("cache", "");
    let db = lab.serve_redis("db", "--node B -v db:/mnt --standby auto --standby-interval 1s");
    let program = ["/busybox", "nc", "-ll", "-p", &ECHO_PORT.to_string(), "-e", "/busybox", "cat"];
    let echo = lab.serve("box", &format!("--node C --rootfs {root} -v box:/mnt"), &program, ECHO_PORT);

    let load = Load::start(|| lab.fixture.client(), 4, move |number, shared| load::redis(cache, number, shared));
    let mut counter = Counter::new(&lab.fixture, db);
    let mut echo = lab.fixture.connect(echo).expect("the container serves");
    echo.set_read_timeout(Some(std::time::Duration::from_secs(60))).expect("a timeout");
    let mut use_connections = |after: &str| {
        println!("after {after}");
        load.must_progress();
        counter.steps(20);
        let mut reply = [0; 4];
        echo.write_all(b"ping").and_then(|()| echo.read_exact(&mut reply)).expect("the connection is open");
        assert_eq!(&reply, b"ping");
    };
    let mut files = Vec::new();

    for node in order {
        await_standby_copy(&lab);
        lab.fixture.lab.kill_daemon(node).expect("the daemon runs");
        use_connections(&format!("the daemon of node {node} has stopped"));
        lab.start_upgraded(node);
        use_connections(&format!("the upgrade of node {node}"));
        // A trip through all nodes passes from each release to the other while the cluster is mixed.
        for step in 1..=NODES.len() {
            let file = format!("{node}{step}");
            lab.migd(&format!("exec db touch /mnt/{file}"), &[]);
            lab.migd(&format!("exec box /busybox touch /mnt/{file} /layer-{file}"), &[]);
            files.push(file);
            for (index, (job, _)) in JOBS.into_iter().enumerate() {
                let to = NODES[(index + step) % NODES.len()];
                lab.migd(&format!("move {job} {to}"), &[]);
                use_connections(&format!("the migration of job {job} to node {to}"));
            }
        }
    }

    await_standby_copy(&lab);
    for (job, node) in JOBS {
        assert_eq!((lab.job(job).node.as_str(), lab.shim(job)), (node, None));
    }
    for file in files {
        lab.migd(&format!("exec db ls /mnt/{file}"), &[]);
        lab.migd(&format!("exec box /busybox ls /mnt/{file} /layer-{file}"), &[]);
    }
    load.stop().unwrap_or_else(|errors| panic!("{errors}"));
}

/// Waits until the standby copy of job `db` is refreshed.
fn await_standby_copy(lab: &Mixed) {
    let since_ms = Some(unix_ms());
    wait_until("job db has a fresh standby copy", || {
        let jobs: Vec<JobView> = serde_json::from_str(&lab.migd("ps --json", &[])).expect("a list of jobs");
        jobs.iter().filter_map(|job| job.standby.as_ref()).any(|copy| copy.since_ms > since_ms)
    });
}
