//! A cluster store with three replicas survives the loss of a node while jobs serve.
//!
//! The ignored tests take minutes. Those with two versions need `OTHER_ETCD`: a directory with an `etcd` of the minor
//! version after that in `PATH`.

use std::time::{Duration, Instant};

use api::{IdleRequest, request};
use lab::{Disks, Spec, Storage};
use tests::counter::Counter;
use tests::fixture::text;
use tests::wait::eventually;
use tests::{Fixture, Setup};

/// An etcd takes a new member only after the others have been connected for a while.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Waits until `migd nodes` lists this many store replicas.
fn wait_for_replicas(fixture: &Fixture, node: &str, count: usize) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let nodes = text(&fixture.try_migd(node, &["nodes"]).stdout);
        if nodes.lines().filter(|line| line.contains(" directory ")).count() == count {
            return;
        }
        assert!(Instant::now() < deadline, "{nodes}\n{}", fixture.state_logs());
        std::thread::sleep(Duration::from_millis(200));
    }
}

#[test]
fn jobs_move_while_the_first_node_is_dead() {
    let spec = Spec { nodes: 3, ..Spec::new("replicas").expect("a path") };
    let mut fixture = Setup::of(spec).daemon_arguments("--replicas 3").up();
    let mut counter = Counter::new(&fixture, fixture.serve_redis());
    counter.steps(100);
    wait_for_replicas(&fixture, "A", 3);
    fixture.move_job("redis", "A", "B");
    counter.steps(100);
    fixture.lab.kill_daemon("A").expect("it was running");
    // `Fixture::move_job` would send the request to node A's daemon.
    assert!(!fixture.migd_output("B", &["move", "redis", "C"]).is_empty());
    counter.steps(100);
    fixture.lab.restart_daemon("A").expect("it starts");
    wait_for_replicas(&fixture, "A", 3);
    fixture.move_job("redis", "C", "A");
    counter.steps(100);
}

/// A lab in which each daemon wants three replicas, and starts after these shell commands. `$3` is the node's name.
fn lab(nodes: usize, setup: &str, storage: Storage) -> Fixture {
    let script = format!("if [ \"$1\" = daemon ]; then\n{setup}\nfi");
    Setup::default().nodes(nodes).script(&script).daemon_arguments("--replicas 3").disks(storage).up()
}

/// A lab whose nodes match this shell pattern if they have the newer etcd. Node D has no etcd while the file
/// `migd.installed` is missing.
fn mixed_lab(nodes: usize, newer: &str) -> Fixture {
    let other = std::env::var("OTHER_ETCD").expect("OTHER_ETCD names the directory of a newer etcd");
    let setup = format!("case $3 in {newer}) PATH={other}:$PATH ;; D) [ -e $0.installed ] || PATH=/nowhere ;; esac");
    lab(nodes, &setup, Storage::from(Disks::Separate).share(other))
}

/// Waits until `migd doctor` on a node prints these words.
fn wait_for_finding(fixture: &Fixture, node: &str, words: &str) {
    wait_for_output(fixture, node, &["doctor", "--json"], words);
}

fn wait_for_output(fixture: &Fixture, node: &str, arguments: &[&str], words: &str) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let output = fixture.try_migd(node, arguments);
        let output = text(&output.stdout) + &text(&output.stderr);
        if output.contains(words) {
            return;
        }
        assert!(Instant::now() < deadline, "{words}: {output}\n{}", fixture.state_logs());
        std::thread::sleep(Duration::from_secs(1));
    }
}

/// Stops a daemon as systemd does, and returns its log.
fn terminate(fixture: &mut Fixture, node: &str) -> String {
    let daemon = fixture.daemon(node);
    fixture.sh(node, &format!("kill {daemon}; while grep -q . /proc/{daemon}/cmdline; do sleep 0.02; done"));
    fixture.lab.kill_daemon(node).expect("it was started here");
    std::fs::read_to_string(fixture.lab.names().state(node).join("daemon.log")).expect("it has a log")
}

