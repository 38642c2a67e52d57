//! Many upgrades in a row of unmodified servers under `wrk` (`make upgrades`).

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tests::Fixture;
use tests::cli::expect;
use tests::fixture::text;
use tests::programs::{go_version, nginx_configuration};

use super::http::{serving, version, visitors};
use super::{PYTHON, install, run};

/// The grace period under keep-alive, where the old version never finishes its connections.
const GRACE: Duration = Duration::from_millis(300);
const CONNECTIONS: u64 = 8;

/// Upgrades the job under each kind of load. `command` returns the command of a version.
fn upgrade_repeatedly(fixture: &Fixture, name: &str, command: impl Fn(&str) -> Vec<String>) {
    let count: u64 = std::env::var("UPGRADES").map_or(100, |count| count.parse().expect("UPGRADES is a number"));
    let first = command("0");
    let server = run(fixture, &[vec!["--"], first.iter().map(String::as_str).collect()].concat(), 80);
    for keeps_alive in [false, true] {
        let header = if keeps_alive { "Connection: keep-alive" } else { "Connection: close" };
        let (connections, url) = (format!("-c{CONNECTIONS}"), format!("http://{server}/"));
        let wrk =
            fixture.start_in_client(&["wrk", "-t1", &connections, "-d1h", "--timeout", "30s", "-H", header, &url]);
        let load = visitors(fixture, server);
        let begun = Instant::now();
        for number in 1..=count {
            let grace = if keeps_alive { format!("{}ms", GRACE.as_millis()) } else { "1h".to_owned() };
            let command = command(&number.to_string());
            let options = ["upgrade", "web", "--min-uptime", "0", "--grace", &grace, "--"];
            let arguments: Vec<_> = options.into_iter().chain(command.iter().map(String::as_str)).collect();
            std::thread::scope(|scope| {
                if keeps_alive {
                    let open = fixture.connect(server).expect("a connection");
                    let old = version(&open).expect("a response");
                    scope.spawn(move || outlives_the_grace_period(fixture, server, &open, &old));
                }
                expect(fixture, "B", &arguments, 0);
            });
            assert_eq!(serving(fixture, server), number.to_string());
        }
        let (each, visits) = (begun.elapsed() / u32::try_from(count).unwrap(), load.stop().unwrap());
        sys::process::kill(sys::Pid::from_raw(wrk.pid().cast_signed()), sys::libc::SIGINT).unwrap();
        let report = text(&wrk.output().stdout);
        println!("{name}, {header}: {count} upgrades of {each:.0?} each, {visits} visits without an error\n{report}");
        assert!(report.contains("requests in") && !report.contains("Non-2xx"), "{report}");
        // wrk counts a connection that the old version closes after its grace period as an error.
        let errors = report.lines().find_map(|line| line.trim().strip_prefix("Socket errors:")).unwrap_or_default();
        let errors: u64 = errors.split([' ', ',']).filter_map(|word| word.parse::<u64>().ok()).sum();
        assert!(errors <= if keeps_alive { CONNECTIONS * count } else { 0 }, "{report}");
    }
}

/// Uses a connection to the version `old` until it breaks, which must not be within [`GRACE`] of the switch.
fn outlives_the_grace_period(fixture: &Fixture, server: SocketAddr, open: &std::net::TcpStream, old: &str) {
    let mut before_switch = Instant::now();
    while let Ok(found) = version(open) {
        assert_eq!(found, old);
        let now = Instant::now();
        if serving(fixture, server) == old {
            before_switch = now;
        }
        std::thread::sleep(Duration::from_millis(5));
    }
    assert!(before_switch.elapsed() >= GRACE, "a connection broke {:?} after the switch", before_switch.elapsed());
}

#[test]
#[ignore = "slow: upgrades a server hundreds of times"]
fn python() {
    let fixture = Fixture::new();
    let program = install(&fixture, "version.py", include_str!("../../../programs/version.py"));
    upgrade_repeatedly(&fixture, "Python", |version| [PYTHON, &program, version].map(str::to_owned).into());
}

#[test]
#[ignore = "slow: upgrades a server hundreds of times"]
fn go() {
    let fixture = Fixture::new();
    let program = go_version(&fixture);
    upgrade_repeatedly(&fixture, "Go", |version| vec![program.clone(), version.to_owned()]);
}

#[test]
#[ignore = "slow: upgrades a server hundreds of times"]
fn nginx() {
    let fixture = Fixture::new();
    let template = std::fs::read_to_string(nginx_configuration(&fixture, 80)).unwrap();
    upgrade_repeatedly(&fixture, "nginx", |version| {
        let server = format!("listen 80; keepalive_requests 100000000; return 200 {version};");
        let configuration =
            install(&fixture, &format!("nginx-{version}.conf"), &template.replace("listen 80;", &server));
        ["nginx", "-c", &configuration].map(str::to_owned).into()
    });
}
