//! A migration never resets a connection, and never loses the job when the target dies.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use api::MigrationOutcome;
use lab::demo::redis::{Connection, Reply, encode};
use lab::demo::wire::Watch;
use sys::net::capture::CaptureFilter;
use tests::load::{echo, http, redis, slow_echo};
use tests::processes::kill;
use tests::programs::{python_echo, write_pattern};
use tests::repetitions;
use tests::wait::TIMEOUT;
use tests::{Fixture, Load, Setup};

const PORT: u16 = 7000;

/// Stores this many megabytes in redis, to make its migration slow.
fn fill(fixture: &Fixture, server: SocketAddr, megabytes: usize) {
    let mut connection = fixture.client().run(|| Connection::open(server)).expect("it serves");
    let value = tests::pattern::Pattern::new(77).take(1 << 20);
    for number in 0..megabytes {
        connection.send(&encode(&[b"SET", format!("entry:{number}").as_bytes(), &value])).expect("it serves");
        assert_eq!(connection.reply().expect("it serves"), Reply::Simple("OK".into()));
    }
}

#[test]
fn migrations_under_load_cause_no_reset_or_icmp_unreachable() {
    let fixture = Setup::default().unkind().up();
    write_pattern(fixture.path("file"), 9, 1 << 20);
    let script = python_echo(&fixture);
    let server = fixture.serve("echo", &["python3", &script, &PORT.to_string()], PORT);
    let argv = ["python3", "-m", "http.server", &PORT.to_string(), "--directory", &fixture.path("")];
    let web = fixture.serve("web", &argv, PORT);
    let watch = Watch::start(&fixture.client(), CaptureFilter::Refusals).expect("a capture");
    let load = Load::start(|| fixture.client(), 2, move |number, shared| echo(server, number + 1, shared));
    let load = load.and(Load::start(|| fixture.client(), 1, move |_, shared| http(web, "/file", 9, 1 << 20, shared)));
    let load = load.and(Load::start(|| fixture.client(), 2, move |number, shared| slow_echo(server, number, shared)));
    for _ in 0..repetitions(1, 5) {
        for (from, to) in [("A", "B"), ("B", "A")] {
            fixture.move_job("echo", from, to);
            fixture.move_job("web", from, to);
            load.must_progress();
        }
    }
    // After a close, the ACK of a loss probe gets an RST, as in Linux. The clients check their closes themselves.
    let seen = watch.stop().expect("a capture");
    load.stop().unwrap_or_else(|errors| panic!("{errors}"));
    assert_eq!((seen.frames, seen.lost), (0, 0), "{:x?}", seen.samples);
}

#[test]
#[ignore = "slow: copies 300 MB, and the fault tests kill targets too"]
fn a_target_killed_during_a_migration_leaves_the_job_on_the_source() {
    let mut fixture = Fixture::new();
    let server = fixture.serve_redis();
    fill(&fixture, server, 300);
    let load = Load::start(|| fixture.client(), 2, move |number, shared| redis(server, number + 1, shared));
    load.must_progress();
    let outcome = std::thread::scope(|scope| {
        let moving = scope.spawn(|| fixture.lab.migrate("redis", "A", "B", api::SocketPlacement::Along));
        kill_when_it_appears(&fixture);
        moving.join().expect("no panic")
    });
    assert!(!matches!(outcome, Ok(MigrationOutcome::Moved(_))), "{outcome:?}");
    load.must_progress();
    let jobs = fixture.lab.jobs("A").expect("the daemon responds");
    assert_eq!(jobs.iter().map(|job| job.node.as_str()).collect::<Vec<_>>(), ["A"], "{jobs:?}");
    // The same with the target's daemon down.
    fixture.lab.kill_daemon("B").expect("it was running");
    assert!(!matches!(
        fixture.lab.migrate("redis", "A", "B", api::SocketPlacement::Along),
        Ok(MigrationOutcome::Moved(_))
    ));
    load.must_progress();
    // The next try succeeds.
    fixture.lab.restart_daemon("B").unwrap_or_else(|error| panic!("{error:#}"));
    move_when_the_node_is_known(&fixture);
    load.must_progress();
    load.stop().unwrap_or_else(|errors| panic!("{errors}"));
}

/// Kills the receiving shim on node B shortly after it starts.
fn kill_when_it_appears(fixture: &Fixture) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(&pid) = fixture.shims("B").first() {
            // Let the transfer begin.
            std::thread::sleep(Duration::from_millis(30));
            kill(pid);
            return;
        }
        assert!(Instant::now() < deadline, "no shim appeared on B\n{}", fixture.state_logs());
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Retries the migration, because other nodes take a moment to notice a restarted node.
fn move_when_the_node_is_known(fixture: &Fixture) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let outcome = fixture.lab.move_job("redis", "A", "B");
        match outcome {
            Ok(_) => return,
            Err(error) => assert!(Instant::now() < deadline, "{error:#}\n{}", fixture.state_logs()),
        }
        std::thread::sleep(Duration::from_millis(200));
    }
}
