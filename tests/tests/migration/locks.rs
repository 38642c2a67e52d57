//! A job never runs without its file locks, and no other process gets one in between. The lab's nodes share the files.

use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tests::Fixture;
use tests::cli::{assert_says, migd};
use tests::python::Python;

/// The exit status of a refused migration.
const REFUSED: i32 = 3;
const FLOCK: &str = "fcntl.flock(file, fcntl.LOCK_EX)";

/// Starts the job `holder`, which runs `lock` with the open `file`. Returns the file's path too.
fn start(fixture: &Fixture, lock: &str) -> (Python, String) {
    let (mut job, path) = (Python::start(fixture, "A", "holder", &[]), fixture.path("lock"));
    job.run(&format!("import struct; file = open('{path}', 'w+'); {lock}"));
    (job, path)
}

fn count_locks(job: &mut Python) -> String {
    job.run("open(f'/proc/self/fdinfo/{file.fileno()}').read().count('lock:')")
}

#[test]
fn a_process_that_keeps_trying_never_gets_the_lock() {
    let fixture = Fixture::new();
    let records = "fcntl.lockf(file, fcntl.LOCK_EX, 1, 0); \
                   fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack('hhqqi4x', fcntl.F_WRLCK, 0, 1, 1, 0))";
    let (mut job, path) = start(&fixture, &format!("{FLOCK}; {records}"));
    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !is_over.load(Ordering::Relaxed) {
                assert!(File::open(&path).unwrap().try_lock_shared().is_err(), "the lock was free");
                std::thread::sleep(Duration::from_micros(300));
            }
        });
        let _stop = scopeguard::guard((), |()| is_over.store(true, Ordering::Relaxed));
        fixture.back_and_forth("holder", 3, |_| assert_eq!(count_locks(&mut job), "3"));
    });
}

#[test]
fn a_waiting_process_is_an_obstacle_and_gets_nothing_from_a_checkpoint() {
    let fixture = Fixture::new();
    let (mut job, path) = start(&fixture, FLOCK);
    let (rival, saved) = (File::open(&path).unwrap(), fixture.path("saved"));
    let waiter = std::thread::spawn(move || rival.lock().map(|()| rival).unwrap());
    for line in ["move holder B --dry-run", "move holder B"] {
        let process = format!("process {} on node A has the file open", std::process::id());
        assert_says(&migd(&fixture, line, REFUSED), &[&process, "--allow-lock-gap"]);
    }
    migd(&fixture, &format!("checkpoint holder -o {saved} --leave-running"), 0);
    assert_eq!(count_locks(&mut job), "1");
    assert!(!waiter.is_finished());

    migd(&fixture, &format!("checkpoint holder -o {saved}"), 0);
    let rival = waiter.join().unwrap();
    let refused = fixture.try_migd("A", &["restore", &saved]);
    assert!(!refused.status.success());
    assert_says(&tests::fixture::text(&refused.stderr), &["taking its lock", "another process holds it"]);
    drop(rival);
    migd(&fixture, &format!("restore {saved}"), 0);
    assert_eq!(count_locks(&mut job), "1");
}

#[test]
fn a_shared_lock_overlaps_with_the_targets() {
    let fixture = Fixture::new();
    let (mut job, path) = start(&fixture, "fcntl.flock(file, fcntl.LOCK_SH)");
    let rival = File::open(&path).unwrap();
    let waiter = std::thread::spawn(move || rival.lock().unwrap());
    fixture.back_and_forth("holder", 2, |_| assert!(!waiter.is_finished()));
    job.run("file.close()");
    waiter.join().unwrap();
}

#[test]
#[ignore = "slow: waits for both nodes to give up on the lock"]
fn a_job_that_allows_a_gap_migrates_and_is_killed_if_it_loses_the_lock() {
    let fixture = Fixture::new();
    let (mut job, path) = start(&fixture, FLOCK);
    let rival = File::open(&path).unwrap();
    migd(&fixture, "move holder B --allow-lock-gap", 0);
    assert_eq!(count_locks(&mut job), "1");
    let waiter = std::thread::spawn(move || rival.lock().map(|()| rival).unwrap());
    assert!(!fixture.try_migd("A", &["move", "holder", "A"]).status.success());
    let _rival = waiter.join().unwrap();
    assert_eq!(fixture.wait_for_end("holder"), api::Exit::Signal(sys::libc::SIGKILL));
    assert_says(&migd(&fixture, "logs holder", 0), &["another process holds it"]);
}
