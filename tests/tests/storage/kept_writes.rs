//! A managed volume keeps the writes that it has accepted, and takes little more space than it uses.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::fs::{FallocateFlags, fallocate};
use tests::cli::{expect, output as migd};
use tests::wait::wait_until;
use tests::{Fixture, repetitions};

const PROGRAM: &str = include_str!("../../programs/kept_writes.py");

/// Takes all space of a disk at once, and then whatever becomes free, until `is_over`. Then it returns all.
fn hoard(path: &Path, is_over: impl Fn() -> bool) {
    let file = File::create(path).expect("there is room for a name");
    while !is_over() {
        for step in [1 << 35, 1 << 20, 1 << 12] {
            let end = file.metadata().expect("it is open").len();
            let _ = fallocate(&file, FallocateFlags::empty(), end, step);
        }
        std::thread::yield_now();
    }
    fs::remove_file(path).expect("it exists");
}

fn check_run(fixture: &Fixture, run: usize, kinds: &[&str]) {
    let (name, stop) = (format!("job{run}"), fixture.path(&format!("stop{run}")));
    let options = ["run", "-d", "--name", &name, "-v", &format!("{name}:/mnt"), "-w", "/mnt"];
    expect(fixture, "A", &[&options[..], &["--", "/usr/bin/python3", "-c", PROGRAM, &stop], kinds].concat(), 0);
    fixture.wait_for_log("A", &name, "ready");
    for round in 0..3 {
        // The disk fills up at another moment of the job's work each time.
        std::thread::sleep(Duration::from_millis(700 + (run as u64 * 3 + round) * 137 % 1000));
        let start = Instant::now();
        let is_refused = || !migd(fixture, &format!("ps -a {name}")).contains("running  ");
        hoard(&fixture.lab.names().state("A").join("filler"), || start.elapsed().as_secs() >= 2 && is_refused());
    }
    fs::write(stop, "").expect("the directory is writable");
    assert_eq!(migd(fixture, &format!("wait {name}")), "0\n", "{kinds:?}: {}", fixture.logs("A", &name));
    migd(fixture, &format!("rm {name}"));
    migd(fixture, &format!("volume rm {name}"));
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
fn a_volume_offers_the_whole_disk_and_takes_about_what_it_uses() {
    let fixture = Fixture::with_nodes(1);
    migd(&fixture, "run -d --name db --stop-timeout 0 -v data:/mnt -w /mnt -- sleep infinity");
    let volumes = fs::read_dir(fixture.lab.names().state("A").join("volumes")).expect("it exists");
    let image = volumes.flatten().map(|entry| entry.path()).find(|path| path.extension().is_some_and(|it| it == "img"));
    let taken_mb = || image.as_ref().and_then(|path| path.metadata().ok()).expect("an image").blocks() >> 11;
    let sh = |script| expect(&fixture, "A", &["exec", "db", "sh", "-ec", script], 0);

    sh("fallocate -l 4G large");
    wait_until("the file has its space", || taken_mb() > 4096);
    // If the file is created during a pass of the guard, it counts twice until the next one.
    let free_blocks = || sh("stat -fc %a .").trim().parse::<u64>().expect("a number");
    wait_until("the volume offers the rest of the disk", || free_blocks() > 25 << 18);
    sh("rm large; echo text > small");
    wait_until("the space is returned", || taken_mb() < 400);
    migd(&fixture, "stop db");
    wait_until("the unused volume has only its journal and its tables", || taken_mb() < 64);
}
