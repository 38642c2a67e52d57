//! `migd history`.

use std::io::Write;
use std::process::Stdio;

use api::RecordedOutcome::{Aborted, InProgress, Moved, Refused};
use api::{Initiator, JobState, MigrationRecord, RecordedOutcome};
use tests::Fixture;
use tests::cli::{assert_says, expect};
use tests::fixture::{Process, text};
use tests::wait::eventually;

/// The records that a node lists, and its warnings.
fn history(fixture: &Fixture, at: &str, arguments: &[&str]) -> (Vec<MigrationRecord>, String) {
    let output = fixture.try_migd(at, &[&["history", "--json"], arguments].concat());
    assert!(output.status.success(), "{}", text(&output.stderr));
    (serde_json::from_slice(&output.stdout).expect("records"), text(&output.stderr))
}

fn await_last(fixture: &Fixture, at: &str, outcome: RecordedOutcome) -> MigrationRecord {
    eventually(|| match history(fixture, at, &["-n", "1"]).0.pop() {
        Some(last) if last.outcome == outcome => Ok(last),
        last => Err(format!("not {outcome}: {last:?}\n{}", fixture.state_logs())),
    })
}

/// Starts a migration to node C that would take minutes, and waits until the job's shim conducts it.
fn begin_slow_move(fixture: &Fixture) -> Process {
    let mut command = fixture.migd("A", &["move", "web", "C", "--bandwidth", "100kB"]);
    let mut client = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("migd starts");
    eventually(|| {
        let jobs = fixture.lab.jobs("A").map_err(|error| error.to_string())?;
        let has_begun =
            jobs.iter().any(|job| job.state == JobState::Moving) || matches!(client.try_wait(), Ok(Some(_)));
        has_begun.then_some(()).ok_or_else(|| format!("no migration: {jobs:?}"))
    });
    client.into()
}

#[test]
fn records_name_their_initiator_and_outlive_their_source() {
    let mut fixture = Fixture::with_nodes(3);
    let job = fixture.run("B", "web", &["sleep", "999"]);
    assert_eq!(history(&fixture, "A", &["web"]), (Vec::new(), String::new()));
    assert_says(&expect(&fixture, "A", &["history", "wbe"], 1), &["there is no job"]);

    // Node A forwards the request, and takes no part.
    let moved = fixture.migd("A", &["move", "web", "C"]).env("SUDO_USER", "ada\x1b[2J").output().expect("migd starts");
    assert!(moved.status.success(), "{}", text(&moved.stderr));
    expect(&fixture, "A", &["drain", "B"], 0);
    expect(&fixture, "C", &["move", "web", "B"], 3);
    expect(&fixture, "B", &["drain", "C"], 0);

    let (records, warnings) = history(&fixture, "A", &[]);
    let [moved, refused, drained] = &records[..] else { panic!("{records:#?}") };
    assert_eq!((&*moved.job, &moved.job_id, &*moved.source, &*moved.target), ("web", &job.id.to_string(), "B", "C"));
    assert_eq!((moved.outcome, &moved.initiator), (Moved, &Initiator::Operator));
    assert_eq!((moved.user.as_deref(), &*warnings), (Some("ada\x1b[2J"), ""));
    assert!(moved.downtime_us > Some(0) && moved.duration_us > moved.downtime_us && moved.bytes > Some(0), "{moved:?}");
    assert!(refused.outcome == Refused && refused.code.is_some() && refused.downtime_us.is_none(), "{refused:?}");
    assert_eq!((drained.outcome, &drained.initiator, drained.user.is_some()), (Moved, &Initiator::Drain, true));
    assert_says(&expect(&fixture, "B", &["history", "web"], 0), &["ada?[2J", "refused", "is drained", "drain ("]);
    assert_eq!(history(&fixture, "C", &[&job.id.job.as_str()[..4], "-n", "2"]).0, records[1..]);
    assert_eq!(history(&fixture, "C", &["--since", "2200-01-01"]).0, []);

    fixture.lab.kill_daemon("C").expect("it runs");
    let (without_source, warnings) = history(&fixture, "A", &[]);
    assert!(without_source.contains(moved) && without_source.contains(drained), "{without_source:#?}");
    assert_says(&warnings, &["node C"]);

    // Only the file of node B has the first record now.
    fixture.lab.kill_daemon("B").expect("it runs");
    let path = fixture.lab.names().state("B").join("migrations.jsonl");
    let mut file = std::fs::File::options().append(true).open(path).expect("the history's file");
    file.write_all(br#"{"id":"torn","job"#).expect("it is writable");
    fixture.lab.restart_daemon("B").expect("it starts");
    assert!(history(&fixture, "B", &[]).0.contains(moved));
}

#[test]
#[ignore = "slow: restarts daemons three times"]
fn a_migration_whose_daemon_dies_gets_its_outcome() {
    let mut fixture = Fixture::with_nodes(3);
    let program = "import os, time; data = os.urandom(12_000_000); print('ready', flush=True); time.sleep(999)";
    let _ = fixture.run("B", "web", &["/usr/bin/python3", "-c", program]);
    fixture.wait_for_log("B", "web", "ready");

    let _client = begin_slow_move(&fixture);
    fixture.lab.kill_daemon("B").expect("it runs");
    fixture.rejoin("B");
    let begun = await_last(&fixture, "B", InProgress);
    eventually(|| {
        let output = fixture.try_migd("B", &["move", "--cancel", "web"]);
        output.status.success().then_some(()).ok_or_else(|| text(&output.stderr))
    });
    assert_eq!(await_last(&fixture, "B", Aborted).id, begun.id);
    fixture.wait_until_empty("C");

    // Both nodes lose the end of this one, and each infers it without the other.
    fixture.move_job("web", "B", "C");
    let moved = await_last(&fixture, "A", Moved);
    fixture.wait_until_empty("B");
    for node in ["B", "C"] {
        fixture.lab.kill_daemon(node).expect("it runs");
        let path = fixture.lab.names().state(node).join("migrations.jsonl");
        let lines = std::fs::read_to_string(&path).expect("the history's file");
        let others: String = lines.split_inclusive('\n').filter(|line| !line.contains("\"moved\"")).collect();
        std::fs::write(path, others).expect("it is writable");
    }
    for node in ["B", "C"] {
        fixture.lab.restart_daemon(node).expect("it starts");
        let inferred = await_last(&fixture, node, Moved);
        assert_eq!((&inferred.id, inferred.duration_us), (&moved.id, None));
        fixture.lab.kill_daemon(node).expect("it runs");
    }
}
