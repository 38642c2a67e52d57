//! Threads that are dumped before the pause, and events that end their sleep.

use tests::cli::expect;
use tests::python::Python;
use tests::wait::wait_until;
use tests::{Fixture, Setup};

use super::precopy::migrate_with_change;

const SLEEPERS: &str = "
import threading, time
wake = threading.Event()
threads = [threading.Thread(target=wake.wait, args=[index % 2 * 1000 or None]) for index in range(100)]
for thread in threads: thread.start()
def wake_all(): return wake.set() or len([thread.join() for thread in threads])
def await_tracing():
    status = os.open(f'/proc/self/task/{threads[0].native_id}/status', os.O_RDONLY)
    switches = lambda: os.pread(status, 4096, 0).split(b'_ctxt_switches:')[1]
    asleep = switches()
    while switches() == asleep: pass
def await_tracking():
    while b' uw' not in open('/proc/self/smaps', 'rb').read(4096): time.sleep(0.001)";

fn start(fixture: &Fixture) -> Python {
    start_with(fixture, &[])
}

fn start_with(fixture: &Fixture, options: &[&str]) -> Python {
    let mut job = Python::start(fixture, "A", "job", options);
    job.run(SLEEPERS);
    job
}

/// Runs `action` in the job's main thread during a migration, and migrates the job back.
fn migrate_during(fixture: &Fixture, mut job: Python, action: &str) {
    job.run(&format!("def act(*_): {action}"));
    job.run("import signal; data = os.urandom(8 << 20); signal.signal(signal.SIGUSR1, act)");
    expect(fixture, "A", &["kill", "-s", "USR1", "job"], 0);
    expect(fixture, "A", &["move", "job", "B", "--bandwidth", "10MB/s", "--timeout", "2m"], 0);
    fixture.move_job("job", "B", "A");
}

#[test]
fn their_early_state_equals_a_full_dump() {
    super::migrate_busy(&Setup::default().verifying_idle_state().up(), "sleepers");
}

#[test]
fn a_write_to_the_timer_slack_is_kept() {
    let fixture = Fixture::new();
    let mut job = start(&fixture);
    let thread = job.run("threads[0].native_id");
    let file = |node| {
        let pid = fixture.lab.jobs(node).expect("the daemon responds")[0].pid.expect("it runs");
        format!("/proc/{pid}/root/proc/{thread}/timerslack_ns")
    };
    let on_source = file("A");
    migrate_with_change(&fixture, &mut job, |_| std::fs::write(on_source, "12345").expect("root may write it"));
    fixture.move_job("job", "B", "A");
    assert_eq!(std::fs::read_to_string(file("A")).expect("the thread exists"), "12345\n");
}

#[test]
fn the_pause_omits_them() {
    assert_omitted(&[]);
}

#[test]
fn the_pause_omits_them_under_a_seccomp_profile() {
    assert_omitted(&["--security-opt", "seccomp=builtin"]);
}

fn assert_omitted(options: &[&str]) {
    let fixture = Fixture::new();
    let mut job = start_with(&fixture, options);
    let freeze_bytes = |arguments: &[&str]| match serde_json::from_str(&fixture.migd_output("A", arguments)) {
        Ok(api::MigrationOutcome::Moved(summary)) => summary.freeze_bytes,
        other => panic!("{other:?}"),
    };
    let without = freeze_bytes(&["move", "job", "B", "--json"]);
    let with = freeze_bytes(&["move", "job", "A", "--json", "--post-copy"]);
    assert!(without + 100 * 800 < with, "{without} and {with} bytes");
    assert_eq!(job.run("wake_all()"), "100");
}

#[test]
fn an_abort_and_a_dry_run_release_them() {
    let fixture = Fixture::new();
    let mut job = start(&fixture);
    let jobs = fixture.lab.jobs("A").expect("the daemon responds");
    let tasks = format!("/proc/{}/task", jobs[0].pid.expect("it runs"));
    let is_traced = || {
        let statuses = std::fs::read_dir(&tasks).expect("it runs").flatten().map(|task| task.path().join("status"));
        statuses.flat_map(std::fs::read_to_string).any(|status| !status.contains("TracerPid:\t0"))
    };
    for options in [&["--dry-run"][..], &["--max-downtime", "1ms"]] {
        let _outcome = fixture.try_migd("A", &[&["move", "job", "B"], options].concat());
        wait_until("no thread is traced", || !is_traced());
    }
    fixture.move_job("job", "A", "B");
    assert_eq!(job.run("wake_all()"), "100");
}

#[test]
fn an_execve_ends_them() {
    let fixture = Fixture::new();
    migrate_during(&fixture, start(&fixture), "await_tracking(); os.execv('/bin/sleep', ['sleep', '1000'])");
    assert_eq!(fixture.migd_output("A", &["exec", "job", "sh", "-c", "cat /proc/2/task/*/comm"]), "sleep\n");
}

#[test]
fn an_execve_completes_while_they_are_seized() {
    let fixture = Fixture::new();
    let mut job = start(&fixture);
    job.run("for _ in range(1000): threading.Thread(target=wake.wait).start()");
    migrate_during(&fixture, job, "await_tracing(); os.execv('/bin/sleep', ['sleep', '1000'])");
    assert_eq!(fixture.migd_output("A", &["exec", "job", "sh", "-c", "cat /proc/2/task/*/comm"]), "sleep\n");
}

/// Threads that wait for no futex are left to the freezes. The program calls execve(2) in a loop.
#[test]
fn an_execve_completes_during_a_freeze() {
    let fixture = Fixture::new();
    let program = "
import ctypes, os, sys
libc = ctypes.CDLL(None)
for _ in range(500): libc.pthread_create(ctypes.byref(ctypes.c_long()), None, libc.pause, None)
print(flush=True)
os.execv(sys.executable, sys.orig_argv)";
    expect(&fixture, "A", &["run", "-d", "--name", "job", "--", "/usr/bin/python3", "-Sc", program], 0);
    for (from, to) in [("A", "B"), ("B", "A")].repeat(3) {
        fixture.move_job("job", from, to);
    }
    let starts = || fixture.migd_output("A", &["logs", "job"]).len();
    let before = starts();
    wait_until("the program starts again", || starts() > before);
}

#[test]
fn they_outlive_the_main_thread() {
    let fixture = Fixture::new();
    migrate_during(&fixture, start(&fixture), "await_tracking(); ctypes.CDLL(None).syscall(60, 0)");
    let sleeping = "cat /proc/2/task/*/status | grep -c 'State:.[SR]'";
    assert_eq!(fixture.migd_output("A", &["exec", "job", "sh", "-c", sleeping]), "100\n");
}
