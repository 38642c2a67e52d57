//! Standby copies: they hold one point in time whatever fails, and make a migration to their node short.

use std::process::Stdio;
use std::time::{Duration, Instant};

use api::{StandbyStatus, unix_ms};
use lab::Shaping;
use serde_json::Value;
use tests::cli::{assert_says, migd};
use tests::figures::{peak_memory_mb, sample};
use tests::fixture::binary;
use tests::python::Python;
use tests::wait::{eventually, wait_until};
use tests::{Fixture, Setup, postgresql};

const PAIRS: &str = include_str!("../../programs/pairs.py");
const VOLUMES: &str = "-v first:/srv/first -v /srv/second";

fn pairs(fixture: &Fixture, options: &str, mode: &[&str]) -> String {
    let options = format!("run {options} {VOLUMES} python3 -c");
    let arguments = options.split(' ').chain([PAIRS, "/srv/first", "/srv/second"]).chain(mode.iter().copied());
    fixture.migd_output("A", &Vec::from_iter(arguments))
}

pub fn status(fixture: &Fixture) -> StandbyStatus {
    let job: Value = serde_json::from_str(&fixture.migd_output("A", &["inspect", "--json", "job"])).expect("JSON");
    serde_json::from_value(job["standby"].clone()).unwrap_or_default()
}

/// Waits until the standby copy on this node has all that was written so far.
pub fn await_refresh(fixture: &Fixture, node: &str) -> StandbyStatus {
    let now = unix_ms();
    eventually(|| match status(fixture) {
        status if status.node.as_deref() == Some(node) && status.since_ms > Some(now) => Ok(status),
        status => Err(format!("{status:?}")),
    })
}

/// The times of the copies of all volumes on a node.
fn copy_times(fixture: &Fixture, node: &str) -> Vec<Option<u64>> {
    let volumes: Vec<api::VolumeView> =
        serde_json::from_str(&fixture.migd_output("A", &["volume", "ls", "--json"])).expect("JSON");
    volumes.iter().flat_map(|volume| &volume.copies).filter(|it| it.node == node).map(|it| it.since_ms).collect()
}

#[test]
fn a_standby_copy_follows_its_job_and_takes_a_drain() {
    let fixture = Fixture::with_nodes(3);
    assert_says(&migd(&fixture, "run -d --standby auto true", 125), &["--standby needs a volume"]);
    assert_says(&migd(&fixture, "run -d --standby X -v first:/srv true", 125), &["there is no node X"]);
    pairs(&fixture, "-d --name job", &[]);
    migd(&fixture, "update --standby C --standby-interval 1s job", 0);
    await_refresh(&fixture, "C");
    assert_eq!(migd(&fixture, "volume ls", 0).matches("C (standby, ").count(), 2);
    migd(&fixture, "volume prune --force", 0);
    assert_eq!(copy_times(&fixture, "C").len(), 2);

    assert_says(&migd(&fixture, "drain A", 0), &["job  C "]);
    migd(&fixture, "undrain A", 0);
    eventually(|| status(&fixture).node.ok_or_else(String::new));
    let other = status(&fixture).node.unwrap();
    migd(&fixture, &format!("move job {other}"), 0);
    await_refresh(&fixture, "C");
    migd(&fixture, "move job C", 0);
    await_refresh(&fixture, &other);

    // No migration counts as a failure. On a busy machine, the job may outrun its copy.
    let events = migd(&fixture, "events", 0);
    assert_eq!(events.lines().find(|line| line.contains("status=failed") && !line.contains("writes faster")), None);

    // A migration to a third node, and one that races with the opening of the next link.
    let third = if other == "A" { "B" } else { "A" };
    migd(&fixture, &format!("move job {third}"), 0);
    migd(&fixture, "move job C", 0);
    await_refresh(&fixture, third);

    migd(&fixture, "update --standby none job", 0);
    wait_until("the copy is an ordinary one", || !migd(&fixture, "volume ls", 0).contains("standby"));
    migd(&fixture, "stop -t 0 job", 0);
    pairs(&fixture, "--rm --node C", &["check"]);
}

