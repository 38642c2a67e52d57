//! The daemons and shims of release 0.4.0 are too old for this release.

use lab::Disks;
use tests::cli::{assert_says, migd, retry};
use tests::counter::Counter;
use tests::fixture::{binary, text};
use tests::wait::wait_until;

use super::mixed::{FOURTH, Mixed};

/// Upgrades one of two nodes. Node A has the cluster store.
fn refuse(upgraded: &str, outdated: &str) -> Mixed {
    let mut lab = Mixed::new(FOURTH, 2, Disks::Separate);
    // A refused daemon keeps running only if it has jobs.
    let servers = ["A", "B"].map(|node| lab.serve_redis(&format!("redis{node}"), &format!("--node {node}")));
    let mut counters = servers.map(|server| Counter::new(&lab.fixture, server));
    lab.fixture.lab.kill_daemon(upgraded).expect("the daemon runs");
    lab.install(upgraded);
    lab.fixture.lab.restart_daemon(upgraded).expect("the daemon starts");
    wait_until("the daemon logs the refusal", || log(&lab, upgraded).contains(&refusal(outdated)));
    counters.iter_mut().for_each(|counter| counter.steps(50));
    lab
}

fn refusal(node: &str) -> String {
    let own = env!("CARGO_PKG_VERSION");
    format!("node {node} runs migd 0.4.0, which migd {own} doesn't work with: upgrade it to 0.5 first")
}

fn log(lab: &Mixed, node: &str) -> String {
    std::fs::read_to_string(lab.fixture.lab.names().state(node).join("daemon.log")).expect("the daemon has a log")
}

fn says(lab: &Mixed, node: &str, arguments: &[&str], phrase: &str) -> bool {
    let output = lab.try_migd(node, arguments);
    text(&[output.stdout, output.stderr].concat()).contains(phrase)
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn an_outdated_node_is_refused_in_both_directions() {
    let lab = refuse("A", "B");
    for node in ["A", "B"] {
        wait_until(&format!("node {node} shows the refusal"), || says(&lab, node, &["nodes"], &refusal("B")));
    }
    assert!(says(&lab, "A", &["run", "--node", "B", "true"], &refusal("B")));
    assert!(says(&lab, "A", &["doctor"], "upgrade it to 0.5 first"));
    let lines = || log(&lab, "A").matches(&refusal("B")).count();
    let before = lines();
    for node in ["A", "B"].repeat(10) {
        assert!(says(&lab, node, &["nodes"], &refusal("B")));
    }
    assert!(lines() <= before + 1, "each refusal is logged: {}", log(&lab, "A"));
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_daemon_does_not_join_through_an_outdated_store() {
    let lab = refuse("B", "A");
    wait_until("node B says why it has no cluster", || says(&lab, "B", &["nodes"], &refusal("A")));
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn a_job_with_an_outdated_shim_runs_until_it_is_restarted() {
    let mut lab = Mixed::new(FOURTH, 2, Disks::Separate);
    let mut counter = Counter::new(&lab.fixture, lab.serve_redis("redis", ""));
    for name in ["stopped", "killed"] {
        lab.migd(&format!("run -d --node B --name {name} sleep 1000"), &[]);
    }
    lab.upgrade_at_once();
    assert_eq!(lab.shim("redis").as_deref(), Some(FOURTH.version));
    assert_says(&retry(&lab.fixture, "B", "ps"), &["shim 0.4.0"]);
    assert_says(&migd(&lab.fixture, "logs redis", 0), &["Ready to accept connections"]);
    let checkpoint = format!("checkpoint redis -o {}", lab.fixture.path("checkpoint"));
    for line in ["move redis B", "move redis A", "drain A --dry-run", "exec redis true", "upgrade redis", &checkpoint] {
        let output = lab.try_migd("B", &tests::cli::words(line, &[]));
        assert!(!output.status.success(), "{line}");
        assert_says(&text(&[output.stdout, output.stderr].concat()), &["shim of migd 0.4.0", "migd restart redis"]);
        counter.steps(10);
    }
    for line in ["stop stopped", "kill -s KILL killed", "restart redis"] {
        migd(&lab.fixture, line, 0);
    }
    wait_until("the other jobs have exited", || lab.fixture.shims("B").is_empty());
    lab.wait_for_shim("A", &binary());
    lab.fixture.move_job("redis", "A", "B");
}
