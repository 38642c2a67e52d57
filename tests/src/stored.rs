//! Labs that continue from the files that an earlier release stored in `fixtures/VERSION`.
//!
//! Certificates, tokens and the records of lost jobs expire, so the daemons run with their clocks set to an hour after
//! the fixtures were made. All functions panic on failure.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use api::{JobView, unix_ms};
use lab::{Spec, unique_name};

use crate::Setup;
use crate::cli::succeeds;
use crate::fixture::{Fixture, binary, text};

/// From Debian's package `libfaketime`.
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1";

/// The number of nodes in the largest stored cluster.
const NODES_MAX: usize = 5;

/// The fixtures of the release with this version.
#[derive(Debug, Clone, Copy)]
pub struct Stored(pub &'static str);

impl Stored {
    /// The path of a fixture.
    #[must_use]
    pub fn path(self, name: &str) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures").join(self.0).join(name)
    }

    /// Decompresses a fixture into the lab's shared directory, and returns its path there.
    #[must_use]
    pub fn decompress(self, fixture: &Fixture, name: &str) -> String {
        let content = run(Command::new("gzip").arg("-dc").arg(self.path(&format!("{name}.gz"))));
        std::fs::write(fixture.path(name), content).expect("the directory is writable");
        fixture.path(name)
    }

    /// A lab whose daemons are stopped and whose state directories are empty. A node for which the fixtures have a
    /// configuration file starts with that file.
    #[must_use]
    pub fn stopped_lab(self, nodes: &[&str]) -> (Fixture, FakeClocks) {
        let made = std::fs::read_to_string(self.path("made")).expect("the fixture exists");
        let made: i128 = made.trim().parse().expect("seconds since 1970");
        let offset = made + 3600 - i128::from(unix_ms() / 1000);
        let (migd, fixtures) = (binary(), self.path(""));
        let (migd, fixtures) = (migd.display(), fixtures.display());
        // The lab passes `daemon --name NODE --state DIR ...`.
        let script = format!(
            r#"if [ "$1" = daemon ] && [ -e "$(dirname "$0")/daemons" ]; then
    echo $$ >> "$(dirname "$0")/daemons"
    export LD_PRELOAD={FAKETIME} FAKETIME={offset:+} FAKETIME_DONT_FAKE_MONOTONIC=1 NO_FAKE_STAT=1
    [ -e "{fixtures}/$3.toml" ] && set -- daemon --config "{fixtures}/$3.toml" --state "$5" --control "$5/control.sock"
fi
exec {migd} "$@""#
        );
        assert!(Path::new(FAKETIME).exists(), "install libfaketime");
        let spec = Spec { nodes: nodes.len(), plain: true, ..Spec::new(unique_name("formats")).expect("a path") };
        let mut fixture = Setup::of(spec).script(&script).up();
        for node in nodes {
            fixture.lab.kill_daemon(node).expect("the daemon runs");
            run(Command::new("find").arg(fixture.lab.names().state(node)).args(["-mindepth", "1", "-delete"]));
            // Each listing would otherwise wait for the stored cluster's other nodes to time out.
            for absent in nodes.len() + 1..=NODES_MAX {
                fixture.sh(node, &format!("ip route add unreachable 10.99.0.{absent}"));
            }
        }
        let clocks = FakeClocks(fixture.path("daemons"));
        std::fs::write(&clocks.0, "").expect("the directory is writable");
        (fixture, clocks)
    }

    /// Fills a node's state directory, and returns its path.
    pub fn unpack_state(self, fixture: &Fixture, node: &str) -> PathBuf {
        let (archive, state) = (self.path(&format!("{node}.tar.gz")), fixture.lab.names().state(node));
        let options = ["--numeric-owner", "--xattrs", "--xattrs-include=*", "-xzf"];
        run(Command::new("tar").args(options).arg(archive).arg("-C").arg(&state));
        state
    }

    /// Restores the cluster's backup into a node's state directory.
    pub fn restore_backup(self, fixture: &Fixture, node: &str) {
        let (backup, state) = (self.decompress(fixture, "backup.json"), fixture.lab.names().state(node));
        run(Command::new(binary()).args(["cluster", "restore", &backup, "--state"]).arg(state));
    }
}

/// Removes the shared memory that libfaketime leaves behind for each killed daemon. The file lists their PIDs.
#[derive(Debug)]
pub struct FakeClocks(String);

impl Drop for FakeClocks {
    fn drop(&mut self) {
        for pid in std::fs::read_to_string(&self.0).unwrap_or_default().lines() {
            // A daemon that has exited normally has removed them itself.
            let _ = std::fs::remove_file(format!("/dev/shm/faketime_shm_{pid}"));
            let _ = std::fs::remove_file(format!("/dev/shm/sem.faketime_sem_{pid}"));
        }
    }
}

/// Starts a node's daemon, and waits until it has joined the cluster.
pub fn start(fixture: &mut Fixture, node: &str) {
    fixture.lab.restart_daemon(node).unwrap_or_else(|error| panic!("{error:#}"));
    fixture.wait_until(&format!("node {node} has joined"), || succeeds(fixture, node, &["addr", "ls"]));
}

/// All jobs by name, as node A lists them.
#[must_use]
pub fn jobs(fixture: &Fixture) -> BTreeMap<String, JobView> {
    let jobs: Vec<JobView> = serde_json::from_str(&fixture.migd_output("A", &["ps", "--all", "--json"])).expect("jobs");
    jobs.into_iter().map(|job| (job.name.clone(), job)).collect()
}

fn run(command: &mut Command) -> Vec<u8> {
    let output = command.output().expect("the program starts");
    assert!(output.status.success(), "{command:?}: {}", text(&output.stderr));
    output.stdout
}
