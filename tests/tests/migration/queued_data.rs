//! The data in a job's sockets shows in `migd stats`, and is copied before the pause.

use std::ops::Range;

use api::stats::ClusterStats;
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
    let slow_download = Transfer { download: 0..BYTES, client_reads: Pace::steady(10_000), ..Transfer::default() };
    let unread_upload = Transfer { upload: 0..BYTES, server_reads: Pace::steady(0), ..Transfer::default() };
    for (kind, transfer) in [("slow downloads", slow_download), ("unread uploads", unread_upload)] {
        let streams = Streams::start(&fixture, engine);
        let mut moves = Vec::new();
        streams.verify_after(&fixture, streams.load(&fixture, CLIENTS, transfer), || {
            for (from, to) in [("A", "B"), ("B", "A")] {
                let queued = streams.wait_until_queued(&fixture, CLIENTS * 32_000);
                wait_for_socket_memory(&fixture, queued / 2..queued * 3);
                moves.push((fixture.move_job(JOB, from, to).summary.freeze_bytes, queued));
            }
        });
        eprintln!("{kind}: bytes in the pause and bytes queued: {moves:?}");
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
