//! Pauses that outlast the timeouts of a migration, because the link is slow.

use std::time::Duration;

use lab::Shaping;
use tests::Setup;
use tests::cli::expect;
use tests::python::Python;
use tests::streams::{JOB, Pace, Streams, Transfer};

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

#[test]
#[ignore = "slow: the fetch must outlast the timeouts of both shims"]
fn the_pause_waits_for_sockets_that_are_still_being_fetched_from_their_home() {
    const CLIENTS: u64 = 64;
    let fixture = Setup::default().nodes(3).up();
    let streams = Streams::start(&fixture, "user");
    let download = Transfer { download: 0..1 << 20, client_reads: Pace::steady(0), ..Transfer::default() };
    streams.verify_after(&fixture, streams.load(&fixture, CLIENTS, download), || {
        streams.wait_until_queued(&fixture, CLIENTS * 32_000);
        fixture.move_process(JOB, "A", "B");
        fixture.sh("A", "tc qdisc replace dev eth0 root tbf rate 3mbit burst 16kb latency 20ms");
        let downtime = Duration::from_micros(fixture.move_job(JOB, "B", "C").summary.downtime_us);
        assert!(downtime > Duration::from_secs(8), "the pause took only {downtime:?}");
        fixture.sh("A", "tc qdisc del dev eth0 root");
    });
}
