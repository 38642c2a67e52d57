//! Neither a node that returns nor a restored store overrides a later run.

use api::{CopyStatus, JobEntry, JobState, VolumeView, request, unix_ms};
use lab::call;
use tests::fixture::text;
use tests::python::{assert_says, expect};
use tests::wait::{eventually, wait_until};
use tests::{Fixture, Setup, processes};

const PROTECTED: &str = "-v data:/mnt --standby C --standby-interval 1s --allow-stale 5m --failover auto";

/// Runs `migd` with arguments that contain no spaces.
fn migd(fixture: &Fixture, node: &str, line: &str) -> String {
    expect(fixture, node, &Vec::from_iter(line.split(' ')), 0)
}

/// Repeats a command until it prints these words, whatever its exit status.
fn await_words(fixture: &Fixture, node: &str, line: &str, words: &str) {
    eventually(|| {
        let output = fixture.migd(node, &Vec::from_iter(line.split(' '))).output().expect("migd starts");
        let said = text(&output.stdout) + &text(&output.stderr);
        said.contains(words).then_some(()).ok_or_else(|| format!("no {words:?} in: {said}\n{}", fixture.state_logs()))
    });
}

fn await_running(fixture: &Fixture, via: &str, holds: impl Fn(&JobEntry) -> bool) -> JobEntry {
    eventually(|| {
        let listing = call(&fixture.lab.control(via), &request::Jobs::new(false)).map_err(|error| error.to_string())?;
        let found = listing.jobs.iter().find(|job| job.state == JobState::Running && holds(job));
        found.cloned().ok_or_else(|| format!("{listing:?}\n{}", fixture.state_logs()))
    })
}

/// The node with the current copy of the volume `data`.
fn holder(fixture: &Fixture, via: &str) -> Option<String> {
    let volumes: Vec<VolumeView> =
        serde_json::from_str(&fixture.migd_output(via, &["volume", "ls", "--json"])).unwrap();
    let copies = volumes.into_iter().find(|volume| volume.name == "data")?.copies;
    copies.into_iter().find(|copy| copy.state == CopyStatus::Current).map(|copy| copy.node)
}

/// Starts the job `db` on node B, and cuts that node's power once the job is protected.
fn lose_protected_job(fixture: &mut Fixture, options: &str) -> JobEntry {
    migd(fixture, "B", &format!("run -d --name db -w / {options} sleep infinity"));
    for directory in ["/mnt", "/srv/files"].into_iter().filter(|directory| options.contains(directory)) {
        migd(fixture, "B", &format!("exec db cp /etc/passwd {directory}/first"));
        // Otherwise, the power cut may undo the write, and leave a copy that is merely stale.
        migd(fixture, "B", &format!("exec db sync {directory}/first"));
    }
    let written_ms = Some(unix_ms());
    let is_copied = |job: &JobEntry| job.service.standby.as_ref().is_some_and(|it| it.since_ms > written_ms);
    let old = await_running(fixture, "A", |job| job.service.witness.is_some() && is_copied(job));
    fixture.lab.cut_power("B").unwrap();
    old
}

#[test]
fn the_later_run_wins_in_a_restored_store_although_its_node_registers_last() {
    let mut fixture = Fixture::with_nodes(3);
    migd(&fixture, "C", "run --rm -w / -v data:/mnt touch /mnt/first");
    migd(&fixture, "B", "run --rm -w / -v data:/mnt touch /mnt/overridden");
    let backup = fixture.path("backup");
    migd(&fixture, "A", &format!("cluster backup {backup}"));
    fixture.lab.kill_daemon("B").unwrap();
    migd(&fixture, "C", "run --rm -w / -v data:/mnt --allow-stale 1h touch /mnt/later");

    for node in ["A", "C"] {
        fixture.lab.kill_daemon(node).unwrap();
    }
    let (binary, state) = (tests::fixture::binary(), fixture.lab.names().state("A"));
    fixture.sh("A", &format!("{} cluster restore {backup} --state {}", binary.display(), state.display()));
    for node in ["A", "B"] {
        fixture.lab.restart_daemon(node).unwrap();
    }
    await_words(&fixture, "B", "volume prune", "node C has not registered");
    fixture.lab.restart_daemon("C").unwrap();
    await_words(&fixture, "B", "volume prune --diverged --dry-run", "on node B");
    assert_eq!(holder(&fixture, "A").as_deref(), Some("C"));
    assert_eq!(migd(&fixture, "A", "run --rm -w / -v data:/mnt ls /mnt/later"), "/mnt/later\n");
}

#[test]
fn a_takeover_by_the_failed_node_keeps_the_replacement() {
    let mut fixture = Setup::default().nodes(3).short_timing().up();
    let backup = fixture.lab.names().state("B").join("store-backup.json");
    migd(&fixture, "B", "run -d --name other -w / --restart=always sleep infinity");
    wait_until("node B keeps a backup that lists all nodes", || {
        std::fs::read_to_string(fixture.file_on("B", &backup)).is_ok_and(|backup| backup.contains("\"node/C\""))
    });
    let old = lose_protected_job(&mut fixture, PROTECTED);
    let new = await_running(&fixture, "A", |job| job.name == "db" && job.id != old.id);
    migd(&fixture, "C", "exec db touch /mnt/later");
    fixture.lab.cut_power("A").unwrap();
    fixture.reboot("B");

    processes::stop(fixture.daemon("C"));
    await_words(&fixture, "B", "cluster takeover --forget A", "node B serves the cluster store now");
    await_words(&fixture, "B", "volume prune", "node C has not registered");
    processes::go_on(fixture.daemon("C"));
    await_running(&fixture, "B", |job| job.name == "other");
    wait_until("the replacement has its volume", || holder(&fixture, "B").as_deref() == Some("C"));
    migd(&fixture, "B", "volume prune --diverged");
    assert_eq!(migd(&fixture, "B", "exec db ls /mnt/later"), "/mnt/later\n");
    let listing = migd(&fixture, "B", "ps");
    assert!(listing.contains(&new.id[..12]) && !listing.contains(&old.id[..12]), "{listing}");
    assert!(!listing.contains("cut off"), "{listing}");
}

