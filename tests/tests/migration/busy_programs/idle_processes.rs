//! Processes that are queried before the pause, and changes after that.

use tests::python::Python;
use tests::{Fixture, Setup};

use super::precopy::migrate_with_change;

/// The cases of `idle_process.c`.
const IDLE: [&str; 9] = ["limit", "handler", "barrier", "memory", "name", "slack", "score", "pending", "lock"];
const CHANGED: [&str; 8] = ["action", "one-shot", "running-timer", "new-timer", "stack", "heap", "subreaper", "advice"];

fn keeps_every_change(fixture: &Fixture) {
    let (program, cases) = (super::compile(fixture, "idle_process"), [&IDLE[..], &CHANGED].concat());
    let mut job = Python::start(fixture, "A", "job", &[]);
    job.run(&format!(
        "import resource, subprocess
workers = [subprocess.Popen([{program:?}, case], 0, stdin=subprocess.PIPE, stdout=subprocess.PIPE) for case in {cases:?}]
def lines(): return {{worker.stdout.readline().decode().strip() for worker in workers}}
def step(): return [worker.stdin.write(b'.') for worker in workers] and lines()
# With this many fds, the pause injects no calls to list them.
spare = [os.dup(0) for _ in range(128)]
lines()"
    ));
    // The source deletes this file after the migration.
    let mut directories = std::fs::read_dir(fixture.lab.names().state("A").join("jobs")).expect("A has a job");
    let log = directories.find_map(|job| std::fs::File::open(job.ok()?.path().join("shim.log")).ok());
    migrate_with_change(fixture, &mut job, |job| {
        job.run("step(); resource.prlimit(workers[0].pid, resource.RLIMIT_NOFILE, (99, 99))");
    });
    fixture.move_job("job", "B", "A");
    assert_eq!(job.run("step()"), "{'kept'}");
    let logs = std::io::read_to_string(log.expect("the shim has a log")).expect("it is text");
    assert!(logs.contains(&format!(" {} processes have been idle", IDLE.len())), "{logs}");
}

#[test]
fn changes_after_the_query_are_kept() {
    keeps_every_change(&Fixture::new());
}

#[test]
fn the_early_state_equals_a_full_dump() {
    keeps_every_change(&Setup::default().verifying_idle_state().up());
}
