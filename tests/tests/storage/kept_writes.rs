//! A managed volume keeps the writes that it has accepted, and takes little more space than it uses.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate};
use tests::cli::{assert_says, expect, migd_on, output as migd};
use tests::wait::wait_until;
use tests::{Fixture, Setup, repetitions};

const PROGRAM: &str = include_str!("../../programs/kept_writes.py");

/// Takes all space of a disk at once, and then whatever becomes free, until `is_over`. Then it returns all.
fn hoard(path: &Path, is_over: impl Fn() -> bool) {
    let file = File::create(path).expect("there is room for a name");
    while !is_over() {
        // ext4 keeps what a failing call has allocated. Other file systems need one that fits.
        let free = rustix::fs::fstatvfs(&file).map_or(0, |disk| disk.f_bavail * disk.f_frsize);
        for step in [free / 64 * 63, 1 << 35, 1 << 20, 1 << 12] {
            let end = file.metadata().expect("it is open").len();
            let _ = fallocate(&file, FallocateFlags::empty(), end, step);
        }
        std::thread::yield_now();
    }
    fs::remove_file(path).expect("it exists");
}

/// Starts the program as the job `name`, in a volume of the same name.
fn start(fixture: &Fixture, name: &str, kinds: &[&str]) {
    let (volume, stop) = (format!("{name}:/mnt"), fixture.path(name));
    let options = ["run", "-d", "--name", name, "-v", &volume, "-w", "/mnt"];
    expect(fixture, "A", &[&options[..], &["--", "/usr/bin/python3", "-c", PROGRAM, &stop], kinds].concat(), 0);
    fixture.wait_for_log("A", name, "ready");
}

/// Fills the volumes' disk three times, at other moments of the job's work for each `run`.
fn fill_repeatedly(fixture: &Fixture, run: usize, is_refused: impl Fn() -> bool) {
    for round in 0..3 {
        std::thread::sleep(Duration::from_millis(700 + (run as u64 * 3 + round) * 137 % 1000));
        let start = Instant::now();
        hoard(&volumes(fixture).join("filler"), || start.elapsed().as_secs() >= 2 && is_refused());
    }
}

/// Has the job check its files, and removes it.
fn finish(fixture: &Fixture, name: &str) {
    fs::write(fixture.path(name), "").expect("the directory is writable");
    assert_eq!(migd(fixture, &format!("wait {name}")), "0\n", "{name}: {}", fixture.logs("A", name));
    migd(fixture, &format!("rm {name}"));
    migd(fixture, &format!("volume rm {name}"));
}

fn check_run(fixture: &Fixture, run: usize, kinds: &[&str]) {
    let name = format!("{}{run}", kinds.join("-"));
    start(fixture, &name, kinds);
    fill_repeatedly(fixture, run, || !migd(fixture, &format!("ps -a {name}")).contains("running  "));
    finish(fixture, &name);
}

/// The directory of node A's volumes, as that node sees it.
fn volumes(fixture: &Fixture) -> PathBuf {
    fixture.file_on("A", fixture.lab.names().state("A").join("volumes"))
}

/// Gives a node's volumes a disk of their own, which this command formats.
fn add_disk(fixture: &Fixture, node: &str, mkfs: &str) {
    let (disk, directory) = (fixture.path("disk"), fixture.lab.names().state(node).join("volumes"));
    let directory = directory.display();
    fixture.sh(node, &format!("truncate -s 8G {disk}; {mkfs} {disk}; mkdir -p {directory}; mount {disk} {directory}"));
}

#[test]
fn a_program_that_keeps_taking_all_free_space_costs_no_write() {
    let fixture = Fixture::with_nodes(1);
    let loads = [&["uploads", "writeback"][..], &["stream", "writeback"], &["uploads", "stream"], &["uploads"]];
    for (run, kinds) in loads.iter().cycle().take(repetitions(1, 20)).enumerate() {
        check_run(&fixture, run, kinds);
    }
}

