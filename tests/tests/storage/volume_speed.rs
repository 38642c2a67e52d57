//! The benchmark of `make bench-volumes`: a volume of 2 GB in 100,000 files is migrated, and copied by `rsync -a` and
//! `sync`.
//!
//! Both read from the page cache of node A and write to the disk of node B. rsync runs locally, without network and
//! encryption.

use std::process::Command;
use std::time::Instant;

use serde_json::Value;
use tests::Fixture;
use tests::figures::{peak_memory_mb, sample};
use tests::python::Python;

const FILES: u64 = 100_000;
const FILE_BYTES: u64 = 20_000;
/// Rounds per kind of volume. Each runs in a new lab.
const ROUNDS: usize = 3;

#[derive(Debug)]
struct Migration {
    seconds: f64,
    downtime_ms: f64,
    /// All that the source's network interface sent, the job's memory too.
    sent_bytes: u64,
}

fn migrate(fixture: &Fixture, from: &str, to: &str) -> Migration {
    let sent_bytes = || {
        let links: Value = serde_json::from_str(&fixture.sh(from, "ip -j -s link show eth0")).expect("JSON");
        links[0]["stats64"]["tx"]["bytes"].as_u64().expect("a number")
    };
    let (before, start) = (sent_bytes(), Instant::now());
    let outcome: Value = serde_json::from_str(&fixture.migd_output("A", &["move", "--json", "job", to])).expect("JSON");
    let seconds = start.elapsed().as_secs_f64();
    let downtime_ms = outcome["moved"]["downtime_us"].as_f64().expect("a number") / 1e3;
    Migration { seconds, downtime_ms, sent_bytes: sent_bytes() - before }
}

/// The seconds in which the job's files get to node B's disk.
fn rsync(fixture: &Fixture, job: &mut Python) -> f64 {
    let (pid, start) = (pid_of(job), Instant::now());
    // Only the job's mount namespace has a managed volume, so rsync's sender runs there, with the PID as its host name.
    fixture.sh("B", &format!("rsync -a -e 'nsenter -m -t' {pid}:/srv/data/ /srv/rsync; sync -f /srv/rsync"));
    start.elapsed().as_secs_f64()
}

/// The PID of a process in the job's mount namespace.
fn pid_of(job: &mut Python) -> u32 {
    let namespace = job.run("os.readlink('/proc/self/ns/mnt')");
    let pids = std::fs::read_dir("/proc").expect("/proc").flatten();
    let mut pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let is_inside =
        |pid: &u32| std::fs::read_link(format!("/proc/{pid}/ns/mnt")).is_ok_and(|link| link.as_os_str() == &*namespace);
    pids.find(is_inside).expect("the job runs")
}

fn measure(kind: &str, volume: &str) {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &["-v", volume]);
    job.run(&format!(
        "import hashlib\nos.chdir('/srv/data')\ndef name(n): return f'{{n // 100}}/{{n}}'\n\
         def write(n): os.makedirs(str(n // 100), exist_ok=True); open(name(n), 'wb').write(os.urandom({FILE_BYTES}))"
    ));
    // In portions, so that no request outlasts the connection's timeout.
    let portions = || (0..FILES).step_by(2000).map(|first| format!("range({first}, {first} + 2000)"));
    let digests = |job: &mut Python| -> Vec<String> {
        portions()
            .map(|files| {
                job.run(&format!("hashlib.sha1(b''.join(open(name(n), 'rb').read() for n in {files})).hexdigest()"))
            })
            .collect()
    };
    for files in portions() {
        job.run(&format!("for n in {files}: write(n)"));
    }
    let settle = || assert!(Command::new("sync").status().expect("sync starts").success());
    settle();
    let rsync_seconds = rsync(&fixture, &mut job);
    settle();
    let first = migrate(&fixture, "A", "B");
    job.run(&format!("for n in range(0, {FILES}, 100): write(n)"));
    let expected = digests(&mut job);
    let back = migrate(&fixture, "B", "A");
    assert_eq!(digests(&mut job), expected);
    for (title, value) in [
        ("`rsync -a` and `sync`, s", rsync_seconds),
        ("first migration, s", first.seconds),
        ("its downtime, ms", first.downtime_ms),
        ("return after rewriting 1% of the files, s", back.seconds),
        ("downtime of the return, ms", back.downtime_ms),
        ("share sent in the return, %", back.sent_bytes as f64 * 100.0 / (FILES * FILE_BYTES) as f64),
    ] {
        sample(&format!("{kind}: {title}"), value);
    }
    sample("A daemon's peak memory, MB", peak_memory_mb(fixture.daemon("A")).max(peak_memory_mb(fixture.daemon("B"))));
}

#[test]
#[ignore = "benchmark: make bench-volumes"]
fn bench_many_small_files() {
    let rounds = std::env::var("ROUNDS").map_or(ROUNDS, |rounds| rounds.parse().expect("ROUNDS is a number"));
    for (kind, volume) in [("Directory", "/srv/data"), ("Managed volume", "data:/srv/data")].repeat(rounds) {
        measure(kind, volume);
    }
}
