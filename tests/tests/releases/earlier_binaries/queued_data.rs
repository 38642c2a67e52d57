//! The previous release and this one exchange a job whose sockets hold data in both directions.

use lab::Disks;
use tests::fixture::binary;
use tests::streams::{JOB, Pace, Streams, Transfer};

use super::mixed::{FIFTH, Mixed};

const CLIENTS: u64 = 6;

fn exchange(engine: &str) {
    for upgraded in ["A", "B"] {
        let mut lab = Mixed::new(FIFTH, 2, Disks::Separate);
        lab.upgrade(&[upgraded]);
        let (fixture, streams) = (&lab.fixture, Streams::start(&lab.fixture, engine));
        // The FINs of the short transfers are queued too.
        let [slow, stalled, short] = [(3 << 20, 50_000), (3 << 20, 0), (150_000, 0)].map(|(bytes, bytes_per_s)| {
            let [client_reads, server_reads] = [Pace::steady(bytes_per_s); 2];
            let transfer = Transfer {
                download: 0..bytes,
                upload: bytes..2 * bytes,
                client_reads,
                server_reads,
                ..Transfer::default()
            };
            streams.load(fixture, CLIENTS, transfer)
        });
        streams.verify_after(fixture, slow.and(stalled).and(short), || {
            for (from, to) in [("A", "B"), ("B", "A"), ("A", "B")] {
                streams.wait_until_queued(fixture, CLIENTS * 200_000);
                fixture.move_job(JOB, from, to);
                lab.wait_for_shim(to, &if to == upgraded { binary() } else { FIFTH.binary() });
            }
        });
    }
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn queues_are_exchanged_with_user_tcp() {
    exchange("user");
}

#[test]
#[ignore = "slow: needs earlier releases"]
fn queues_are_exchanged_with_kernel_tcp() {
    exchange("kernel");
}