#[test]
fn refreshes_leave_timeouts_alone_and_continue_during_migrations() {
    let fixture = Fixture::with_nodes(3);
    let options = ["-v", "data:/srv/data", "--standby", "C", "--standby-interval", "1s"];
    let mut job = Python::start(&fixture, "A", "job", &options);
    job.run("import ctypes, select, socket, struct, threading, time; libc, waits = ctypes.CDLL(None), []");
    job.run("def write():\n while True: open('/srv/data/log', 'a').write('x'); time.sleep(0.1)");
    job.run("threading.Thread(target=write).start()");
    await_refresh(&fixture, "C");

    // Each wait outlasts two refreshes. The filter allows every call.
    job.run(
        "def receive():\n ends = socket.socketpair(); ends[0].setsockopt(1, socket.SO_RCVTIMEO, struct.pack('ll', 3, 0))\n \
         return libc.recv(ends[0].fileno(), b' ', 1, 0)",
    );
    job.run(
        "def poll():\n code = ctypes.c_uint64(0x7fff0000_00000006); libc.prctl(38, 1, 0, 0, 0)\n \
         assert libc.prctl(22, 2, struct.pack('HP', 1, ctypes.addressof(code))) == 0; return libc.poll(None, 0, 3000)",
    );
    job.run("def timed(wait): begun = time.monotonic(); result = wait(); waits.append((result, time.monotonic() - begun > 2.99))");
    job.run("for wait in receive, poll: threading.Thread(target=timed, args=[wait]).start()");
    wait_until("both have timed out", || job.run("len(waits)") == "2");
    assert_eq!(job.run("sorted(waits)"), "[(-1, True), (0, True)]");

    for target in ["B", "C"] {
        let mut slow = fixture.migd("A", &["move", "job", target, "--bandwidth", "100KB"]);
        let mut slow = slow.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        wait_until("memory is being copied", || !fixture.shims(target).is_empty());
        await_refresh(&fixture, "C");
        await_refresh(&fixture, "C");
        migd(&fixture, "move --cancel job", 0);
        assert!(!slow.wait().unwrap().success());
    }
    migd(&fixture, "move job C", 0);
    assert_eq!(job.run("os.path.getsize('/srv/data/log') > 0"), "True");
}

#[test]
fn only_the_jobs_own_files_reach_the_copy_also_at_a_shutdown() {
    let mut fixture = Fixture::with_nodes(3);
    fixture.sh("B", "mkdir -p /srv/db; echo rows >/srv/db/table");
    let run = "run -d --name job --node B --standby C --standby-interval 1s -v /srv/db:/media sh -c";
    let script = "trap 'echo saved >/media/table; exit' TERM; while :; do sleep 0.1; done";
    let _ = fixture.migd_output("A", &Vec::from_iter(run.split(' ').chain([script])));
    await_refresh(&fixture, "C");

    let is_refused = |cause: &str| status(&fixture).error.is_some_and(|error| error.contains(cause));
    fixture.sh("B", "mv /srv/db /srv/db.old; mkdir /srv/db");
    wait_until("an empty directory is refused", || is_refused("not the directory that the job has mounted"));
    fixture.sh("B", "echo other >/srv/db/table");
    assert_says(&migd(&fixture, "move job A", 3), &["/srv/db", "not the directory that the job has mounted"]);
    assert_eq!(fixture.sh("C", "cat /srv/db/table").trim(), "rows");
    fixture.sh("B", "rm -r /srv/db; mv /srv/db.old /srv/db");
    await_refresh(&fixture, "C");

    fixture.lab.kill_daemon("B").expect("it runs");
    fixture.sh("B", &format!("{} cluster stop-jobs", binary().display()));
    assert_eq!(fixture.sh("C", "cat /srv/db/table").trim(), "saved");
}

