//! A node with many jobs that have `--failover auto`, far from the others.

use api::{JobId, JobState, JobView, request};
use lab::{Shaping, call};
use tests::cli::output_on;
use tests::wait::eventually;
use tests::{Fixture, Setup};

fn await_jobs(fixture: &Fixture, count: usize, holds: impl Fn(&JobView) -> bool) -> Vec<JobId> {
    eventually(|| {
        let listing = call(&fixture.lab.control("A"), &request::Jobs::new(true)).map_err(|error| error.to_string())?;
        let found = listing.jobs.iter().filter(|job| job.state == JobState::Running && holds(job));
        let mut ids = Vec::from_iter(found.map(|job| job.id.job));
        ids.sort();
        if ids.len() == count { Ok(ids) } else { Err(format!("only {} of {count} jobs", ids.len())) }
    })
}

/// The number of TCP connections that a node has opened.
fn opened(fixture: &Fixture, node: &str) -> usize {
    fixture.sh(node, "awk '/^Tcp:/ && seen++ { print $6 }' /proc/net/snmp").trim().parse().expect("a number")
}

#[test]
#[ignore = "slow: starts and migrates hundreds of jobs"]
fn they_come_through_a_restart_of_their_daemon_and_a_drain() {
    let count = std::env::var("LEASES").map_or(300, |count| count.parse().expect("a number"));
    let mut fixture = Setup::default().nodes(3).links(Shaping::new(1000, 20)).up();
    std::thread::scope(|scope| {
        for first in 0..4 {
            let fixture = &fixture;
            scope.spawn(move || {
                for number in (first..count).step_by(4) {
                    let options = "--stop-timeout 0 --failover auto -w /";
                    output_on(fixture, "B", &format!("run -d --name job{number} {options} -- sleep infinity"));
                }
            });
        }
    });
    let is_protected = |job: &JobView| job.node == "B" && job.witness.is_some();
    let ids = await_jobs(&fixture, count, is_protected);

    fixture.lab.kill_daemon("B").expect("it runs");
    fixture.rejoin("B");
    assert_eq!(await_jobs(&fixture, count, is_protected), ids);
    let before = opened(&fixture, "B");
    // Only time shows that the new daemon renews the leases.
    std::thread::sleep(std::time::Duration::from_millis(lifecycle::lease::LEASE_MS));
    assert_eq!(await_jobs(&fixture, count, is_protected), ids);
    let connections = opened(&fixture, "B") - before;
    assert!(connections < count, "the idle node has opened {connections} connections");

    output_on(&fixture, "A", "drain B");
    assert_eq!(await_jobs(&fixture, count, |job| job.node != "B"), ids);
    for node in ["A", "B", "C"] {
        let log = std::fs::read_to_string(fixture.lab.names().state(node).join("daemon.log")).expect("a log");
        let is_bad = |line: &&str| line.contains("lease has expired") || line.contains("refused a connection");
        assert_eq!(log.lines().find(is_bad), None, "node {node}");
    }
}
