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
    let program = compile(fixture, name);
    let seed = std::env::var("MIGD_SEED").unwrap_or_else(|_| "1".to_owned());
    fixture.sh("A", "mkdir /srv/busy");
    expect(fixture, "A", &["run", "-d", "--name", name, "-v", "/srv/busy", "-w", "/srv/busy", &program, &seed], 0);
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

macro_rules! programs {
    ($($name:ident),*) => {$(
        #[test]
        fn $name() {
            migrate_busy(&Setup::default().unkind().up(), stringify!($name));
        }
    )*};
}

programs!(descriptors, direct_reads, directories, forks, mappings, signals, sleepers, sockets, threads, timers);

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