/// Node B has the job, and C its standby copy. One of them loses power, and then the other.
#[test]
#[ignore = "slow: a lab for each power cut"]
fn a_standby_copy_is_one_point_after_any_power_cut() {
    for round in 0..std::env::var("ROUNDS").map_or(6, |rounds| rounds.parse().expect("ROUNDS is a number")) {
        let mut fixture = Fixture::with_nodes(3);
        pairs(&fixture, "-d --name job --node B --standby C --standby-interval 1s", &[]);
        await_refresh(&fixture, "C");
        // Every third cut is at a random moment. The others are while the journal fills, or is applied.
        let volumes = fixture.lab.control("C").with_file_name("volumes");
        match round % 3 {
            0 => std::thread::sleep(Duration::from_millis(unix_ms() * 7919 % 1000)),
            kind => {
                let (volumes, extension) = (fixture.file_on("C", volumes), ["journal", "commit"][kind - 1]);
                let is_there = |entry: std::fs::DirEntry| {
                    entry.path().extension().is_some_and(|it| it == extension)
                        && entry.metadata().is_ok_and(|it| it.len() > 0)
                };
                let begun = Instant::now();
                while !std::fs::read_dir(&volumes).unwrap().flatten().any(is_there) {
                    assert!(begun.elapsed() < Duration::from_secs(60), "no {extension} appears");
                }
            }
        }
        if round % 2 == 0 {
            fixture.lab.cut_power("C").unwrap();
            fixture.lab.cut_power("B").unwrap();
            fixture.reboot("C");
        } else {
            fixture.lab.cut_power("B").unwrap();
        }
        eventually(|| {
            fixture
                .migd("A", &["node", "forget", "B"])
                .status()
                .unwrap()
                .success()
                .then_some(())
                .ok_or_else(String::new)
        });
        let times = eventually(|| match copy_times(&fixture, "C")[..] {
            [Some(first), Some(second)] if first == second => Ok(first),
            ref times => Err(format!("{times:?}")),
        });
        let checked = pairs(&fixture, "--rm --node C --allow-stale 1h", &["check"]);
        let written_ms = checked.split_whitespace().nth(1).and_then(|time| time.parse::<f64>().ok()).unwrap() * 1e3;
        // The job writes every few milliseconds, unless the machine is busy.
        assert!(written_ms + 1000.0 > times as f64, "round {round}: the copy claims {times}, but has {checked}");
    }
}

#[test]
#[ignore = "slow: waits for failures"]
fn a_failing_standby_is_reported_and_recovers() {
    let mut fixture = Fixture::new();
    migd(&fixture, "volume create data --size 32m", 0);
    let options = ["-v", "data:/srv/data", "--standby", "auto", "--standby-interval", "1s"];
    let mut job = Python::start(&fixture, "A", "job", &options);
    await_refresh(&fixture, "B");
    wait_until("an idle job is no longer paused", || await_refresh(&fixture, "B").pause_us == 0);

    fixture.lab.cut_power("B").unwrap();
    wait_until("the failure is known", || status(&fixture).error.is_some());
    assert_says(&migd(&fixture, "doctor", 3), &["the standby copy of job job on node B is", "s old"]);
    job.run("import fcntl; lock = open('/srv/data/write.lock', 'w'); fcntl.lockf(lock, fcntl.LOCK_EX)");
    fixture.reboot("B");
    await_refresh(&fixture, "B");
    assert_says(&migd(&fixture, "events", 0), &["job standby job", "status=failed", "status=current"]);

    // The lock file's birth time matters, and the copy has got that file through its journal.
    let born = |job: &mut Python| job.run("os.popen('stat -c %w /srv/data/write.lock').read()");
    let before = born(&mut job);
    migd(&fixture, "move job B", 0);
    assert_eq!(born(&mut job), before);
    await_refresh(&fixture, "A");

    // The copy grows with its volume.
    migd(&fixture, "rm -f job", 0);
    migd(&fixture, "volume resize data --size 128m", 0);
    let mut job = Python::start(&fixture, "B", "job", &options);
    job.run("open('/srv/data/large', 'wb').write(os.urandom(50_000_000))");
    await_refresh(&fixture, "A");
    migd(&fixture, "move job A", 0);
    assert_eq!(job.run("os.path.getsize('/srv/data/large')"), "50000000");
}

