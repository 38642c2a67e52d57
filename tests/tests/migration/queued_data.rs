//! The data in a job's sockets is bounded, shows in `migd stats`, and is copied before the pause.

use std::ops::Range;

use api::stats::ClusterStats;
use tests::cli::{assert_says, expect};
use tests::python::Python;
use tests::streams::{JOB, Pace, Streams, Transfer};
use tests::wait::eventually;
use tests::{Fixture, Setup};

const CLIENTS: u64 = 24;
const BYTES: usize = 2 << 20;

fn wait_for_socket_memory(fixture: &Fixture, expected: Range<u64>) {
    eventually(|| {
        let stats: ClusterStats = serde_json::from_str(&fixture.migd_output("A", &["stats", "--json"])).expect("JSON");
        let bytes = stats.jobs.first().and_then(|job| job.socket_memory_bytes);
        bytes.filter(|bytes| expected.contains(bytes)).ok_or(format!("{bytes:?} bytes instead of {expected:?}"))
    });
}

fn the_pause_copies_little(engine: &str) {
    let fixture = Setup::default().unkind().up();
    // The data that is queued at the start must outlast both migrations. Afterwards, the user-space TCP keeps only 32 KB
    // for each slow client, and a quarter of that is less than the job's other state in the pause.
    let slow_download = Transfer { download: 0..BYTES, client_reads: Pace::steady(1000), ..Transfer::default() };
    let unread_upload = Transfer { upload: 0..BYTES, server_reads: Pace::steady(0), ..Transfer::default() };
    for (kind, transfer) in [("slow downloads", slow_download), ("unread uploads", unread_upload)] {
        let streams = Streams::start(&fixture, engine);
        let mut moves = Vec::new();
        streams.verify_after(&fixture, streams.load(&fixture, CLIENTS, transfer), || {
            for (from, to) in [("A", "B"), ("B", "A")] {
                let queued = streams.wait_until_queued(&fixture, CLIENTS * 32_000);
                wait_for_socket_memory(&fixture, queued / 2..queued * 3);
                assert!(kind != "slow downloads" || queued < CLIENTS * 400_000, "slow clients hold {queued} bytes");
                let paused = fixture.move_job(JOB, from, to).summary.freeze_bytes;
                // Restored sockets have room again, which the clients find with their next probe of the window.
                let arrived = streams.wait_until_queued(&fixture, 0).saturating_sub(queued);
                moves.push((paused.saturating_sub(arrived), queued));
            }
        });
        eprintln!("{kind}: old bytes in the pause and bytes queued: {moves:?}");
        assert!(moves.iter().all(|(paused, queued)| *paused < queued / 4), "the pause copies the {kind}");
    }
}

#[test]
fn the_pause_copies_little_with_user_tcp() {
    the_pause_copies_little("user");
}

#[test]
fn the_pause_copies_little_with_kernel_tcp() {
    the_pause_copies_little("kernel");
}

/// Changes a figure in the /proc/meminfo that the node's daemon and new shims read.
fn pretend(fixture: &Fixture, node: &str, figure: &str, kilobytes: u64) {
    let file = fixture.path(&format!("meminfo-{node}-{figure}"));
    let edit = format!("sed 's/^{figure}:.*/{figure}: {kilobytes} kB/' /proc/meminfo >{file}");
    fixture.sh(node, &format!("{edit} && mount --bind {file} /proc/meminfo"));
}

#[test]
fn socket_memory_is_limited_and_checked_by_the_target() {
    const LIMIT: u64 = 2 << 20;
    /// A connection may still fill the buffers that it had when the limit was reached. Without one, it holds about 450 KB.
    const ALLOWANCE: u64 = 192 << 10;
    let fixture = Fixture::new();
    for node in ["A", "B"] {
        pretend(&fixture, node, "MemTotal", 16 * LIMIT / 1024);
    }
    let streams = Streams::start(&fixture, "user");
    let unread_upload = Transfer { upload: 0..BYTES, server_reads: Pace::steady(0), ..Transfer::default() };
    streams.verify_after(&fixture, streams.load(&fixture, CLIENTS, unread_upload), || {
        for (from, to) in [("A", "B"), ("B", "A")].repeat(2) {
            let queued = streams.wait_until_queued(&fixture, LIMIT / 2);
            eprintln!("the sockets hold {queued} bytes");
            assert!(queued < LIMIT + CLIENTS * ALLOWANCE, "the sockets hold {queued} bytes on node {from}");
            fixture.move_job(JOB, from, to);
        }
        pretend(&fixture, "B", "MemAvailable", 1024);
        let refusal = expect(&fixture, "A", &["move", JOB, "B"], 3);
        assert_says(&refusal, &["the job's sockets hold", "node B has memory for only 0 MB"]);
    });
}

#[test]
fn only_a_listener_with_remote_clients_and_default_buffers_limits_unsent_data_with_kernel_tcp() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &["--tcp", "kernel"]);
    job.run(
        "from socket import *
def mark(address, *option):
    listener = socket(); option and listener.setsockopt(*option)
    listener.bind((address, 0)); listener.listen()
    return listener.getsockopt(IPPROTO_TCP, TCP_NOTSENT_LOWAT)",
    );
    let marks =
        "mark(''), mark('127.0.0.1'), mark('', IPPROTO_TCP, TCP_NOTSENT_LOWAT, 7), mark('', SOL_SOCKET, SO_SNDBUF, 9)";
    assert_eq!(job.run(marks), "(131072, 0, 7, 0)");
    fixture.back_and_forth("job", 2, |_| ());
    assert_eq!(job.run(marks), "(131072, 0, 7, 0)");
}
