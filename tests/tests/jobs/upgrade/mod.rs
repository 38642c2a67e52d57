//! `migd upgrade` and `migd restart` replace a job's processes, and no client is refused.

mod http;
mod kernel_tcp;
mod repeated;
mod written_data;

use std::io::{self, BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Stdio;

use serde_json::Value;
use tests::cli::{assert_says, expect};
use tests::fixture::{Process, text};
use tests::wait::wait_until;
use tests::{Fixture, Load, load, repetitions};

use http::{serving, version, visitors};

const PYTHON: &str = "/usr/bin/python3";
/// The exit status of an upgrade whose new version has failed.
const FAILED: i32 = 4;

fn inspect(fixture: &Fixture, job: &str) -> Value {
    serde_json::from_str(&fixture.migd_output("A", &["inspect", "--json", job])).expect("JSON")
}

/// Writes a program into the test's directory, and returns its path.
fn install(fixture: &Fixture, name: &str, source: &str) -> String {
    std::fs::write(fixture.path(name), source).expect("the test's directory");
    fixture.path(name)
}

/// Runs the job `web`, and returns its address with `port`.
fn run(fixture: &Fixture, arguments: &[&str], port: u16) -> SocketAddr {
    expect(fixture, "A", &[&["run", "-d", "--name", "web"], arguments].concat(), 0);
    let server = SocketAddr::new(inspect(fixture, "web")["address"].as_str().unwrap().parse().unwrap(), port);
    fixture.wait_until_it_serves("web", server);
    server
}

#[test]
fn the_old_version_finishes_its_connections_while_the_new_one_serves() {
    let mut fixture = Fixture::new();
    let program = install(&fixture, "version.py", include_str!("../../../programs/version.py"));
    let server = run(&fixture, &["--", PYTHON, &program, "1", "daemon"], 80);
    let (load, open) = (visitors(&fixture, server), fixture.connect(server).unwrap());
    assert_eq!(version(&open).unwrap(), "1");

    let arguments = [
        "upgrade",
        "web",
        "--min-uptime",
        "0",
        "--grace",
        "1h",
        "-e",
        "SUFFIX=b",
        "--",
        PYTHON,
        &program,
        "2",
        "daemon",
    ];
    let upgrade =
        Process::from(fixture.migd("B", &arguments).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap());
    wait_until("the new version serves", || serving(&fixture, server) == "2b");
    assert_says(&expect(&fixture, "A", &["move", "web", "B"], 3), &["being upgraded"]);
    assert_says(&expect(&fixture, "A", &["restart", "web"], 1), &["already being upgraded"]);
    fixture.lab.kill_daemon("A").expect("it runs");
    fixture.rejoin("A");
    assert_eq!(version(&open).unwrap(), "1");
    drop(open);
    let output = upgrade.output();
    assert!(output.status.success(), "{}{}", text(&output.stderr), fixture.state_logs());
    assert_says(&text(&output.stdout), &["Upgraded web on A"]);

    // The new command and environment are the job's from now on.
    fixture.move_job("web", "A", "B");
    assert_eq!(expect(&fixture, "A", &["restart", "--grace", "1h", "web"], 0), "web\n");
    assert_eq!(serving(&fixture, server), "2b");
    assert_eq!(inspect(&fixture, "web")["argv"][2], "2");
    load.must_progress();
    load.stop().unwrap();

    // A stop ends both versions, and the job keeps its command.
    let deaf = fixture
        .migd("A", &["upgrade", "web", "--", "sh", "-c", "echo deaf; exec sleep 1000"])
        .stderr(Stdio::piped())
        .spawn();
    let deaf = Process::from(deaf.unwrap());
    fixture.wait_for_log("A", "web", "deaf");
    expect(&fixture, "A", &["stop", "-t", "3600", "web"], 0);
    assert_eq!(deaf.output().status.code(), Some(FAILED));
    expect(&fixture, "A", &["restart", "web"], 0);
    fixture.wait_until_it_serves("web", server);
    assert_eq!(serving(&fixture, server), "2b");
}

#[test]
fn a_broken_version_costs_no_request() {
    let fixture = Fixture::new();
    let program = install(&fixture, "version.py", include_str!("../../../programs/version.py"));
    let server = run(&fixture, &["--health-http", "80", "--", PYTHON, &program, "1"], 80);
    let (load, pid) = (visitors(&fixture, server), inspect(&fixture, "web")["pid"].clone());
    let upgrade = |options: &[&str], command: &[&str], status| {
        expect(&fixture, "B", &[&["upgrade", "web", "--min-uptime", "0"], options, &["--"], command].concat(), status)
    };
    let broken = |fault| [PYTHON, &program, "broken", fault];

    for options in [&[][..], &["--hold"]] {
        assert_says(&upgrade(options, &["/no/such"], 127), &["job web on node A", "/no/such"]);
    }
    assert_says(&upgrade(&[], &broken("crash"), FAILED), &["exited with status 1", "bad configuration", "not touched"]);
    for fault in ["deaf", "sick"] {
        assert_says(&upgrade(&["--timeout", "1s"], &broken(fault), FAILED), &["not ready within 1s"]);
    }
    assert_eq!(inspect(&fixture, "web")["pid"], pid);

    let rolled_back = upgrade(&["--hold", "--grace", "1h"], &broken("crash"), FAILED);
    assert_says(&rolled_back, &["exited with status 1", "the old version runs again"]);
    assert_ne!(inspect(&fixture, "web")["pid"], pid);
    assert_eq!(inspect(&fixture, "web")["argv"][2], "1");

    // The health check reaches the new version, which passes it.
    upgrade(&[], &[PYTHON, &program, "2"], 0);
    assert_eq!(serving(&fixture, server), "2");
    load.must_progress();
    load.stop().unwrap();
}

#[test]
#[ignore = "slow: outlasts the timeouts of upgrades"]
fn a_version_can_extend_only_its_own_timeouts() {
    const SLOW: &str = "
import signal, socket, time
def notify(text): socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM).sendto(text, b'\\0migd/notify')
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
notify(b'EXTEND_TIMEOUT_USEC=600000000')
time.sleep(7)
notify(b'READY=1')
while not signal.sigtimedwait([signal.SIGTERM], 0.1): notify(b'EXTEND_TIMEOUT_USEC=600000000')
notify(b'EXTEND_TIMEOUT_USEC=600000000')
time.sleep(7)
print('saved')";
    let fixture = Fixture::with_nodes(1);
    expect(&fixture, "A", &["run", "-d", "--name", "db", "--notify", "--stop-timeout", "5", "sleep", "1000"], 0);
    let upgrade =
        |rest: &[&str], status| expect(&fixture, "A", &[&["upgrade", "db", "--timeout", "5s"], rest].concat(), status);
    upgrade(&["--", PYTHON, "-c", SLOW], 0);
    assert_says(&upgrade(&["--", "sleep", "1000"], FAILED), &["has not sent READY=1"]);
    upgrade(&["--hold", "-e", "VERSION=2"], 0);
    fixture.wait_for_log("A", "db", "saved");
}

