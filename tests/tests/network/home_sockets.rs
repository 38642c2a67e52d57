//! Home-routed sockets: servers under load migrate while their sockets stay on the home node, in every transition.

use std::io::{ErrorKind, Read};
use std::time::{Duration, Instant};

use api::{JobState, JobView, MigrationOutcome, SocketPlacement};
use lab::demo::wire::Watch;
use sys::net::capture::CaptureFilter;
use tests::iperf::must_have_flowed;
use tests::load::{echo, redis};
use tests::processes::kill;
use tests::programs::{python_echo, python_udp};
use tests::signals::uninterrupted;
use tests::{Fixture, Load, datagrams};

const PORT: u16 = 7000;
/// Far longer than any awaited event takes.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Whether a migration leaves the sockets on the home node or transfers them.
#[derive(Clone, Copy, Debug)]
enum Sockets {
    Home,
    Along,
}

/// Source, target, socket placement and the expected home node. The processes leave their sockets, migrate again,
/// return to them, leave them again, and then get them transferred.
const TRANSITIONS: [(&str, &str, Sockets, Option<&str>); 6] = [
    ("A", "B", Sockets::Home, Some("A")),
    ("B", "C", Sockets::Home, Some("A")),
    ("C", "A", Sockets::Home, None),
    ("A", "B", Sockets::Home, Some("A")),
    ("B", "C", Sockets::Along, None),
    ("C", "A", Sockets::Along, None),
];

/// The job's node, and its home node if that is another one.
fn places(fixture: &Fixture, name: &str) -> (String, Option<String>) {
    let jobs = fixture.lab.jobs("A").expect("the daemon responds");
    let job = jobs.into_iter().find(|job| job.name == name).expect("the job runs");
    (job.node, job.home.map(|home| home.node))
}

fn survives_every_transition(fixture: &Fixture, name: &str, load: Load) {
    load.must_progress();
    let watch = Watch::start(&fixture.client(), CaptureFilter::Refusals).expect("a capture");
    for (from, to, sockets, home) in TRANSITIONS {
        match sockets {
            Sockets::Home => fixture.move_process(name, from, to),
            Sockets::Along => fixture.move_job(name, from, to),
        };
        if let Err(panic) = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| load.must_progress())) {
            let reason = panic.downcast_ref::<String>().cloned().unwrap_or_default();
            panic!(
                "from {from} to {to} with sockets {sockets:?}: {reason}\n{:?}\n{}",
                load.stop(),
                fixture.state_logs()
            );
        }
        assert_eq!(places(fixture, name), (to.to_owned(), home.map(str::to_owned)));
    }
    // After a close, the ACK of a loss probe gets an RST, as in Linux. The clients check their closes themselves.
    let seen = watch.stop().expect("a capture");
    load.stop().unwrap_or_else(|errors| panic!("{errors}\n{}", fixture.state_logs()));
    assert_eq!((seen.frames, seen.lost), (0, 0), "{:x?}", seen.samples);
}

#[test]
fn redis_survives_every_transition() {
    let fixture = Fixture::with_nodes(3);
    let server = fixture.serve_redis();
    let load = Load::start(|| fixture.client(), 3, move |number, shared| redis(server, number + 1, shared));
    survives_every_transition(&fixture, "redis", load);
}

#[test]
#[ignore = "slow: repeats the transitions of redis"]
fn python_echo_survives_every_transition() {
    let fixture = Fixture::with_nodes(3);
    let script = python_echo(&fixture);
    let server = fixture.serve("echo", &["python3", &script, &PORT.to_string()], PORT);
    let load = Load::start(|| fixture.client(), 3, move |number, shared| echo(server, number + 1, shared));
    survives_every_transition(&fixture, "echo", load);
}

/// No datagram is lost or duplicated.
#[test]
#[ignore = "slow: repeats the transitions of redis"]
fn udp_echo_survives_every_transition() {
    let fixture = Fixture::with_nodes(3);
    let script = python_udp(&fixture);
    let argv = ["python3", &script, "::", &PORT.to_string()];
    let servers = datagrams::serve(&fixture, "udp", &argv, PORT, b"anybody there?");
    let echo = move |number, shared: &_| datagrams::echo(servers[usize::from(number % 2 == 1)], number + 1, shared);
    survives_every_transition(&fixture, "udp", Load::start(|| fixture.client(), 4, echo));
}

/// Waits until the listing of a node's daemon satisfies a condition.
fn wait_for(fixture: &Fixture, node: &str, mut until: impl FnMut(&[JobView]) -> bool) {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let jobs = fixture.lab.jobs(node);
        if jobs.as_ref().is_ok_and(|jobs| until(jobs)) {
            return;
        }
        assert!(Instant::now() < deadline, "{jobs:?}\n{}", fixture.state_logs());
        std::thread::sleep(Duration::from_millis(50));
    }
}

