//! A job that dirties memory faster than it is copied: throttling, parallel connections, and the limit on the downtime.

use api::{MigrationOutcome, MigrationSummary, Obstacle};
use tests::Fixture;
use tests::fixture::text;
use tests::programs::memory_writer;

/// The size of the writer's memory.
const MEMORY_BYTES: u64 = 16 << 20;

fn migrate(fixture: &Fixture, to: &str, options: &[&str]) -> MigrationOutcome {
    let output =
        fixture.migd("A", &[&["move", "writer", to, "--json"], options].concat()).output().expect("migd starts");
    serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|_| panic!("{}{}", text(&output.stdout), text(&output.stderr)))
}

fn moved(outcome: MigrationOutcome) -> Box<MigrationSummary> {
    match outcome {
        MigrationOutcome::Moved(summary) => summary,
        other => panic!("{other:?}"),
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
        let _ = fixture.migd_output("A", &["kill", "-s", "USR1", "writer"]);
        fixture.wait_for_log("A", "writer", &format!("pass {passes}"));
    };

    let summary = moved(migrate(&fixture, "B", &["--bandwidth", "16MB"]));
    assert!(summary.throttled.is_some() && summary.freeze_bytes < MEMORY_BYTES / 2, "{summary:?}");
    check();

    let summary = moved(migrate(&fixture, "A", &["--connections", "3", "--downtime-goal", "10s"]));
    assert!(summary.throttled.is_none() && summary.precopy_bytes > MEMORY_BYTES / 2, "{summary:?}");
    check();

    let outcome = migrate(&fixture, "B", &["--max-downtime", "1ms"]);
    assert_eq!(
        outcome.obstacles().iter().map(|obstacle| &obstacle.code).collect::<Vec<_>>(),
        [Obstacle::DOWNTIME_LIMIT]
    );
    check();
}
