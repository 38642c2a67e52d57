//! Nodes whose disk is full: their managed volumes, their daemon, and the reports of both.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::process::Command;

use tests::cli::{assert_says, expect, output as migd};
use tests::fixture::text;
use tests::wait::{eventually, wait_until};
use tests::{Fixture, Setup};

/// The file that fills a node's disk.
fn filler(fixture: &Fixture, node: &str) -> PathBuf {
    let state = fixture.lab.names().state(node);
    let device = |path: &std::path::Path| path.metadata().expect("it exists").dev();
    assert_ne!(device(&state), device(state.parent().expect("the lab")), "node {node} needs a disk of its own");
    state.join("filler")
}

/// Takes all free space of a node's disk without writing to it.
fn fill(fixture: &Fixture, node: &str) {
    let path = filler(fixture, node);
    let mut file = File::options().append(true).create(true).open(&path).expect("there is room for a name");
    let output = Command::new("fallocate").args(["-l", "33G"]).arg(path).output().expect("fallocate starts");
    assert!(text(&output.stderr).contains("No space"), "{output:?}");
    while file.write_all(&[0; 4096]).is_ok() {}
}

fn free(fixture: &Fixture, node: &str, bytes: u64) {
    let file = File::options().write(true).open(filler(fixture, node)).expect("it exists");
    let length = file.metadata().expect("it is open").len();
    file.set_len(length.saturating_sub(bytes)).and_then(|()| file.sync_all()).expect("it shrinks");
}