fn exchange(mut stream: &TcpStream, line: &str) -> io::Result<String> {
    stream.write_all(format!("{line}\r\n").as_bytes())?;
    let mut response = String::new();
    BufReader::new(stream).read_line(&mut response)?;
    Ok(response.trim_end().to_owned())
}

#[test]
fn a_restart_of_redis_refuses_no_client() {
    let fixture = Fixture::new();
    let server = fixture.serve_redis();
    let load = Load::start(
        || fixture.client(),
        2,
        move |_, shared| {
            while !shared.stopped() {
                match exchange(&load::connect(server)?, "PING")?.as_str() {
                    "+PONG" => shared.step(),
                    other => return Err(io::Error::other(format!("the response is {other:?}"))),
                }
            }
            Ok(())
        },
    );
    for _ in 0..3 {
        load.must_progress();
        let pid = inspect(&fixture, "redis")["pid"].clone();
        expect(&fixture, "B", &["restart", "--grace", "1h", "redis"], 0);
        assert_ne!(inspect(&fixture, "redis")["pid"], pid);
    }
    load.must_progress();
    load.stop().unwrap();
}

#[test]
fn the_example_of_the_guide_keeps_its_connections() {
    let fixture = Fixture::new();
    sys::process::raise_descriptor_limit().unwrap();
    let guide = include_str!("../../../../docs/guides/deploying.md");
    let (source, _) = guide.split_once("```python\n").and_then(|(_, rest)| rest.split_once("```")).unwrap();
    let program = install(&fixture, "echo.py", source);
    let server = run(&fixture, &["--notify", "--", PYTHON, &program, "one"], 7000);
    let clients: Vec<_> =
        fixture.client().run(|| (0..repetitions(300, 1000)).map(|_| load::connect(server)).collect()).unwrap();
    let check = |version: &str| {
        for (number, client) in clients.iter().enumerate() {
            assert_eq!(exchange(client, &number.to_string()).unwrap(), format!("{version}: {number}"));
        }
        assert_eq!(exchange(&fixture.connect(server).unwrap(), "new").unwrap(), format!("{version}: new"));
    };
    check("one");
    for (version, from, to) in [("two", "A", "B"), ("three", "B", "A")] {
        expect(&fixture, "A", &["upgrade", "web", "--hold", "--grace", "0", "--", PYTHON, &program, version], 0);
        check(version);
        fixture.move_job("web", from, to);
    }
    check("three");
}