#[test]
#[ignore = "slow: needs two versions of etcd"]
fn two_versions_of_etcd_work_together_in_both_orders() {
    for newer in ["B|C", "A|B"] {
        let mut fixture = mixed_lab(3, newer);
        let mut counter = Counter::new(&fixture, fixture.serve_redis());
        wait_for_replicas(&fixture, "A", 3);
        for (node, other) in [("A", "B"), ("B", "C"), ("C", "A")] {
            fixture.move_job("redis", node, other);
            terminate(&mut fixture, node);
            let _ = fixture.migd_output(other, &["cluster", "token"]);
            fixture.rejoin(node);
            counter.steps(100);
        }
    }
}

#[test]
#[ignore = "slow: needs two versions of etcd"]
fn an_older_etcd_does_not_join_and_doctor_says_why() {
    let mut fixture = mixed_lab(4, "A|B|C");
    wait_for_replicas(&fixture, "A", 3);
    // With its older etcd from the start, node D would have founded the store.
    std::fs::write(fixture.path("migd.installed"), "").expect("it is writable");
    terminate(&mut fixture, "D");
    fixture.rejoin("D");
    terminate(&mut fixture, "C");
    let _ = fixture.migd_output("A", &["node", "forget", "C"]);
    wait_for_finding(&fixture, "A", "2 of 3 voters (A, B): node D has etcd");
    assert!(!fixture.lab.names().state("D").join("replica").exists());
    wait_for_output(&fixture, "A", &["drain", "--dry-run", "B"], "which has only 2");
}

#[test]
#[ignore = "slow: waits for a learner's timeout"]
fn a_learner_that_cannot_start_is_removed_and_joins_after_the_remedy() {
    let setup = r#"if [ $3 = B ] && [ ! -e "$0.repaired" ]; then
        mkdir -p "$0.bin"
        printf '#!/bin/sh\n[ $1 = --version ] && exec %s --version\nmkdir -p data; echo no space left; exit 1\n' \
            "$(command -v etcd)" > "$0.bin/etcd"
        chmod +x "$0.bin/etcd"
        PATH=$0.bin:$PATH
    fi"#;
    let mut fixture = lab(3, setup, Disks::Separate.into());
    wait_for_finding(&fixture, "A", "node B is stuck as a learner: etcd exited (exit status: 1): no space left");
    wait_for_finding(&fixture, "B", "2 of 3 voters (A, C): node B failed to join: etcd exited");
    std::fs::write(fixture.path("migd.repaired"), "").expect("it is writable");
    terminate(&mut fixture, "B");
    fixture.lab.restart_daemon("B").expect("it starts");
    wait_for_replicas(&fixture, "A", 3);
}

#[test]
#[ignore = "slow: waits for several timeouts of the store"]
fn members_stop_in_order_and_the_last_one_gives_a_backup() {
    let mut fixture = lab(3, ":", Disks::Separate.into());
    let _ = fixture.run("C", "sleeper", &["sleep", "1000"]);
    for node in ["A", "B", "C"] {
        wait_for_replicas(&fixture, node, 3);
    }
    let log = terminate(&mut fixture, "A");
    assert!(log.contains("is the leader now") && !log.contains("did not exit in time"), "{log}");
    terminate(&mut fixture, "B");
    let backup = |fixture: &Fixture| {
        let output = fixture.try_migd("C", &["cluster", "backup", "-"]);
        let backup: Option<api::Backup> = serde_json::from_slice(&output.stdout).ok();
        backup.filter(|backup| backup.is_outdated).ok_or_else(|| text(&output.stderr)).map(|backup| backup.records)
    };
    let before = backup(&fixture).expect("a backup without a quorum");
    // The daemon restarts the member, which then serves no client.
    let replica = fixture.lab.names().state("C").join("replica");
    let in_replica = format!("[ \"$(readlink $process/cwd)\" != {} ]", replica.display());
    fixture.sh("C", &format!("for process in /proc/[0-9]*; do {in_replica} || kill -KILL ${{process#/proc/}}; done"));
    assert_eq!(backup(&fixture).expect("a backup after a restart"), before);
}