#[test]
fn a_lost_job_leaves_its_volume_to_the_job_that_has_rescued_it() {
    let mut fixture = Setup::default().nodes(3).short_timing().up();
    migd(&fixture, "A", "node label B role=db");
    let old = lose_protected_job(&mut fixture, &format!("{PROTECTED} --require role=db"));
    await_words(&fixture, "A", "events --since 1h", "job lost db");
    migd(&fixture, "C", "run -d --name rescue -w / -v data:/mnt --allow-stale 1h sleep infinity");
    migd(&fixture, "C", "exec rescue touch /mnt/later");
    fixture.reboot("B");
    let event = format!("events --since 1h --filter event=set_aside --filter job={}", old.name);
    await_words(&fixture, "B", &event, "superseded-data");
    assert_eq!((holder(&fixture, "A").as_deref(), fixture.shims("B").len()), (Some("C"), 0));
    assert_says(&expect(&fixture, "A", &["start", "db"], 1), &["in use by job rescue"]);
    migd(&fixture, "A", "stop -t 0 rescue");
    migd(&fixture, "A", "start db");
    assert_eq!(migd(&fixture, "A", "exec db ls /mnt/later"), "/mnt/later\n");
}

#[test]
fn a_job_is_reverted_to_its_superseded_copies_and_back() {
    let mut fixture = Setup::default().nodes(3).short_timing().up();
    let old = lose_protected_job(&mut fixture, &format!("{PROTECTED} -v /srv/files"));
    await_running(&fixture, "A", |job| job.name == "db" && job.id != old.id);
    assert_says(&expect(&fixture, "A", &["volume", "revert", "db"], 1), &["no node that is up has a superseded copy"]);
    migd(&fixture, "A", "exec db touch /mnt/later /srv/files/later");
    fixture.reboot("B");
    for kept in ["superseded-data", "/srv/files.superseded"] {
        await_words(&fixture, "B", "events --since 1h --filter event=set_aside", kept);
    }
    let listing = || migd(&fixture, "A", "exec db find /mnt /srv/files -name first -o -name later");

    assert_says(&migd(&fixture, "A", "volume revert db"), &["runs on node B", "node C keeps the replaced data as"]);
    assert_eq!(listing(), "/mnt/first\n/srv/files/first\n");
    migd(&fixture, "A", "move db C");
    assert_says(&migd(&fixture, "A", "volume revert db"), &["runs on node C", "node C keeps the replaced data as"]);
    assert_says(&listing(), &["/mnt/first", "/mnt/later", "/srv/files/later"]);
}

#[test]
fn the_last_copy_of_a_later_run_outlasts_a_restored_store() {
    let mut fixture = Fixture::with_nodes(4);
    migd(&fixture, "A", "run --rm -w / -v data:/mnt true");
    migd(&fixture, "C", "run --rm -w / -v data:/mnt touch /mnt/first");
    migd(&fixture, "B", "run --rm -w / -v data:/mnt touch /mnt/overridden");
    let backup = fixture.path("backup");
    migd(&fixture, "A", &format!("cluster backup {backup}"));
    fixture.lab.kill_daemon("B").unwrap();
    migd(&fixture, "C", "run --rm -w / -v data:/mnt --allow-stale 1h touch /mnt/later");
    await_words(&fixture, "C", "events --since 1h --filter event=stale_start", "data_age_ms");
    migd(&fixture, "D", "run --rm -w / -v data:/mnt true");

    fixture.lab.cut_power("D").unwrap();
    fixture.lab.kill_daemon("A").unwrap();
    let (binary, state) = (tests::fixture::binary(), fixture.lab.names().state("A"));
    fixture.sh("A", &format!("{} cluster restore {backup} --state {}", binary.display(), state.display()));
    for node in ["A", "B"] {
        fixture.lab.restart_daemon(node).unwrap();
    }
    await_words(&fixture, "A", "node forget D", "node D");
    await_words(&fixture, "A", "volume prune --diverged --dry-run", "diverged copy of data on node C");
    assert!(!migd(&fixture, "A", "volume prune --dry-run").contains("on node C"));
    migd(&fixture, "B", "run -d --name db -w / -v data:/mnt sleep infinity");
    assert_says(
        &expect(&fixture, "A", &["move", "db", "C"], 3),
        &["has writes of another run", "prune --diverged data"],
    );
    migd(&fixture, "A", "update --standby C db");
    await_words(&fixture, "C", "events --since 1h --filter event=set_aside", "superseded-data");
    migd(&fixture, "A", "update --standby none db");
    migd(&fixture, "A", "volume revert db");
    assert_eq!(migd(&fixture, "A", "exec db ls /mnt/later"), "/mnt/later\n");
    assert_says(&migd(&fixture, "A", "volume ls"), &["A (stale"]);
}