/// Runs a script in the volume of the job `db`, and returns its output or its errors.
fn in_volume(fixture: &Fixture, script: &str) -> Result<String, String> {
    let output = fixture.migd("A", &["exec", "db", "sh", "-ec", &format!("cd /mnt; {script}")]).output();
    let output = output.expect("migd starts");
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

fn await_output(fixture: &Fixture, command: &str, words: &str) {
    eventually(|| {
        let said = text(&fixture.try_migd("A", &[command]).stdout);
        if said.contains(words) { Ok(()) } else { Err(format!("no {words:?} in {said}")) }
    });
}

/// Waits until all data in the volume has a place in its image.
fn await_writeback(fixture: &Fixture) {
    let device = in_volume(fixture, "stat -c loop%Ld .").expect("it is mounted");
    let delayed = format!("/sys/fs/ext4/{}/delayed_allocation_blocks", device.trim());
    wait_until("the volume is written back", || fs::read_to_string(&delayed).expect("it is mounted") == "0\n");
}

fn await_metric(fixture: &Fixture, series: &str) {
    let address = (fixture.lab.layout().member("A").expect("a node").address, 7071).into();
    eventually(|| {
        let (mut stream, mut said) = (fixture.connect(address).map_err(|error| error.to_string())?, String::new());
        let _ = stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").and_then(|()| stream.read_to_string(&mut said));
        if said.contains(series) { Ok(()) } else { Err(format!("no {series} in {said}")) }
    });
}

/// A lab with the job `db` on node A, whose volume is larger than the disk and is limited to it.
fn lab() -> Fixture {
    let fixture = Setup::default().daemon_arguments("--metrics-listen 0.0.0.0").up();
    migd(&fixture, "volume create data --size 64G");
    migd(&fixture, "run -d --name db -v data:/mnt -- sleep infinity");
    eventually(|| in_volume(&fixture, "test $(stat -fc %a .) -lt $((32 << 18))"));
    fixture
}

fn restart_daemon(fixture: &mut Fixture) {
    fixture.lab.restart_daemon("A").expect("it starts");
    wait_until("node A has joined", || {
        fixture.migd("A", &["addr", "ls"]).output().is_ok_and(|output| output.status.success())
    });
}

#[test]
fn a_volume_keeps_its_unsynced_writes_when_another_program_fills_the_disk() {
    let fixture = lab();
    let written = "fallocate -l 8M log; mkdir a b; head -c 6M /dev/urandom | tee a/file | cksum";
    let sum = in_volume(&fixture, written).expect("there is room");
    fill(&fixture, "A");
    await_output(&fixture, "ps", "running, disk full");
    await_output(&fixture, "doctor", "volume data of job db on node A is full");
    await_metric(&fixture, r#"migd_job_volumes{name="db",state="full",node="A"} 1"#);
    await_metric(&fixture, r#"migd_disk_full{disk="volumes",node="A"} 1"#);
    await_writeback(&fixture);
    for refused in ["head -c 1M /dev/zero > b/file", "mkdir c"] {
        let said = in_volume(&fixture, refused).expect_err("the disk is full");
        assert!(said.contains("No space left"), "{said}");
    }
    let without_new_blocks = "touch $(seq 100); dd if=a/file of=log bs=1M conv=notrunc,fsync; sync -f .";
    in_volume(&fixture, without_new_blocks).expect("this needs no space");

    free(&fixture, "A", u64::MAX);
    eventually(|| in_volume(&fixture, "fallocate -l 4G large; rm large; sync -f ."));
    assert_eq!(in_volume(&fixture, "dd if=a/file iflag=direct bs=1M | cksum"), Ok(sum));
}

#[test]
#[ignore = "slow: writes until the disk is full"]
fn a_job_that_fills_the_disk_gets_enospc_and_can_make_room() {
    let fixture = lab();
    fill(&fixture, "A");
    free(&fixture, "A", 200 << 20);
    await_output(&fixture, "ps", "running, disk nearly full");
    let said = in_volume(&fixture, "yes > file").expect_err("the disk fills up");
    assert!(said.contains("No space left"), "{said}");
    let check =
        "sync -f .; test $(stat -c %s file) -gt 100000000; dd if=file iflag=direct bs=1M | tr -d 'y\\n' | wc -c";
    assert_eq!(in_volume(&fixture, check).as_deref(), Ok("0\n"));
    await_output(&fixture, "ps", "running, disk full");
    eventually(|| in_volume(&fixture, "rm -f file; head -c 20M /dev/zero > file; sync file"));
}

#[test]
#[ignore = "slow: writes 100 MB"]
fn much_unsynced_data_survives_a_program_that_fills_the_disk_repeatedly() {
    let fixture = lab();
    let sum = in_volume(&fixture, "yes | head -c 100M | tee file | cksum").expect("there is room");
    (0..5).for_each(|_| fill(&fixture, "A"));
    await_writeback(&fixture);
    assert_eq!(in_volume(&fixture, "sync file; dd if=file iflag=direct bs=1M | cksum"), Ok(sum));
}

#[test]
fn a_job_whose_volume_is_missing_is_shown_as_waiting() {
    let fixture = Setup::default().daemon_arguments("--metrics-listen 0.0.0.0").up();
    migd(&fixture, "run -d --name db --restart=always -v data:/mnt -- sleep infinity");
    let volumes = fixture.lab.names().state("A").join("volumes");
    fs::rename(&volumes, volumes.with_extension("aside")).expect("it exists");
    migd(&fixture, "kill -s USR1 db");
    await_output(&fixture, "ps", "waiting to start");
    await_output(&fixture, "doctor", "job db can't be restarted on node A");
    await_metric(&fixture, r#"migd_job_waiting{name="db",node="A"} 1"#);
    fs::rename(volumes.with_extension("aside"), &volumes).expect("it exists");
    await_output(&fixture, "ps", "running");
}

/// Kills node A's daemon and its deputy, so that nothing limits its volumes.
fn kill_guards(fixture: &mut Fixture) {
    wait_until("the daemon has a deputy", || !fixture.deputies("A").is_empty());
    fixture.lab.kill_daemon("A").expect("it was running");
    fixture.deputies("A").into_iter().for_each(tests::processes::kill);
}

#[test]
fn a_restart_repairs_a_volume_that_failed_without_its_guard() {
    let mut fixture = lab();
    in_volume(&fixture, "echo kept > file; sync -f .").expect("there is room");
    let jobs: Vec<api::JobView> = serde_json::from_str(&migd(&fixture, "ps --json")).expect("a listing");
    let volume = PathBuf::from(format!("/proc/{}/root/mnt", jobs[0].pid.expect("it runs")));
    kill_guards(&mut fixture);
    // This takes the blocks that were allocated ahead.
    assert!(
        Command::new("fallocate").args(["-l", "1G"]).arg(volume.join("large")).status().expect("it starts").success()
    );
    let mut names = 0_u32..;
    wait_until("the volume fails", || {
        fill(&fixture, "A");
        Command::new("sync").arg("-f").arg(&volume).output().expect("sync starts");
        let made = fs::create_dir(volume.join(names.next().expect("a number").to_string()));
        made.is_err_and(|error| error.kind() == std::io::ErrorKind::ReadOnlyFilesystem)
    });
    restart_daemon(&mut fixture);
    await_output(&fixture, "ps", "running, volume failed");
    await_output(&fixture, "doctor", "and then: migd restart db");
    await_metric(&fixture, r#"migd_job_volumes{name="db",state="failed",node="A"} 1"#);
    free(&fixture, "A", u64::MAX);
    migd(&fixture, "restart db");
    assert_eq!(in_volume(&fixture, "echo new >> file; sync -f .; cat file").as_deref(), Ok("kept\nnew\n"));
}

#[test]
fn data_that_is_dropped_at_writeback_is_reported() {
    let mut fixture = lab();
    in_volume(&fixture, "yes | head -c 1M > file; sync -f .").expect("there is room");
    let jobs: Vec<api::JobView> = serde_json::from_str(&migd(&fixture, "ps --json")).expect("a listing");
    let path = format!("/proc/{}/root/mnt/file", jobs[0].pid.expect("it runs"));
    let mut file = File::options().append(true).open(path).expect("it exists");
    kill_guards(&mut fixture);
    wait_until("a writeback fails", || {
        fill(&fixture, "A");
        file.write_all(&vec![1; 1 << 20]).and_then(|()| file.sync_data()).is_err()
    });
    free(&fixture, "A", u64::MAX);
    restart_daemon(&mut fixture);
    in_volume(&fixture, "echo new > other; sync other").expect("the journal is intact");
    await_output(&fixture, "ps", "running, volume failed");
}

#[test]
fn a_preallocated_volume_is_independent_of_its_disk_and_its_daemon() {
    let mut fixture = Fixture::new();
    assert_says(&expect(&fixture, "B", &["volume", "create", "data", "--size", "64G", "--preallocate"], 1), &["space"]);
    expect(&fixture, "B", &["volume", "create", "data", "--size", "64M", "--preallocate"], 0);
    expect(&fixture, "B", &["run", "-d", "--name", "db", "-v", "data:/mnt", "--", "sleep", "infinity"], 0);
    fill(&fixture, "A");
    free(&fixture, "A", 40 << 20);
    assert_says(&expect(&fixture, "B", &["move", "db", "A", "--dry-run"], 3), &["free"]);
    free(&fixture, "A", u64::MAX);
    for node in ["A", "B", "A"] {
        migd(&fixture, &format!("move db {node}"));
    }
    fill(&fixture, "A");
    await_output(&fixture, "ps", "disk full");
    in_volume(&fixture, "yes | head -c 40M > file; sync -f .; rm file; sync -f .").expect("the volume has room");

    let jobs: Vec<api::JobView> = serde_json::from_str(&migd(&fixture, "ps --json")).expect("a listing");
    let path = format!("/proc/{}/root/mnt/file", jobs[0].pid.expect("it runs"));
    fixture.lab.kill_daemon("A").expect("it was running");
    fill(&fixture, "A");
    let mut file = File::create(path).expect("the volume has room");
    let error = std::io::copy(&mut std::io::repeat(b'y'), &mut file).expect_err("the volume fills up");
    assert_eq!(error.kind(), std::io::ErrorKind::StorageFull);
    let written = file.sync_all().and_then(|()| file.metadata()).expect("all writes reach the disk").len();
    assert!(written > 40 << 20, "{written}");
    restart_daemon(&mut fixture);
    let read = in_volume(&fixture, "dd if=file iflag=direct bs=1M | tr -dc y | wc -c");
    assert_eq!(read, Ok(format!("{written}\n")));
}

#[test]
fn the_node_with_the_store_starts_and_can_be_emptied_on_a_full_disk() {
    let mut fixture = lab();
    migd(&fixture, "run -d --name other --restart=always -- sleep infinity");
    let inode = in_volume(&fixture, "echo kept > file; sync -f .; stat -c %i file").expect("there is room");
    fixture.lab.kill_daemon("A").expect("it was running");
    fill(&fixture, "A");
    restart_daemon(&mut fixture);
    for command in ["stop other", "rm other", "move db B", "volume prune"] {
        fill(&fixture, "A");
        migd(&fixture, command);
    }
    assert_eq!(in_volume(&fixture, "cat file; stat -c %i file"), Ok(format!("kept\n{inode}")));
    free(&fixture, "A", u64::MAX);
    migd(&fixture, "move db A");
    assert_eq!(in_volume(&fixture, "cat file; stat -c %i file"), Ok(format!("kept\n{inode}")));
}
