//! `--max-downtime` and predictions on links whose delay or rate decides the outcome, however fast the CPUs are.

use api::MigrationCheck;
use lab::Shaping;
use tests::cli::{assert_says, expect};
use tests::python::Python;
use tests::streams::{JOB, Pace, Streams, Transfer};
use tests::{Fixture, Setup};

#[test]
fn a_move_beyond_the_limit_is_refused_or_aborted_and_explained() {
    let fixture = Setup::default().links(Shaping::new(40, 20)).up();
    let mut job = Python::start(&fixture, "A", "job", &[]);
    let attempt = |limit| expect(&fixture, "A", &["move", "job", "B", "--max-downtime", limit], 4);
    // The limit suffices for the round trip to B, but not for the one back to the store as well.
    assert_says(&attempt("25ms"), &["phase offer", "it would be paused", "the largest predicted part"]);

    // No prediction counts the data in pipes, for which the link needs three seconds.
    job.run("data = os.urandom(1 << 20); pipes = [os.pipe() for _ in range(15)]");
    job.run("for _, end in pipes: fcntl.fcntl(end, fcntl.F_SETPIPE_SZ, len(data)); os.write(end, data)");
    assert_says(&attempt("1s"), &["the pause could not end within", "the largest measured part"]);
    fixture.wait_until_empty("B");
    assert_eq!(job.run("all(os.read(end, len(data)) == data for end, _ in pipes)"), "True");

    expect(&fixture, "A", &["move", "job", "B", "--max-downtime", "1m"], 0);
    assert_eq!(job.run("len(pipes)"), "15");
}

#[test]
fn a_dry_run_counts_queued_data() {
    const CLIENTS: u64 = 64;
    let fixture = Fixture::new();
    let predicted_bytes = || {
        // At this rate, the memory counts as compressed both times.
        let output = fixture.migd_output("A", &["move", JOB, "B", "--dry-run", "--json", "--bandwidth", "100KB"]);
        serde_json::from_str::<MigrationCheck>(&output).expect("a check").prediction.expect("a prediction").bytes
    };
    let streams = Streams::start(&fixture, "user");
    let without_clients = predicted_bytes();
    let unread = Transfer { upload: 0..1 << 20, server_reads: Pace::steady(0), ..Transfer::default() };
    streams.verify_after(&fixture, streams.load(&fixture, CLIENTS, unread), || {
        let (queued, predicted) = (streams.wait_until_queued(&fixture, CLIENTS * 32_000), predicted_bytes());
        assert!(
            predicted > without_clients + queued / 2,
            "{predicted} bytes with {queued} queued, {without_clients} without"
        );
    });
}
