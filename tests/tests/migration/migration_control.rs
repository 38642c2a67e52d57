//! The limits of a migration, its cancellation, and its dry run.

use std::process::Stdio;
use std::time::{Duration, Instant};

use api::{JobState, MigrationCheck};
use tests::cli::{assert_says, expect};
use tests::fixture::text;
use tests::python::Python;
use tests::{Fixture, Setup};

/// The size of the job's memory and of its file. Copying either takes minutes at the nodes' default bandwidth.
const BYTES: u64 = 12_000_000;
const BYTES_PER_SECOND: u64 = 100_000;

/// Starts a migration to node B, cancels it on that node once it `has_begun`, and returns the migration's error output.
fn cancel(fixture: &Fixture, options: &[&str], has_begun: impl Fn() -> bool) -> String {
    let mut command = fixture.migd("A", &[&["move", "job", "B"], options].concat());
    let migration = command.stderr(Stdio::piped()).spawn().expect("migd starts");
    let deadline = Instant::now() + Duration::from_secs(60);
    while !has_begun() {
        assert!(Instant::now() < deadline, "the migration did not begin\n{}", fixture.state_logs());
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_says(&expect(fixture, "B", &["move", "--cancel", "job"], 0), &["cancelled", "running on node A"]);
    let output = migration.wait_with_output().expect("migd exits");
    assert_eq!(output.status.code(), Some(4), "{}", text(&output.stderr));
    text(&output.stderr)
}

#[test]
fn a_migration_is_predicted_limited_and_cancelled() {
    let fixture = Setup::default().daemon_arguments(&format!("--bandwidth {BYTES_PER_SECOND}")).up();
    let mut job = Python::start(&fixture, "A", "job", &[]);
    job.run(&format!("import os; data = os.urandom({BYTES})"));
    let before = job.run("hash(data)");
    assert_says(&expect(&fixture, "B", &["move", "--cancel", "job"], 1), &["is not migrating"]);

    let is_moving = || fixture.lab.jobs("A").is_ok_and(|jobs| jobs[0].state == JobState::Moving);
    assert_says(&cancel(&fixture, &[], is_moving), &["it was cancelled", "still running on node A"]);
    // The first abort leaves pages in the send queue, which must not keep the target from accepting the job again.
    for _ in 0..2 {
        assert_says(&expect(&fixture, "B", &["move", "job", "B", "--timeout", "1"], 4), &["time limit of 1s"]);
    }

    fixture.sh("A", &format!("mkdir /srv/data && head -c {BYTES} /dev/urandom > /srv/data/file"));
    let dry_run = fixture.migd_output("B", &["move", "job", "B", "--volume", "/srv/data", "--dry-run", "--json"]);
    let check: MigrationCheck = serde_json::from_str(&dry_run).expect("a check");
    let prediction = check.prediction.unwrap_or_else(|| panic!("{dry_run}"));
    assert!(prediction.bytes >= 2 * BYTES && !prediction.downtime.is_zero(), "{dry_run}");
    assert!(prediction.duration.as_secs() >= 2 * BYTES / BYTES_PER_SECOND, "{dry_run}");

    // A client that takes over from the one that began a migration, as a Kubernetes controller does, must see it.
    let target = || fixture.lab.jobs("A").expect("the daemon responds").remove(0).moving_to;
    let is_copying = || fixture.file_on("B", "/srv/data").exists() && target().as_deref() == Some("B");
    assert_says(&cancel(&fixture, &["-v", "/srv/data"], is_copying), &["phase files", "it was cancelled"]);
    assert_eq!(target(), None);

    let unlimited = ["move", "job", "B", "--bandwidth", "none", "--max-downtime", "1h", "--downtime-goal", "1h"];
    let result = expect(&fixture, "A", &unlimited, 0);
    assert!(result.starts_with("job: A -> B") && result.lines().count() == 1, "{result}");
    assert_eq!(job.run("hash(data), os.path.getsize('/srv/data/file')"), format!("({before}, {BYTES})"));
}
