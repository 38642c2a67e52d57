//! Programs that keep changing their state while they migrate, and check the result of every call.
//!
//! Each C file here is one program; `busy.h` is their frame. `MIGD_SEED` selects other sequences of calls.

mod idle_processes;
mod idle_sockets;
mod precopy;
mod sleeping_threads;

use std::process::Command;

use api::MigrationOutcome;
use tests::cli::expect;
use tests::fixture::text;
use tests::python::Python;
use tests::wait::wait_until;
use tests::{Fixture, Setup, repetitions};

/// Returns the path of the binary.
fn compile(fixture: &Fixture, name: &str) -> String {
    let (source, program) =
        (format!("{}/tests/migration/busy_programs/{name}.c", env!("CARGO_MANIFEST_DIR")), fixture.path(name));
    assert!(Command::new("cc").args(["-O1", "-pthread", "-o", &program, &source]).status().expect("cc runs").success());
    program
}

/// Runs a program in a directory volume, and migrates it back and forth.
fn migrate_busy(fixture: &Fixture, name: &str) {
    migrate_busy_with(fixture, name, &[]);
}

fn migrate_busy_with(fixture: &Fixture, name: &str, options: &[&str]) {
    let program = compile(fixture, name);
    let seed = std::env::var("MIGD_SEED").unwrap_or_else(|_| "1".to_owned());
    fixture.sh("A", "mkdir /srv/busy");
    let run = ["run", "-d", "--name", name, "-v", "/srv/busy", "-w", "/srv/busy"];
    expect(fixture, "A", &[&run[..], options, &[&program, &seed]].concat(), 0);
    let correct_lines = || {
        let log = fixture.logs("A", name);
        assert!(!log.contains("wrong"), "{name}.c with seed {seed}: {}", log.replace("correct\n", ""));
        log.lines().count()
    };
    fixture.wait_for_log("A", name, "\n");
    for (target, connections) in [("B", "1"), ("A", "3")].into_iter().cycle().take(repetitions(3, 30)) {
        let arguments = ["move", name, target, "--timeout", "2m", "--connections", connections];
        let moved = fixture.try_migd("A", &arguments);
        let before = correct_lines();
        assert!(moved.status.success(), "seed {seed}: {}\n{}", text(&moved.stderr), fixture.state_logs());
        wait_until("the program continues", || correct_lines() > before + 1);
    }
}

/// The target installs the profile during pre-copy, and processes and threads appear both before and after that.
#[test]
#[ignore = "slow: repeats three programs"]
fn forks_and_threads_migrate_under_a_seccomp_profile() {
    for name in ["forks", "threads", "sleepers"] {
        migrate_busy_with(&Setup::default().unkind().up(), name, &["--security-opt", "seccomp=builtin"]);
    }
}

macro_rules! programs {
    ($($name:ident),*) => {$(
        #[test]
        fn $name() {
            migrate_busy(&Setup::default().unkind().up(), stringify!($name));
        }
    )*};
}

programs!(
    asynchronous_io,
    descriptors,
    direct_reads,
    directories,
    forks,
    mappings,
    signals,
    sleepers,
    sockets,
    threads,
    timers
);

#[test]
fn a_user_of_direct_io_is_pre_copied() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &["-v", "/srv/data"]);
    job.run("memory = os.urandom(16 << 20); os.open('/srv/data/file', os.O_CREAT | os.O_DIRECT)");
    for target in ["B", "A"] {
        match serde_json::from_str(&fixture.migd_output("A", &["move", "job", target, "--json"])) {
            Ok(MigrationOutcome::Moved(summary)) => assert!(summary.freeze_bytes < 4 << 20, "{summary:?}"),
            other => panic!("{other:?}"),
        }
    }
}

/// Makes the middle page of several mappings read-only. `join` reverts that, and resizes the whole mapping.
const SPLIT_MAPPINGS: &str = "
import ctypes
libc = ctypes.CDLL(None)
libc.mremap.restype = ctypes.c_long
PAGE, READ, BOTH, MAY_MOVE = 4096, mmap.PROT_READ, mmap.PROT_READ | mmap.PROT_WRITE, 1
def split(file, flags, written):
    memory = mmap.mmap(file, 9 * PAGE, flags=flags)
    for page in written: memory[page * PAGE] = 1
    start = ctypes.addressof(ctypes.c_char.from_buffer(memory))
    assert libc.mprotect(ctypes.c_void_p(start + 4 * PAGE), PAGE, READ) == 0
    return memory, start
def join(memory, start):
    assert libc.mprotect(ctypes.c_void_p(start + 4 * PAGE), PAGE, BOTH) == 0
    return libc.mremap(ctypes.c_void_p(start), 9 * PAGE, 900 * PAGE, MAY_MOVE) != -1
file = os.open('/srv/data/file', os.O_RDWR | os.O_CREAT)
os.ftruncate(file, 900 * PAGE)
kinds = [(-1, mmap.MAP_PRIVATE), (file, mmap.MAP_PRIVATE), (-1, mmap.MAP_SHARED)]
before, first, second = ([split(*kind, written) for kind in kinds for written in [range(9), [0, 8]]] for _ in range(3))";

#[test]
fn a_mapping_that_was_split_by_mprotect_can_be_joined_and_resized() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &["-v", "/srv/data"]);
    job.run(SPLIT_MAPPINGS);
    let all_resized = "[True, True, True, True, True, True]";
    assert_eq!(job.run("[join(*it) for it in before]"), all_resized);
    fixture.move_job("job", "A", "B");
    assert_eq!(job.run("[join(*it) for it in first]"), all_resized);
    fixture.move_job("job", "B", "A");
    assert_eq!(job.run("[join(*it) for it in second]"), all_resized);
}

/// The target forks the child from its parent, because they share much memory.
#[test]
fn a_child_can_resize_a_mapping_that_only_its_parent_has_split() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &["-v", "/srv/data"]);
    job.run(SPLIT_MAPPINGS);
    job.run(
        "
shared = os.urandom(32 << 20)
def protect(protection):
    for _, start in first: assert libc.mprotect(ctypes.c_void_p(start + 4 * PAGE), PAGE, protection) == 0
protect(BOTH)
wait, resume = os.pipe()
if os.fork() == 0:
    os.read(wait, 1)
    os._exit([join(*it) for it in first].count(False))
protect(READ)",
    );
    fixture.move_job("job", "A", "B");
    assert_eq!(job.run("os.write(resume, b'.') and os.waitstatus_to_exitcode(os.wait()[1])"), "0");
}