fn wait_until_home_shim_exits(fixture: &Fixture) {
    wait_for(fixture, "A", |jobs| jobs.iter().all(|job| job.state == JobState::Exited));
    fixture.wait_until_empty("A");
}

#[test]
#[ignore = "slow: saturates the CPUs"]
fn iperf3_server_survives_home_routing_in_each_direction() {
    let fixture = Fixture::new();
    let port = PORT.to_string();
    let job = fixture.run("A", "iperf", &["iperf3", "-s", "-p", &port, "--forceflush"]);
    let address = job.address.to_string();
    for (reverse, ready) in [(false, "(test #1)"), (true, "(test #2)")] {
        // Between two tests it has no listener.
        fixture.wait_for_log("A", "iperf", ready);
        let mut argv = vec!["iperf3", "-c", &address, "-p", &port, "-t", "6", "-J"];
        argv.extend(reverse.then_some("-R"));
        let client = fixture.start_in_client(&argv);
        let pause = || std::thread::sleep(Duration::from_millis(400));
        pause();
        fixture.move_process("iperf", "A", "B");
        pause();
        fixture.move_process("iperf", "B", "A");
        pause();
        fixture.move_process("iperf", "A", "B");
        pause();
        fixture.move_job("iperf", "B", "A");
        must_have_flowed(&client.output(), &fixture, reverse);
    }
}

#[test]
fn a_lost_home_node_is_reported_and_the_job_continues() {
    let fixture = Fixture::new();
    let server = fixture.serve_redis();
    fixture.move_process("redis", "A", "B");
    let _stream = fixture.connect(server).expect("it serves");
    for pid in fixture.shims("A") {
        kill(pid);
    }
    wait_for(&fixture, "B", |jobs| {
        jobs.iter().any(|job| {
            let lost = job.home.as_ref().is_some_and(|home| home.node == "A" && home.lost.is_some());
            job.name == "redis" && job.state == JobState::Running && lost
        })
    });
    assert!(fixture.migd_output("B", &["ps"]).contains("home A lost"));
    let doctor = fixture.try_migd("B", &["doctor"]);
    assert!(tests::fixture::text(&doctor.stdout).contains("migd stop redis && migd start redis"));
    let _ = [["stop", "redis"], ["start", "redis"]].map(|remedy| fixture.migd_output("B", &remedy));
    fixture.wait_until_it_serves("redis", server);
    let _ = fixture.migd_output("B", &["kill", "redis"]);
    wait_for(&fixture, "B", |jobs| jobs.iter().all(|job| job.state == JobState::Exited));
}

#[test]
fn a_lost_job_resets_its_connections_and_its_home_shim_exits() {
    let fixture = Fixture::new();
    let server = fixture.serve_redis();
    fixture.move_process("redis", "A", "B");
    let mut stream = fixture.connect(server).expect("it serves");
    std::io::Write::write_all(&mut stream, b"PING\r\n").expect("it is connected");
    assert_eq!(uninterrupted(|| stream.read(&mut [0; 16])).expect("a response"), 7);
    for pid in fixture.shims("B") {
        kill(pid);
    }
    assert_eq!(uninterrupted(|| stream.read(&mut [0])).expect_err("a reset").kind(), ErrorKind::ConnectionReset);
    wait_until_home_shim_exits(&fixture);
}

#[test]
fn a_job_that_exits_on_another_node_closes_its_connections_gracefully() {
    let fixture = Fixture::new();
    let server = fixture.serve_redis();
    fixture.move_process("redis", "A", "B");
    let mut stream = fixture.connect(server).expect("it serves");
    std::io::Write::write_all(&mut stream, b"PING\r\n").expect("it is connected");
    assert_eq!(uninterrupted(|| stream.read(&mut [0; 16])).expect("a response"), 7);
    std::io::Write::write_all(&mut stream, b"SHUTDOWN NOSAVE\r\n").expect("it is connected");
    assert_eq!(uninterrupted(|| stream.read(&mut [0])).expect("end of file"), 0);
    wait_until_home_shim_exits(&fixture);
}

#[test]
fn a_failed_migration_changes_nothing() {
    let mut fixture = Fixture::with_nodes(3);
    let server = fixture.serve_redis();
    let load = Load::start(|| fixture.client(), 2, move |number, shared| redis(server, number + 1, shared));
    load.must_progress();
    fixture.move_process("redis", "A", "B");
    load.must_progress();
    // The target is down. Try both socket placements.
    fixture.lab.kill_daemon("C").expect("it was running");
    for sockets in [SocketPlacement::Home, SocketPlacement::Along] {
        let outcome = fixture.lab.migrate("redis", "B", "C", sockets);
        assert!(!matches!(outcome, Ok(MigrationOutcome::Moved(_))), "{outcome:?}");
        load.must_progress();
        assert_eq!(places(&fixture, "redis"), ("B".to_owned(), Some("A".to_owned())));
    }
    load.stop().unwrap_or_else(|errors| panic!("{errors}\n{}", fixture.state_logs()));
}