/// `FILES` files of 100 kB, of which 100 change before each refresh.
#[test]
#[ignore = "benchmark: make bench-standby"]
fn bench_a_large_volume() {
    let files: u64 = std::env::var("FILES").map_or(100_000, |files| files.parse().expect("FILES is a number"));
    let fixture = Fixture::new();
    let drain = |node: &str| {
        let begun = Instant::now();
        migd(&fixture, &format!("drain {node}"), 0);
        let took_ms = begun.elapsed().as_secs_f64() * 1e3;
        migd(&fixture, &format!("undrain {node}"), 0);
        took_ms
    };
    let job = Python::start(&fixture, "A", "plain", &[]);
    for node in ["A", "B", "A", "B", "A"] {
        sample("Drain of a job without a volume, ms", drain(node));
    }
    job.kill(&fixture);

    let mut job = Python::start(&fixture, "A", "job", &["-v", "data:/srv/data"]);
    job.run("def write(n): os.makedirs(f'/srv/data/{n // 100}', exist_ok=True); open(f'/srv/data/{n // 100}/{n}', 'wb').write(os.urandom(100_000))");
    (0..files)
        .step_by(500)
        .for_each(|first| drop(job.run(&format!("for n in range({first}, {first} + 500): write(n)"))));
    let begun = Instant::now();
    migd(&fixture, "update --standby B --standby-interval 5s job", 0);
    while status(&fixture).since_ms.is_none() {
        assert_eq!(status(&fixture).error, None);
        std::thread::sleep(Duration::from_secs(2));
    }
    sample("First copy, s", begun.elapsed().as_secs_f64());
    let read_bytes = || {
        let io = std::fs::read_to_string(format!("/proc/{}/io", fixture.daemon("A"))).unwrap();
        io.lines().find_map(|line| line.strip_prefix("rchar: ")?.parse::<u64>().ok()).unwrap()
    };
    for round in 0..6 {
        let before = read_bytes();
        job.run(&format!("for n in range({round}, {files}, {files} // 100): write(n)"));
        let StandbyStatus { pause_us, sent_bytes, .. } = await_refresh(&fixture, "B");
        sample("Refresh: pause, ms", pause_us as f64 / 1e3);
        sample("Refresh: read, MB", (read_bytes() - before) as f64 / 1e6);
        sample("Refresh: sent, MB", sent_bytes as f64 / 1e6);
    }
    for from in ["A", "B", "A"] {
        let (took_ms, begun) = (drain(from), Instant::now());
        // The reverse link first compares both copies.
        while status(&fixture).node.as_deref() != Some(from) || status(&fixture).sent_bytes == 0 {
            std::thread::sleep(Duration::from_secs(2));
        }
        sample("Drain to the standby, ms", took_ms);
        sample("Until the former node has a standby copy, s", begun.elapsed().as_secs_f64());
    }
    for node in ["A", "B"] {
        sample("A daemon's peak memory after three drains, MB", peak_memory_mb(fixture.daemon(node)));
    }
}

/// A job rewrites 8 MB/s over a link of 6 MB/s, then 3 MB/s, and notes how long its sleeps of 1 ms take at most.
#[test]
#[ignore = "benchmark: make bench-standby"]
fn bench_a_writer_on_a_slow_link() {
    let fixture = Setup::default().links(Shaping::new(50, 2)).up();
    let mut job =
        Python::start(&fixture, "A", "job", &["-v", "data:/srv/data", "--standby", "B", "--standby-interval", "2s"]);
    job.run("import time; table = os.open('/srv/data/table', os.O_WRONLY | os.O_CREAT); count = 0");
    job.run("def nap(): begun = time.monotonic(); time.sleep(0.001); return time.monotonic() - begun");
    job.run("def write(): global count; count += 1; os.pwrite(table, os.urandom(1 << 16), count % 1024 << 16)");
    for megabytes in [8, 3] {
        let naps = 1000 / (16 * megabytes);
        job.run(&format!(
            "def second(): return max(write() or max(nap() for _ in range({naps})) for _ in range({}))",
            16 * megabytes
        ));
        let longest_ms =
            (0..45).map(|_| job.run("second() * 1e3").parse::<f64>().expect("a number")).fold(0.0, f64::max);
        println!("{megabytes} MB/s: the longest sleep took {longest_ms:.1} ms; {:?}", status(&fixture));
    }
}

/// Runs pgbench at full speed, alternately without and with a standby copy, `ROUNDS` times.
#[test]
#[ignore = "benchmark: make bench-standby"]
fn bench_postgresql() {
    let rounds = std::env::var("ROUNDS").map_or(5, |rounds| rounds.parse().expect("ROUNDS is a number"));
    let fixture = Fixture::new();
    postgresql::start(&fixture, "A", "job", "");
    let job: Value = serde_json::from_str(&migd(&fixture, "inspect --json job", 0)).expect("JSON");
    let address = job["address"].as_str().and_then(|it| it.parse().ok()).expect("an address");
    postgresql::run(&fixture, address, &["pgbench", "-iq", "-s10"]);
    let rate = || {
        let report = postgresql::run(&fixture, address, &["pgbench", "-n", "-c4", "-T20"]);
        report.lines().find_map(|line| line.strip_prefix("tps = ")?.split(' ').next()?.parse::<f64>().ok()).unwrap()
    };
    for _ in 0..rounds {
        let without = rate();
        migd(&fixture, "update --standby B --standby-interval 5s job", 0);
        await_refresh(&fixture, "B");
        let (with, StandbyStatus { pause_us, sent_bytes, .. }) = (rate(), status(&fixture));
        migd(&fixture, "update --standby none job", 0);
        println!(
            "{without:.0} tps without, {with:.0} with; a refresh paused {pause_us} us and sent {sent_bytes} bytes"
        );
        sample("pgbench with a standby copy, ratio to without", with / without);
    }
}
