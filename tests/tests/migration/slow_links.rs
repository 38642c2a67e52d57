//! Pauses that outlast the timeouts of a migration, because the link is slow.

use std::time::Duration;

use lab::Shaping;
use tests::Setup;
use tests::python::{Python, expect};

/// Moves a job that keeps overwriting `store` with as much as the link carries in 12 seconds.
fn move_while_rewriting(store: &str, options: &[&str]) {
    let fixture = Setup::default().links(Shaping::new(8, 10)).up();
    let mut job = Python::start(&fixture, "A", "job", options);
    job.run(&format!("import io, os, threading; store = {store}; done = threading.Event()"));
    job.run("ballast = os.urandom(5_000_000)");
    job.run(
        "def write():
    global data
    while not done.wait(0.5):
        data = os.urandom(100_000); store.seek(0); store.writelines([data] * 120); store.flush()",
    );
    std::thread::scope(|scope| {
        let migration = scope.spawn(|| expect(&fixture, "A", &["move", "job", "B", "--downtime-goal", "1h"], 0));
        // The daemon would refuse a job that writes its files this fast from the start.
        while !migration.is_finished() && !fixture.state_logs().contains("the migration begins") {
            std::thread::sleep(Duration::from_millis(50));
        }
        job.run("writer = threading.Thread(target=write); writer.start()");
    });
    job.run("done.set(); writer.join(); store.seek(0)");
    assert_eq!(job.run("store.read() == data * 120"), "True");
}

#[test]
#[ignore = "slow: the pause must outlast the commit timeout"]
fn the_commit_waits_for_memory_that_is_still_being_sent() {
    move_while_rewriting("io.BytesIO(os.urandom(12_000_000))", &[]);
}

#[test]
#[ignore = "slow: the pause must outlast the timeouts of both shims"]
fn the_pause_waits_for_files_that_are_still_being_sent() {
    move_while_rewriting("open('/srv/data/file', 'w+b')", &["-v", "/srv/data"]);
}
