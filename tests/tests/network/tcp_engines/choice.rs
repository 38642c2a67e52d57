//! How a job gets its engine, and keeps it.

use tests::cli::assert_says;
use tests::python::Python;
use tests::wait::wait_until;
use tests::{Fixture, Setup};

use super::{KERNEL, USER, assert_engine, inspect, migd, refused};

const FAILED: i32 = 1;
const REFUSED: i32 = 3;

#[track_caller]
fn reconnect(fixture: &Fixture, engine: &str) -> Python {
    let mut job = Python::connect(fixture, "A", "job");
    assert_engine(fixture, &mut job, engine);
    job
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn a_job_keeps_its_engine_and_leaves_no_device() {
    let mut fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &["--tcp", KERNEL]);
    assert_says(&migd(&fixture, "inspect job"), &["tcp        kernel"]);
    assert_says(&migd(&fixture, "inspect --run-command job"), &["--tcp", KERNEL]);
    fixture.lab.kill_daemon("A").unwrap();
    fixture.rejoin("A");
    let rules = fixture.sh("A", "ip rule; ip -6 rule");
    assert!(!rules.contains("mig0"), "{rules}");
    for line in ["move job B", "drain B", "undrain B"] {
        migd(&fixture, line);
        assert_engine(&fixture, &mut job, KERNEL);
    }
    let file = fixture.path("checkpoint");
    migd(&fixture, &format!("checkpoint job -o {file}"));
    migd(&fixture, &format!("restore {file} --node B"));
    assert_engine(&fixture, &mut job, KERNEL);
    drop(job);
    migd(&fixture, "restart job");
    reconnect(&fixture, KERNEL);
    migd(&fixture, "stop job");
    migd(&fixture, "start job --on A");
    reconnect(&fixture, KERNEL).kill(&fixture);
    for node in ["A", "B"] {
        wait_until("the job's devices are gone", || {
            fixture.sh(node, "ip -br link | grep '^mig[0-9]' || true").is_empty()
        });
    }
}

#[test]
fn only_a_committed_migration_switches_the_engine() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &["--tcp", USER]);
    for (node, old, new) in [("B", USER, KERNEL), ("A", KERNEL, USER)] {
        let attempt = fixture.migd("A", &["move", "job", node, "--tcp", new, "--max-downtime", "1ms"]).output();
        assert_says(&tests::fixture::text(&attempt.unwrap().stderr), &["--max-downtime"]);
        assert_engine(&fixture, &mut job, old);
        migd(&fixture, &format!("move job {node} --tcp {new}"));
        assert_engine(&fixture, &mut job, new);
        drop(job);
        migd(&fixture, "restart job");
        job = reconnect(&fixture, new);
    }
}

#[test]
#[ignore = "slow: waits until a node counts as down"]
fn a_switch_outlasts_the_node() {
    let mut fixture = Fixture::new();
    drop(Python::start(&fixture, "A", "job", &["--tcp", USER, "--restart=always"]));
    migd(&fixture, "move job B --tcp kernel");
    fixture.reboot("B");
    wait_until("the job runs again", || inspect(&fixture, "job")["state"] == "running");
    reconnect(&fixture, KERNEL);

    migd(&fixture, "move job A --tcp user");
    migd(&fixture, "move job B --tcp kernel");
    reconnect(&fixture, KERNEL);

    migd(&fixture, "move job A --tcp user");
    // An update returns only when the store has the definition, which now has the other engine.
    migd(&fixture, "update --restart=unless-stopped job");
    migd(&fixture, "move job B --tcp kernel");
    // At once: the switch must be in the store when the command returns.
    fixture.lab.kill_daemon("B").unwrap();
    tests::processes::kill_all_in(&fixture.lab.namespace("B").unwrap());
    wait_until("node B is forgotten", || tests::cli::succeeds(&fixture, "A", &["node", "forget", "B"]));
    wait_until("the job is replaced", || {
        fixture.lab.jobs("A").unwrap().iter().any(|job| job.node == "A" && job.pid.is_some())
    });
    reconnect(&fixture, KERNEL);
}

#[test]
fn the_default_of_a_node_applies_only_to_new_jobs() {
    let fixture = Setup::default().daemon_arguments("$([ $2 = A ] || echo --tcp kernel)").up();
    migd(&fixture, "run -d --name default --node B sleep 1000");
    migd(&fixture, "run -d --name explicit --node B --tcp user sleep 1000");
    migd(&fixture, "run -d --name arrived sleep 1000");
    for line in ["move default A", "move arrived B", "restart arrived"] {
        migd(&fixture, line);
    }
    assert_eq!(
        ["default", "explicit", "arrived"].map(|job| inspect(&fixture, job)["tcp"].take()),
        [KERNEL, USER, USER]
    );
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn refusals_have_remedies_that_work() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &["--tcp", USER]);
    let follow_remedy = |line: &str, status, remedy: &str| {
        assert_says(&refused(&fixture, line, status), &[&format!("migd {remedy}\n")]);
        migd(&fixture, remedy);
    };
    follow_remedy("move job B --sockets home --tcp kernel", REFUSED, "move job B --tcp kernel");
    follow_remedy("move job A --sockets home --dry-run", REFUSED, "move job A");
    follow_remedy("move job B --sockets home --tcp user", REFUSED, "move job B --tcp user");
    migd(&fixture, "move job A --sockets home");
    follow_remedy("move job B --tcp kernel", REFUSED, "move job B");
    follow_remedy("move job B --tcp kernel --if-needed", FAILED, "move job best --tcp kernel");
    assert_engine(&fixture, &mut job, KERNEL);
}
