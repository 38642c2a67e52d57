//! Clusters of earlier releases are upgraded node by node while their jobs serve and migrate between the releases.
//!
//! `make releases` builds those releases and runs these tests.

mod files;
mod mixed;
mod queued_data;
mod standby;
mod states;
mod write_speed;

use std::net::SocketAddr;

use lab::Disks;
use tests::counter::Counter;
use tests::fixture::{REDIS, REDIS_PORT, binary};

use mixed::{FIFTH, FIRST, FOURTH, Mixed, Release, SECOND, THIRD};

const NODES: [&str; 3] = ["A", "B", "C"];

/// Node A has the cluster store.
fn upgrade_node_by_node(release: Release, order: [&str; 3]) {
    let mut lab = Mixed::new(release, NODES.len(), Disks::Separate);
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
        assert_eq!(lab.shim(&job.name).as_deref(), Some(release.version));
        lab.wait_for_shim(node, &release.binary());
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

fn renew_shim_in_place(release: Release) {
    let mut lab = Mixed::new(release, 2, Disks::Separate);
    let mut counter = Counter::new(&lab.fixture, lab.fixture.serve_redis());
    lab.upgrade(&["A", "B"]);
    assert_eq!(lab.shim("redis").as_deref(), Some(release.version));
    lab.wait_for_shim("A", &release.binary());
    counter.steps(50);
    let _ = lab.fixture.migd_output("B", &["move", "redis", "A"]);
    counter.steps(50);
    assert_eq!((lab.job("redis").node.as_str(), lab.shim("redis")), ("A", None));
    lab.wait_for_shim("A", &binary());
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_cluster_of_the_first_release_is_upgraded_node_by_node() {
    upgrade_node_by_node(FIRST, NODES);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_cluster_of_the_second_release_is_upgraded_node_by_node() {
    upgrade_node_by_node(SECOND, NODES);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_cluster_of_the_third_release_is_upgraded_node_by_node() {
    upgrade_node_by_node(THIRD, NODES);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_cluster_of_the_fourth_release_is_upgraded_node_by_node() {
    upgrade_node_by_node(FOURTH, NODES);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_cluster_of_the_fifth_release_is_upgraded_node_by_node() {
    upgrade_node_by_node(FIFTH, NODES);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_shim_of_the_fifth_release_is_renewed_in_place() {
    renew_shim_in_place(FIFTH);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn images_and_volumes_are_exchanged_with_the_fifth_release() {
    exchange_images_and_volumes(FIFTH);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn an_older_node_takes_jobs_but_none_with_constraints() {
    let mut lab = Mixed::new(SECOND, 2, Disks::Separate);
    lab.upgrade(&["A"]);
    let migd = |line: &str| {
        let output = lab.fixture.try_migd("A", &line.split(' ').collect::<Vec<_>>());
        (output.status.code(), tests::fixture::text(&output.stderr))
    };
    for name in ["one", "two", "three"] {
        assert_eq!(migd(&format!("run -d --name {name} --node best sleep 1000")).0, Some(0));
    }
    let on_b = ["one", "two", "three"].into_iter().find(|name| lab.job(name).node == "B").expect("B gets a job");
    assert_eq!(migd("node label B ssd").0, Some(0));
    assert_eq!(migd("run -d --name shy --node best --anti-affinity other sleep 1000").0, Some(0));
    for line in ["run -d --node B --pin true", "run -d --node best --require ssd true", "move shy B", "move shy best"] {
        let (status, error) = migd(line);
        assert!(status != Some(0) && error.contains("node B runs an older release"), "{line}: {error}");
    }
    assert!(migd(&format!("update --pin {on_b}")).1.contains("node B runs an older release"));
    for line in ["drain B", "undrain --return B"] {
        assert_eq!(migd(line).0, Some(0), "{line}");
    }
    assert_eq!(lab.job(on_b).node, "B");
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_job_with_several_net_threads_migrates_to_an_older_node_and_back() {
    let mut lab = Mixed::new(SECOND, 2, Disks::Separate);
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
fn an_older_node_takes_a_job_only_with_the_user_space_engine() {
    for release in [SECOND, THIRD] {
        let mut lab = Mixed::new(release, 2, Disks::Separate);
        lab.upgrade(&["A"]);
        let fixture = &lab.fixture;
        let migd = |line: &str| drop(fixture.migd_output("A", &Vec::from_iter(line.split(' '))));
        let assert_refused = |node, line: &str| {
            let output = fixture.try_migd(node, &Vec::from_iter(line.split(' ')));
            let text = tests::fixture::text(&[output.stdout, output.stderr].concat());
            assert!(!output.status.success() && text.contains("node B runs an older release"), "{line}: {text}");
        };
        migd(&format!("run -d --name redis --tcp kernel -- {}", REDIS.join(" ")));
        let server = SocketAddr::from((lab.job("redis").address, REDIS_PORT));
        fixture.wait_until_it_serves("redis", server);
        let mut counter = Counter::new(fixture, server);
        counter.steps(50);
        assert_refused("A", "run -d --node B --tcp kernel true");
        assert_refused("B", "run -d --tcp kernel true");
        assert_refused("A", "move redis B");
        migd("move redis B --tcp user");
        counter.steps(50);
        assert_refused("A", "move redis A --tcp kernel");
        assert_refused("A", "move redis A --tcp kernel --dry-run");
        migd("move redis A --tcp user");
        counter.steps(50);
    }
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn an_older_node_takes_no_container() {
    let mut lab = Mixed::new(SECOND, 2, Disks::Separate);
    lab.upgrade(&["A"]);
    let (fixture, root) = (&lab.fixture, lab.fixture.path("root"));
    std::fs::create_dir(&root).unwrap();
    std::fs::copy("/bin/busybox", format!("{root}/busybox")).unwrap();
    let _ = fixture.migd_output("A", &["run", "-d", "--name", "box", "--rootfs", &root, "/busybox", "sleep", "1000"]);
    for (line, status) in
        [(&["move", "box", "B"][..], 3), (&["run", "--node", "B", "--rootfs", &root, "/busybox"], 125)]
    {
        tests::cli::assert_says(&tests::cli::expect(fixture, "A", line, status), &["node B", "can't run containers"]);
    }
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn the_node_with_the_store_is_upgraded_last() {
    upgrade_node_by_node(SECOND, ["C", "B", "A"]);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn the_node_with_the_store_of_the_third_release_is_upgraded_last() {
    upgrade_node_by_node(THIRD, ["C", "B", "A"]);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn the_node_with_the_store_of_the_fourth_release_is_upgraded_last() {
    upgrade_node_by_node(FOURTH, ["C", "B", "A"]);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_shim_of_the_first_release_is_renewed_in_place() {
    renew_shim_in_place(FIRST);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_shim_of_the_second_release_is_renewed_in_place() {
    renew_shim_in_place(SECOND);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_shim_of_the_third_release_is_renewed_in_place() {
    renew_shim_in_place(THIRD);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_shim_of_the_fourth_release_is_renewed_in_place() {
    renew_shim_in_place(FOURTH);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn images_and_volumes_are_exchanged_with_the_third_release() {
    exchange_images_and_volumes(THIRD);
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn images_and_volumes_are_exchanged_with_the_fourth_release() {
    exchange_images_and_volumes(FOURTH);
}

fn exchange_images_and_volumes(release: Release) {
    let mut lab = Mixed::new(release, 2, Disks::Separate);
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
