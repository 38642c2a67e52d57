//! The measurement of load, as `migd stats` and `migd top` show it.

mod cost;
mod picture;

use std::io::{Read, Write};

use api::stats::ClusterStats;
use api::{Cpus, JobLoad};
use lab::Resources;
use tests::cli::{assert_says, expect};
use tests::terminal::Terminal;
use tests::wait::eventually;
use tests::{Fixture, Setup};

const MB: u64 = 1 << 20;

/// Holds 96 MB, and rewrites half of it without a pause.
const WRITER: &str = "
import itertools
memory = bytearray(b'x') * (96 << 20)
for round in itertools.count():
    for byte, value in enumerate(round.to_bytes(4)):
        memory[byte:48 << 20:4096] = bytes([value]) * 12288
";

fn stats(fixture: &Fixture, node: &str) -> ClusterStats {
    serde_json::from_str(&fixture.migd_output(node, &["stats", "--json"])).expect("JSON")
}

/// Waits until a job's load and connections satisfy a condition.
#[track_caller]
fn wait_for_job(fixture: &Fixture, name: &str, mut holds: impl FnMut(JobLoad, Option<u64>) -> bool) {
    eventually(|| {
        let job = stats(fixture, "A").jobs.into_iter().find(|job| job.name == name).expect("the job runs");
        if job.load.is_some_and(|load| holds(load, job.connections)) { Ok(()) } else { Err(format!("{job:?}")) }
    });
}

#[test]
fn stats_show_what_jobs_use_on_any_node() {
    let fixture = Setup::default().resources(Resources::new(Some(1), Some(512 * MB))).up();
    let redis = fixture.serve_redis();
    let _ = fixture.run("B", "writer", &["python3", "-c", WRITER]);
    let mut clients: Vec<_> = (0..3).map(|_| fixture.connect(redis).expect("redis accepts")).collect();
    let mut upload = || {
        let value = "v".repeat(100_000);
        write!(clients[0], "*3\r\n$3\r\nSET\r\n$1\r\nk\r\n${}\r\n{value}\r\n", value.len()).expect("redis reads");
        clients[0].read_exact(&mut [0; 5]).expect("redis responds");
    };
    let mut is_receiving = |load: JobLoad, connections| {
        upload();
        connections == Some(3) && load.receive_bytes_per_second > 4 * load.transmit_bytes_per_second.max(10_000)
    };
    wait_for_job(&fixture, "redis", &mut is_receiving);
    // Waiting for a CPU counts, so this holds on a loaded machine too.
    wait_for_job(&fixture, "writer", |load, connections| {
        (800..1300).contains(&load.runnable.millis())
            && (96 * MB..128 * MB).contains(&load.memory_bytes)
            && load.dirty_bytes_per_second.is_some_and(|rate| (16 * MB..80 * MB).contains(&rate))
            && connections == Some(0)
    });
    // Nodes are sampled separately from their jobs.
    let [a, b] = eventually(|| {
        let [a, b] = [0, 1].map(|index| stats(&fixture, "B").nodes[index].load.expect("the node is up"));
        let is_loaded = b.memory_available_bytes < 416 * MB && b.runnable_upper > Cpus::from_millis(800);
        if is_loaded { Ok([a, b]) } else { Err(format!("{b:?}")) }
    });
    assert_eq!((b.cpus, b.memory_total_bytes, b.jobs), (Cpus::ONE, 512 * MB, 1));
    assert!(a.memory_available_bytes > 416 * MB, "{a:?}");

    expect(&fixture, "A", &["rm", "-f", "writer"], 0);
    fixture.move_job("redis", "A", "B");
    wait_for_job(&fixture, "redis", &mut is_receiving);
    assert_says(&expect(&fixture, "A", &["stats", "redis"], 0), &["DIRTY/S", "SOCKMEM", "redis  B"]);
    assert_says(&expect(&fixture, "A", &["stats", "--nodes"], 0), &["PRESSURE", "536.9 MB"]);
    assert_says(&expect(&fixture, "A", &["stats", "writer"], 1), &["no running job \"writer\""]);
    assert_says(&expect(&fixture, "A", &["top"], 1), &["needs a terminal", "migd stats --json"]);
}

/// Whether a line of the screen begins with these words.
fn has_row(screen: &str, words: &[&str]) -> bool {
    screen.lines().any(|line| line.split_whitespace().take(words.len()).eq(words.iter().copied()))
}

#[test]
fn top_moves_and_drains_in_a_small_terminal() {
    let mut fixture = Fixture::new();
    let _ = fixture.run("A", "sleeper", &["sh", "-c", "exec sleep 1000", "\x1b[2J\x1b]0;title\x07"]);
    let mut top = Terminal::with_size(&fixture, "A", &["top"], (24, 80));
    let columns = ["JOB", "NODE", "▾CPU", "LOAD", "MEMORY", "DIRTY/S", "CONNS", "RX/S", "TX/S"];
    top.wait_for_screen(|screen| {
        [&["A", "up"][..], &["B", "up"], &columns, &["sleeper", "A"]].iter().all(|row| has_row(screen, row))
            && screen.contains("nodes 2/2 up  jobs 1")
            && screen.trim_end().ends_with("q quit")
    });

    top.send("m");
    top.wait_for_screen(|screen| screen.contains("Move job sleeper to"));
    top.send("\x1b[B\r");
    top.wait_for_screen(|screen| has_row(screen, &["sleeper", "B"]) && screen.contains("sleeper: A -> B"));
    top.wait_for_screen(|screen| has_row(screen, &["sleeper", "A", "→", "B", "moved"]));
    top.send("d");
    top.wait_for_screen(|screen| screen.contains("Drain node B?"));
    top.send("y");
    top.wait_for_screen(|screen| {
        has_row(screen, &["B", "drained"]) && has_row(screen, &["sleeper", "B", "→", "A", "moved"])
    });
    top.send("\t\x1b[Bu");
    top.wait_for_screen(|screen| has_row(screen, &["B", "up"]));

    top.resize(40, 160);
    top.wait_for_screen(|screen| screen.contains(r"$'\033[2J\033]0;title\007'"));
    fixture.lab.kill_daemon("A").expect("the lab started it");
    top.wait_for_screen(|screen| screen.contains("the figures are outdated"));
    top.send("q");
    assert!(top.finish().success());
}
