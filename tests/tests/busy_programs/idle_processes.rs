//! Processes that are queried before the pause, and the changes that follow: see `idle_processes.py`.

use tests::Fixture;
use tests::python::Python;

use super::precopy::{migrate_with_change, unverified};

fn migrate(fixture: &Fixture) {
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run(include_str!("idle_processes.py"));
    let jobs = fixture.lab.jobs("A").expect("the daemon responds");
    let slack = format!("/proc/{}/root/proc/{}/timerslack_ns", jobs[0].pid.expect("it runs"), job.run("pids[10]"));
    let mut directories =
        std::fs::read_dir(fixture.lab.names().state("A").join("jobs")).expect("it has a job").flatten();
    let log = directories.find_map(|job| std::fs::File::open(job.path().join("shim.log")).ok()).expect("it has a shim");
    migrate_with_change(fixture, &mut job, |job| {
        std::fs::write(slack, "12345").expect("root may write it");
        job.run("change_each()");
    });
    job.run("check()");
    let log = std::io::read_to_string(log).expect("it is text");
    assert!(log.contains("early queries of processes are reused"), "{log}");
}

#[test]
fn each_change_is_kept() {
    migrate(&unverified());
}

#[test]
fn each_change_equals_a_full_dump() {
    migrate(&Fixture::new());
}