#[test]
fn no_write_is_lost_while_the_daemon_is_down() {
    let mut fixture = Fixture::with_nodes(1);
    start(&fixture, "job", &["stream", "writeback"]);
    wait_until("the daemon has a deputy", || fixture.deputies("A").len() == 1);
    let first = fixture.deputies("A");
    fixture.lab.kill_daemon("A").expect("it runs");
    fill_repeatedly(&fixture, 0, || true);
    fixture.rejoin("A");
    wait_until("the new daemon has taken over", || fixture.deputies("A").len() == 1 && fixture.deputies("A") != first);
    finish(&fixture, "job");
    fixture.lab.kill_daemon("A").expect("it runs");
    wait_until("no process is left without a volume", || fixture.deputies("A").is_empty());
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn a_fragmented_volume_loses_no_write() {
    let fixture = Fixture::with_nodes(1);
    let fragment = "for n in $(seq 2000); do fallocate -l 2M $n; done; rm *[1-9]";
    expect(
        &fixture,
        "A",
        &["run", "--rm", "-v", "stream-writeback0:/mnt", "-w", "/mnt", "--", "sh", "-c", fragment],
        0,
    );
    check_run(&fixture, 0, &["stream", "writeback"]);
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn no_write_is_lost_on_other_file_systems() {
    for mkfs in ["mkfs.xfs -q", "mkfs.btrfs -q"] {
        let fixture = Fixture::with_nodes(1);
        add_disk(&fixture, "A", mkfs);
        check_run(&fixture, 0, &["uploads", "stream", "writeback"]);
    }
}

/// Like ZFS, ext2 has no way to allocate space without writing to it.
#[test]
fn a_disk_that_cannot_reserve_space_gets_a_volume_only_on_request() {
    let fixture = Fixture::new();
    add_disk(&fixture, "B", "mkfs.ext2 -q");
    migd(&fixture, "run -d --name db -v data:/mnt -- sleep infinity");
    let refusals = [("move db B --dry-run", 3), ("move db B", 3), ("run -d -v other:/mnt -- sleep infinity", 125)];
    for (command, status) in refusals {
        assert_says(&migd_on(&fixture, "B", command, status), &["can't reserve space", "unreserved-volumes = true"]);
    }
    drop(fixture);
    let fixture = Setup::default().nodes(1).daemon_arguments("--unreserved-volumes").up();
    add_disk(&fixture, "A", "mkfs.ext2 -q");
    migd(&fixture, "run --rm -v data:/mnt -- touch /mnt/file");
}

#[test]
fn a_volume_offers_the_whole_disk_and_takes_about_what_it_uses() {
    let fixture = Fixture::with_nodes(1);
    migd(&fixture, "run -d --name db --stop-timeout 0 -v data:/mnt -w /mnt -- sleep infinity");
    let entries = fs::read_dir(volumes(&fixture)).expect("it exists");
    let image = entries.flatten().map(|entry| entry.path()).find(|path| path.extension().is_some_and(|it| it == "img"));
    let taken_mb = || image.as_ref().and_then(|path| path.metadata().ok()).expect("an image").blocks() >> 11;
    let sh = |script| expect(&fixture, "A", &["exec", "db", "sh", "-ec", script], 0);

    sh("fallocate -l 4G large");
    wait_until("the file has its space", || taken_mb() > 4096);
    // If the file is created during a pass of the guard, it counts twice until the next one.
    let free_blocks = || sh("stat -fc %a .").trim().parse::<u64>().expect("a number");
    wait_until("the volume offers the rest of the disk", || free_blocks() > 25 << 18);
    sh("rm large; echo text > small");
    wait_until("the space is returned", || taken_mb() < 400);
    // A slow unmount keeps the device for several passes of the guard.
    let device = File::open(sh("findmnt -no SOURCE /mnt").trim()).expect("the loop device");
    migd(&fixture, "stop db");
    std::thread::sleep(std::time::Duration::from_millis(500));
    drop(device);
    wait_until("the unused volume has only its journal and its tables", || taken_mb() < 64);
}
