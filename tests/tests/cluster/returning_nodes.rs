//! Neither a node that returns nor a restored store overrides a later run.

use api::{CopyStatus, JobState, JobView, VolumeView, request, unix_ms};
use lab::{Shaping, call};
use tests::cli::{assert_says, expect, migd_on};
use tests::fixture::text;
use tests::wait::{eventually, wait_until};
use tests::{Fixture, Setup, processes};

const PROTECTED: &str = "-v data:/mnt --standby C --standby-interval 1s --allow-stale 5m --failover auto";

/// Repeats a command until it prints these words, whatever its exit status.
fn await_words(fixture: &Fixture, node: &str, line: &str, words: &str) {
    eventually(|| {
        let output = fixture.try_migd(node, &Vec::from_iter(line.split(' ')));
        let said = text(&output.stdout) + &text(&output.stderr);
        said.contains(words).then_some(()).ok_or_else(|| format!("no {words:?} in: {said}\n{}", fixture.state_logs()))
    });
}

fn await_running(fixture: &Fixture, via: &str, holds: impl Fn(&JobView) -> bool) -> JobView {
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

/// Restores the store of node A, whose daemon is down.
fn restore_store(fixture: &Fixture, backup: &str) {
    let (binary, state) = (tests::fixture::binary(), fixture.lab.names().state("A"));
    fixture.sh("A", &format!("{} cluster restore {backup} --state {}", binary.display(), state.display()));
}

/// Starts the job `db` on node B, and cuts that node's power once the job is protected.
fn lose_protected_job(fixture: &mut Fixture, options: &str) -> JobView {
    migd_on(fixture, "B", &format!("run -d --name db -w / {options} sleep infinity"), 0);
    for directory in ["/mnt", "/srv/files"].into_iter().filter(|directory| options.contains(directory)) {
        migd_on(fixture, "B", &format!("exec db cp /etc/passwd {directory}/first"), 0);
        // Otherwise, the power cut may undo the write, and leave a copy that is merely stale.
        migd_on(fixture, "B", &format!("exec db sync {directory}/first"), 0);
    }
    let written_ms = Some(unix_ms());
    let is_copied = |job: &JobView| job.standby.as_ref().is_some_and(|it| it.since_ms > written_ms);
    let old = await_running(fixture, "A", |job| job.witness.is_some() && is_copied(job));
    fixture.lab.cut_power("B").unwrap();
    old
}

#[test]
fn the_later_run_wins_in_a_restored_store_although_its_node_registers_last() {
    let mut fixture = Fixture::with_nodes(3);
    migd_on(&fixture, "C", "run --rm -w / -v data:/mnt touch /mnt/first", 0);
    migd_on(&fixture, "B", "run --rm -w / -v data:/mnt touch /mnt/overridden", 0);
    let backup = fixture.path("backup");
    migd_on(&fixture, "A", &format!("cluster backup {backup}"), 0);
    fixture.lab.kill_daemon("B").unwrap();
    migd_on(&fixture, "C", "run --rm -w / -v data:/mnt --allow-stale 1h touch /mnt/later", 0);

    for node in ["A", "C"] {
        fixture.lab.kill_daemon(node).unwrap();
    }
    restore_store(&fixture, &backup);
    for node in ["A", "B"] {
        fixture.lab.restart_daemon(node).unwrap();
    }
    await_words(&fixture, "B", "volume prune", "node C has not registered");
    fixture.lab.restart_daemon("C").unwrap();
    await_words(&fixture, "B", "volume prune --diverged --dry-run", "on node B");
    assert_eq!(holder(&fixture, "A").as_deref(), Some("C"));
    assert_eq!(migd_on(&fixture, "A", "run --rm -w / -v data:/mnt ls /mnt/later", 0), "/mnt/later\n");
}

#[test]
fn a_takeover_by_the_failed_node_keeps_the_replacement() {
    let mut fixture = Setup::default().nodes(3).short_timing().up();
    let backup = fixture.lab.names().state("B").join("store-backup.json");
    migd_on(&fixture, "B", "run -d --name other -w / --restart=always sleep infinity", 0);
    wait_until("node B keeps a backup that lists all nodes", || {
        std::fs::read_to_string(fixture.file_on("B", &backup)).is_ok_and(|backup| backup.contains("\"node/C\""))
    });
    let old = lose_protected_job(&mut fixture, PROTECTED);
    let new = await_running(&fixture, "A", |job| job.name == "db" && job.id != old.id);
    migd_on(&fixture, "C", "exec db touch /mnt/later", 0);
    fixture.lab.cut_power("A").unwrap();
    fixture.reboot("B");

    processes::stop(fixture.daemon("C"));
    await_words(&fixture, "B", "cluster takeover --forget A", "node B serves the cluster store now");
    await_words(&fixture, "B", "volume prune", "node C has not registered");
    processes::go_on(fixture.daemon("C"));
    await_running(&fixture, "B", |job| job.name == "other");
    wait_until("the replacement has its volume", || holder(&fixture, "B").as_deref() == Some("C"));
    migd_on(&fixture, "B", "volume prune --diverged", 0);
    assert_eq!(migd_on(&fixture, "B", "exec db ls /mnt/later", 0), "/mnt/later\n");
    let listing = migd_on(&fixture, "B", "ps", 0);
    assert!(listing.contains(new.id.job.short()) && !listing.contains(old.id.job.short()), "{listing}");
    assert!(!listing.contains("cut off"), "{listing}");
}

#[test]
fn commands_that_a_node_has_missed_outlast_a_restored_store() {
    let mut fixture = Setup::default().nodes(3).short_timing().up();
    migd_on(&fixture, "A", "node label B role=db", 0);
    let run = |name: &str| {
        migd_on(
            &fixture,
            "B",
            &format!("run -d --name {name} -w / --failover auto --require role=db sleep infinity"),
            0,
        );
        await_running(&fixture, "A", |job| job.name == name && job.witness.is_some());
    };
    let backup = fixture.path("backup");
    ["stopped", "removed", "untouched"].into_iter().for_each(run);
    migd_on(&fixture, "A", &format!("cluster backup {backup}"), 0);
    ["stopped-new", "removed-new"].into_iter().for_each(run);
    fixture.lab.cut_power("B").unwrap();
    migd_on(&fixture, "C", "stop stopped stopped-new removed removed-new", 0);
    migd_on(&fixture, "C", "rm removed removed-new", 0);

    fixture.lab.cut_power("C").unwrap();
    fixture.lab.kill_daemon("A").unwrap();
    restore_store(&fixture, &backup);
    fixture.lab.restart_daemon("A").unwrap();
    fixture.reboot("B");
    await_words(&fixture, "A", "volume prune", "node C has not registered");
    fixture.reboot("C");
    wait_until("only the untouched job has a claim, and runs", || {
        let jobs = call(&fixture.lab.control("A"), &request::Jobs::new(false)).map(|listing| listing.jobs);
        matches!(jobs.as_deref(), Ok([job]) if job.name == "untouched" && job.state == JobState::Running)
    });
    assert_eq!(fixture.shims("B").len(), 1);
    migd_on(&fixture, "A", "start stopped stopped-new", 0);
    assert_eq!(fixture.shims("B").len(), 3);
}

#[test]
fn a_stop_outlasts_a_restored_store_that_lists_the_job_on_its_former_node() {
    let mut fixture = Setup::default().nodes(4).short_timing().up();
    migd_on(&fixture, "D", "run -d --name db -w / --restart=always sleep infinity", 0);
    let backup = fixture.path("backup");
    migd_on(&fixture, "A", &format!("cluster backup {backup}"), 0);
    migd_on(&fixture, "A", "move db B", 0);
    migd_on(&fixture, "A", "node label B role=db", 0);
    migd_on(&fixture, "A", "update --failover auto --require role=db db", 0);
    await_running(&fixture, "A", |job| job.node == "B" && job.witness.is_some());
    fixture.lab.cut_power("B").unwrap();
    migd_on(&fixture, "C", "stop db", 0);

    for node in ["C", "D", "A"] {
        fixture.lab.kill_daemon(node).unwrap();
    }
    restore_store(&fixture, &backup);
    fixture.lab.restart_daemon("A").unwrap();
    // The job's node registers first, then the node with the receipt, and the former node last.
    fixture.reboot("B");
    await_words(&fixture, "A", "volume prune", "node C has not registered");
    fixture.lab.restart_daemon("C").unwrap();
    await_words(&fixture, "A", "volume prune", "node D has not registered");
    fixture.lab.restart_daemon("D").unwrap();
    eventually(|| {
        let listing = call(&fixture.lab.control("B"), &request::Jobs::new(true)).map_err(|error| error.to_string())?;
        let is_stopped = matches!(&listing.jobs[..], [job] if job.node == "B" && job.stopped);
        is_stopped.then_some(()).ok_or_else(|| format!("{listing:?}\n{}", fixture.state_logs()))
    });
    assert_eq!(fixture.shims("B").len(), 0);
}

#[test]
fn a_removed_job_stays_down_after_a_restore_and_a_removal_needs_its_receipt() {
    let mut fixture = Setup::default().nodes(3).short_timing().up();
    migd_on(&fixture, "B", "run -d --name db -w / --restart=always sleep infinity", 0);
    migd_on(&fixture, "B", "node label B role=db", 0);
    migd_on(&fixture, "B", "update --require role=db db", 0);
    let backup = fixture.path("backup");
    migd_on(&fixture, "A", &format!("cluster backup {backup}"), 0);
    fixture.lab.cut_power("B").unwrap();
    await_words(&fixture, "A", "node forget B", "db");

    let receipts = fixture.lab.names().state("C").join("receipts");
    std::fs::write(&receipts, "").unwrap();
    assert_says(&migd_on(&fixture, "C", "rm db", 1), &["job db is stopped", "node C can't write"]);
    std::fs::remove_file(&receipts).unwrap();
    migd_on(&fixture, "C", "rm db", 0);

    fixture.lab.kill_daemon("A").unwrap();
    restore_store(&fixture, &backup);
    fixture.lab.restart_daemon("A").unwrap();
    let log = fixture.lab.names().state("C").join("daemon.log");
    wait_until("node C has applied its receipt", || {
        std::fs::read_to_string(&log).unwrap().contains("repeated a command")
    });
    // The job could now be restarted there, which forgetting its node does at once.
    migd_on(&fixture, "A", "node label C role=db", 0);
    assert_says(&tests::cli::retry(&fixture, "A", "node forget B"), &["lost"]);
    assert_eq!(fixture.shims("C").len(), 0);
}

#[test]
fn a_lost_job_leaves_its_volume_to_the_job_that_has_rescued_it() {
    let mut fixture = Setup::default().nodes(3).short_timing().up();
    migd_on(&fixture, "A", "node label B role=db", 0);
    let old = lose_protected_job(&mut fixture, &format!("{PROTECTED} --require role=db"));
    await_words(&fixture, "A", "events --since 1h", "job lost db");
    migd_on(&fixture, "C", "run -d --name rescue -w / -v data:/mnt --allow-stale 1h sleep infinity", 0);
    migd_on(&fixture, "C", "exec rescue touch /mnt/later", 0);
    fixture.reboot("B");
    let event = format!("events --since 1h --filter event=set_aside --filter job={}", old.name);
    await_words(&fixture, "B", &event, "superseded-data");
    assert_eq!((holder(&fixture, "A").as_deref(), fixture.shims("B").len()), (Some("C"), 0));
    assert_says(&expect(&fixture, "A", &["start", "db"], 1), &["in use by job rescue"]);
    migd_on(&fixture, "A", "stop -t 0 rescue", 0);
    migd_on(&fixture, "A", "start db", 0);
    assert_eq!(migd_on(&fixture, "A", "exec db ls /mnt/later", 0), "/mnt/later\n");
}

#[test]
fn a_job_is_reverted_to_its_superseded_copies_and_back() {
    let mut fixture = Setup::default().nodes(3).short_timing().up();
    let old = lose_protected_job(&mut fixture, &format!("{PROTECTED} -v /srv/files"));
    await_running(&fixture, "A", |job| job.name == "db" && job.id != old.id);
    assert_says(&expect(&fixture, "A", &["volume", "revert", "db"], 1), &["no node that is up has a superseded copy"]);
    migd_on(&fixture, "A", "exec db touch /mnt/later /srv/files/later", 0);
    fixture.reboot("B");
    for kept in ["superseded-data", "/srv/files.superseded"] {
        await_words(&fixture, "B", "events --since 1h --filter event=set_aside", kept);
    }
    let listing = || migd_on(&fixture, "A", "exec db find /mnt /srv/files -name first -o -name later", 0);

    assert_says(
        &migd_on(&fixture, "A", "volume revert db", 0),
        &["runs on node B", "node C keeps the replaced data as"],
    );
    assert_eq!(listing(), "/mnt/first\n/srv/files/first\n");
    migd_on(&fixture, "A", "move db C", 0);
    assert_says(
        &migd_on(&fixture, "A", "volume revert db", 0),
        &["runs on node C", "node C keeps the replaced data as"],
    );
    assert_says(&listing(), &["/mnt/first", "/mnt/later", "/srv/files/later"]);
}

#[test]
fn the_last_copy_of_a_later_run_outlasts_a_restored_store() {
    let mut fixture = Fixture::with_nodes(4);
    migd_on(&fixture, "A", "run --rm -w / -v data:/mnt true", 0);
    migd_on(&fixture, "C", "run --rm -w / -v data:/mnt touch /mnt/first", 0);
    migd_on(&fixture, "B", "run --rm -w / -v data:/mnt touch /mnt/overridden", 0);
    let backup = fixture.path("backup");
    migd_on(&fixture, "A", &format!("cluster backup {backup}"), 0);
    fixture.lab.kill_daemon("B").unwrap();
    migd_on(&fixture, "C", "run --rm -w / -v data:/mnt --allow-stale 1h touch /mnt/later", 0);
    await_words(&fixture, "C", "events --since 1h --filter event=stale_start", "data_age_ms");
    migd_on(&fixture, "D", "run --rm -w / -v data:/mnt true", 0);

    fixture.lab.cut_power("D").unwrap();
    fixture.lab.kill_daemon("A").unwrap();
    restore_store(&fixture, &backup);
    for node in ["A", "B"] {
        fixture.lab.restart_daemon(node).unwrap();
    }
    eventually(|| {
        let output = fixture.try_migd("A", &["node", "forget", "D"]);
        output.status.success().then_some(()).ok_or_else(|| text(&output.stderr))
    });
    await_words(&fixture, "A", "volume prune --diverged --dry-run", "diverged copy of data on node C");
    assert!(!migd_on(&fixture, "A", "volume prune --dry-run", 0).contains("on node C"));
    migd_on(&fixture, "B", "run -d --name db -w / -v data:/mnt sleep infinity", 0);
    assert_says(
        &expect(&fixture, "A", &["move", "db", "C"], 3),
        &["has writes of another run", "prune --diverged data"],
    );
    migd_on(&fixture, "A", "update --standby C db", 0);
    await_words(&fixture, "C", "events --since 1h --filter event=set_aside", "superseded-data");
    migd_on(&fixture, "A", "update --standby none db", 0);
    migd_on(&fixture, "A", "volume revert db", 0);
    assert_eq!(migd_on(&fixture, "A", "exec db ls /mnt/later", 0), "/mnt/later\n");
    assert_says(&migd_on(&fixture, "A", "volume ls", 0), &["A (stale"]);
}

#[test]
fn an_interrupted_fetch_leaves_no_old_copy_that_passes_for_current() {
    let mut fixture = Setup::default().nodes(3).short_timing().links(Shaping::new(16, 2)).up();
    migd_on(&fixture, "C", "run --rm -w / -v data:/srv true", 0);
    let old = lose_protected_job(&mut fixture, &PROTECTED.replace("/mnt", "/srv"));
    await_running(&fixture, "A", |job| job.name == "db" && job.id != old.id);
    migd_on(&fixture, "C", "rm -f db", 0);
    migd_on(&fixture, "C", "run --rm -w / -v data:/srv dd if=/dev/urandom of=/srv/later bs=1M count=64", 0);
    fixture.reboot("B");
    await_words(&fixture, "B", "volume ls", "B (stale");
    let backup = fixture.path("backup");
    migd_on(&fixture, "A", &format!("cluster backup {backup}"), 0);

    let (state, source) = (fixture.lab.names().state("B"), fixture.daemon("C"));
    std::thread::scope(|scope| {
        scope.spawn(|| fixture.try_migd("B", &["run", "--rm", "-w", "/", "-v", "data:/srv", "true"]));
        let entries = format!("cat {}/volumes/*.json", state.display());
        wait_until("node B expects the later generation", || fixture.sh("B", &entries).contains("generation"));
        processes::kill(source);
    });
    fixture.lab.cut_power("C").unwrap();
    fixture.lab.kill_daemon("A").unwrap();
    restore_store(&fixture, &backup);
    fixture.lab.restart_daemon("A").unwrap();
    await_words(&fixture, "A", "volume prune", "node C has not registered");
    assert_ne!(holder(&fixture, "A").as_deref(), Some("B"));
    assert_says(&migd_on(&fixture, "A", "volume ls", 0), &["B (stale"]);
}