/// The nodes with a voting replica, as one node sees them.
fn voters(fixture: &Fixture, node: &str) -> Vec<String> {
    let listed = lab::call(&fixture.lab.control(node), &request::Nodes::new()).expect("it responds").nodes;
    listed.into_iter().filter(|it| it.directory).map(|it| it.name).collect()
}

/// The request for the next step in moving a replica.
fn move_replica(from: &str, heir: &str) -> request::Idle {
    request::Idle::new(IdleRequest::MoveReplica { from: from.to_owned(), to: vec![heir.to_owned()] })
}

/// The new replica's node still asks the old one's for the list of replicas, and must go on to another node.
#[test]
#[ignore = "slow: waits until etcd takes each new member"]
fn a_node_that_takes_over_a_replica_learns_that_the_old_one_has_left() {
    const NODES: [&str; 4] = ["A", "B", "C", "D"];
    let fixture = lab(NODES.len(), ":", Disks::Separate.into());
    let voters = |node: &str| voters(&fixture, node);
    NODES.iter().for_each(|node| wait_for_replicas(&fixture, node, 3));
    for turn in 0..3 {
        let before = voters("A");
        let heir = NODES.into_iter().find(|node| !before.iter().any(|it| it == node)).expect("one has no replica");
        let from = &before[turn];
        let after = Vec::from_iter(NODES.into_iter().filter(|node| node != from));
        let step = move_replica(from, heir);
        let deadline = Instant::now() + TIMEOUT;
        while NODES.iter().any(|node| voters(node) != after) {
            let result = lab::call(&fixture.lab.control(heir), &step);
            assert!(Instant::now() < deadline, "from {from} to {heir}: {result:?}, {:?}", NODES.map(voters));
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}

/// Moves a replica, and returns as soon as its old node is no longer listed.
fn hand_over(fixture: &Fixture, from: &str, heir: &str) {
    let step = || lab::call(&fixture.lab.control(from), &move_replica(from, heir));
    step().expect("the heir is listed");
    [from, heir].iter().for_each(|node| wait_for_replicas(fixture, node, 4));
    step().expect("the old node is no longer listed");
}

/// The other nodes refuse the old member, so etcd never tells it that it was removed.
#[test]
#[ignore = "slow: waits until etcd takes each new member"]
fn a_node_that_fails_right_after_handing_over_its_replica_joins_again() {
    const NODES: [&str; 7] = ["A", "B", "C", "D", "E", "F", "G"];
    let mut fixture = lab(NODES.len(), ":", Disks::Separate.into());
    let settle = |fixture: &Fixture, down: &str| {
        NODES.iter().filter(|node| **node != down).for_each(|node| wait_for_replicas(fixture, node, 3));
    };
    let fail = |fixture: &mut Fixture, node: &str, heir: &str| {
        hand_over(fixture, node, heir);
        fixture.lab.kill_daemon(node).expect("it was running");
        settle(fixture, node);
    };
    let rejoin = |fixture: &mut Fixture, node: &str| {
        fixture.rejoin(node);
        let state = fixture.lab.names().state(node);
        eventually(|| match ["replica", "identity/authority.pem"].iter().find(|file| state.join(file).exists()) {
            Some(file) => Err(format!("node {node} still has {file}\n{}", fixture.state_logs())),
            None => Ok(()),
        });
    };
    settle(&fixture, "");
    let first = voters(&fixture, "A");
    let (old, spare): (Vec<&str>, Vec<&str>) = NODES[1..].iter().partition(|node| first.iter().any(|it| it == *node));

    // Node A begins with the replicas that it has saved, and none of them is left.
    fail(&mut fixture, "A", spare[0]);
    for (from, heir) in [(old[0], spare[1]), (old[1], spare[2]), (spare[0], spare[3])] {
        hand_over(&fixture, from, heir);
        settle(&fixture, "A");
    }
    rejoin(&mut fixture, "A");

    // Another node gets the current replicas from the node that `--join` names.
    fail(&mut fixture, spare[1], old[0]);
    rejoin(&mut fixture, spare[1]);
}
