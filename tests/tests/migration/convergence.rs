//! A job that dirties memory faster than it is copied: throttling, parallel connections, and the limit on the downtime.

use api::{MigrationOutcome, MigrationSummary, Obstacle};
use tests::Fixture;
use tests::cli::{assert_says, expect};
use tests::fixture::text;
use tests::programs::memory_writer;
use tests::python::Python;

/// The size of the writer's memory.
const MEMORY_BYTES: u64 = 16 << 20;

fn migrate(fixture: &Fixture, to: &str, options: &[&str]) -> MigrationOutcome {
    let output = fixture.try_migd("A", &[&["move", "writer", to, "--json"], options].concat());
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|_| panic!("{}{}{}", text(&output.stdout), text(&output.stderr), fixture.logs("A", "writer")))
}

fn moved(fixture: &Fixture, to: &str, options: &[&str]) -> Box<MigrationSummary> {
    match migrate(fixture, to, options) {
        MigrationOutcome::Moved(summary) => summary,
        other => panic!("{other:?}\n{}", fixture.logs("A", "writer")),
    }
}

#[test]
fn a_fast_writer_is_throttled_without_noticing() {
    let fixture = Fixture::new();
    let _ = fixture.run("A", "writer", &[&memory_writer(&fixture)]);
    fixture.wait_for_log("A", "writer", "pass 0");
    let mut passes = 0;
    let mut check = || {
        passes += 1;
        let killed = fixture.try_migd("A", &["kill", "-s", "USR1", "writer"]);
        assert!(killed.status.success(), "{}{}", text(&killed.stderr), fixture.logs("A", "writer"));
        fixture.wait_for_log("A", "writer", &format!("pass {passes}"));
    };

    // The link must be well above the writer's lowest rate. Between two of the longest pauses, the writer dirties about
    // 80 pages on an emulated CPU, which makes 14 MB/s.
    let summary = moved(&fixture, "B", &["--bandwidth", "32MB"]);
    assert!(summary.throttled.is_some() && summary.freeze_bytes < MEMORY_BYTES / 2, "{summary:?}");
    check();

    let summary = moved(&fixture, "A", &["--connections", "3", "--downtime-goal", "10s"]);
    assert!(summary.throttled.is_none() && summary.precopy_bytes > MEMORY_BYTES / 2, "{summary:?}");
    check();

    let outcome = migrate(&fixture, "B", &["--max-downtime", "1ms"]);
    assert_eq!(
        outcome.obstacles().iter().map(|obstacle| &obstacle.code).collect::<Vec<_>>(),
        [Obstacle::DOWNTIME_LIMIT]
    );
    check();
}

#[test]
fn a_missed_downtime_goal_is_explained() {
    let fixture = Fixture::new();
    let _job = Python::start(&fixture, "A", "job", &[]);
    let command = ["move", "job", "B", "--downtime-goal", "1ms", "--dry-run"];
    assert_says(&expect(&fixture, "A", &command, 0), &["exceeds the goal of 1ms; its largest part is"]);
    assert_says(&expect(&fixture, "A", &command[..5], 0), &["exceeded the goal of 1ms", "the largest measured part"]);
}

/// Keeps writing to a shared file through short-lived mappings that leave its access time unchanged.
const HIDDEN_WRITER: &str = "
import threading, time
SIZE = 8 << 20
file = os.open('/dev/shm/data', os.O_RDWR | os.O_CREAT)
os.write(file, b'x' * SIZE)
whole, expected, running = mmap.mmap(file, SIZE), bytearray(b'x' * SIZE), True
if USE_MOUNT:
    libc = ctypes.CDLL(None)
    assert libc.unshare(0x20000) == libc.mount(b'/dev/shm', b'/mnt', None, 0x1000, None) == 0
    assert libc.mount(None, b'/mnt', None, 0x1000 | 0x20 | 0x400, None) == 0
    file = os.open('/mnt/data', os.O_RDWR)
def write():
    count = 0
    while running:
        count += 1
        USE_MOUNT or fcntl.fcntl(file, fcntl.F_SETFL, os.O_NOATIME)
        with mmap.mmap(file, SIZE) as brief:
            brief[count * 4099 % SIZE] = expected[count * 4099 % SIZE] = count % 100
        fcntl.fcntl(file, fcntl.F_SETFL, 0)
        time.sleep(0.002)
thread = threading.Thread(target=write)
thread.start()";

#[test]
#[ignore = "slow: two rare ways to write to a file"]
fn writes_through_mappings_without_access_times_are_copied() {
    let fixture = Fixture::new();
    for (name, use_mount) in [("flag", "False"), ("mount", "True")] {
        let mut job = Python::start(&fixture, "A", name, &[]);
        job.run(&HIDDEN_WRITER.replace("USE_MOUNT", use_mount));
        fixture.back_and_forth(name, 1, |_| ());
        assert_eq!(job.run("running = False\nthread.join()\nwhole[:] == expected"), "True", "{name}");
    }
}
