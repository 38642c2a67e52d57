//! The daemon's memory for each file, and the benchmarks of `make bench-files`.

use std::time::Instant;

use serde_json::Value;
use tests::cli::{assert_says, migd};
use tests::figures::{peak_memory_mb, sample};
use tests::python::Python;
use tests::wait::wait_or_explain;
use tests::{Fixture, Setup};

const REFUSED: i32 = 3;
/// The paths have about 90 bytes, like those of a mail server.
const WRITE: &str = "def write(numbers):
    for n in numbers:
        directory = f'/srv/data/example.org/mailbox-{n // 300:04}/Maildir/cur'
        if n % 300 == 0: os.makedirs(directory)
        with open(f'{directory}/{1700000000 + n}.M123456P7890.mail,S=4096,W=4200:2,S', 'w') as file: file.write(content)";
const KINDS: [(&str, &[&str]); 3] =
    [("No volume", &[]), ("Directory", &["-v", "/srv/data"]), ("Managed volume", &["-v", "data:/srv/data"])];

fn start(fixture: &Fixture, options: &[&str], files: usize, content: &str) -> Python {
    let mut job = Python::start(fixture, "A", "job", options);
    job.run(&format!("content = '{content}'\n{WRITE}"));
    // In portions, so that no request outlasts the connection's timeout.
    for first in (0..files).step_by(2000) {
        job.run(&format!("write(range({first}, {}))", files.min(first + 2000)));
    }
    job
}

/// Makes the present memory of both daemons their peak, and returns it in MB.
fn reset_peaks(fixture: &Fixture) -> [f64; 2] {
    ["A", "B"].map(|node| {
        std::fs::write(format!("/proc/{}/clear_refs", fixture.daemon(node)), "5").expect("the daemon runs");
        peak_memory_mb(fixture.daemon(node))
    })
}

/// Migrates the job to node B and back. Returns the most bytes per file that a daemon has needed.
fn measure(title: &str, options: &[&str], files: usize, content: &str) -> f64 {
    let fixture = Fixture::new();
    // The first migration loads the daemons' code.
    migd(&fixture, "run -d --name first --stop-timeout 0 -v /srv/first -v first:/mnt sleep 1000", 0);
    ["move first B", "move first A", "rm -f first"].iter().for_each(|line| drop(migd(&fixture, line, 0)));
    let mut job = start(&fixture, options, files, content);
    let (idle_mb, mut most) = (reset_peaks(&fixture), 0.0);
    for target in ["B", "A"] {
        let begun = Instant::now();
        let outcome: Value =
            serde_json::from_str(&fixture.migd_output("A", &["move", "--json", "job", target])).unwrap();
        let growth = ["A", "B"].iter().zip(idle_mb).map(|(node, idle)| peak_memory_mb(fixture.daemon(node)) - idle);
        let bytes = growth.fold(0.0, f64::max) * 1e6 / files.max(1) as f64;
        let title = format!("{title}, {files} files, to node {target}");
        sample(&format!("{title}: total, s"), begun.elapsed().as_secs_f64());
        sample(&format!("{title}: downtime, ms"), outcome["moved"]["downtime_us"].as_f64().unwrap() / 1e3);
        if files > 0 {
            sample(&format!("{title}: a daemon's bytes per file"), bytes);
        }
        let kept_mb = || reset_peaks(&fixture).iter().zip(idle_mb).map(|(now, idle)| now - idle).fold(0.0, f64::max);
        wait_or_explain(|| format!("a daemon keeps {} MB", kept_mb()), || kept_mb() < 12.0);
        most = bytes.max(most);
    }
    assert_eq!(job.run("sum(len(files) for _, _, files in os.walk('/srv/data'))"), files.to_string());
    most
}

#[test]
fn a_migration_that_would_exceed_the_daemons_memory_is_refused() {
    let fixture = Setup::default().daemon_arguments("--memory-max 1M").up();
    for (_, options) in &KINDS[..2] {
        let mut job = start(&fixture, options, 1500, "");
        assert_says(&migd(&fixture, "move job B", REFUSED), &["node A: /srv/data", "limit of 1 MiB", "memory-max"]);
        fixture.sh("B", "test ! -e /srv/data");
        job.run("import shutil; shutil.rmtree('/srv/data/example.org')");
        if !options.is_empty() {
            migd(&fixture, "move job B", 0);
        }
        job.kill(&fixture);
        fixture.sh("A", "rm -rf /srv/data");
    }
}

#[test]
#[ignore = "slow: copies 100,000 files six times"]
fn a_daemon_needs_at_most_400_bytes_per_file() {
    for (title, options) in KINDS {
        let bytes = measure(title, options, 100_000, "x");
        assert!(bytes <= 400.0, "{title}: {bytes} bytes per file");
    }
}

#[test]
#[ignore = "benchmark: make bench-files"]
fn bench_written_files() {
    for files in [0, 10_000, 100_000] {
        measure(KINDS[0].0, KINDS[0].1, files, "x");
    }
    measure(KINDS[2].0, KINDS[2].1, 1_000_000, "");
}

/// `SOURCE` is a tar archive of a project that `make` builds.
#[test]
#[ignore = "benchmark: make bench-files"]
fn bench_tracking() {
    let (fixture, source) = (Fixture::new(), std::env::var("SOURCE").expect("SOURCE names an archive"));
    let archive = fixture.path("source");
    std::fs::copy(source, &archive).expect("SOURCE can be read");
    let build = format!(
        "cd $(mktemp -d -p /srv); begun=$(date +%s%N); tar -xf {archive} --strip-components=1; make -sj2 >/dev/null 2>&1
        echo $(($(date +%s%N) - begun)); rm -r $PWD"
    );
    let seconds = |output: String| output.trim().parse::<f64>().expect("a number") / 1e9;
    // Only node A ever has a job, so nothing watches the files of node B.
    migd(&fixture, "run -d --name job sleep 100000", 0);
    let rounds = std::env::var("ROUNDS").map_or(9, |rounds| rounds.parse().expect("ROUNDS is a number"));
    for _ in 0..rounds {
        let alone = seconds(fixture.sh("B", &build));
        let inside = seconds(fixture.migd_output("A", &["exec", "job", "sh", "-ec", &build]));
        let beside = seconds(fixture.sh("A", &build));
        sample("Unpacking and building without migd, s", alone);
        sample("In a job, as a ratio", inside / alone);
        sample("Beside a job, as a ratio", beside / alone);
    }
}
