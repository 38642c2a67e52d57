//! The metrics' endpoint, and the alert rules.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use tests::cli::expect;
use tests::fixture::text;
use tests::wait::eventually;
use tests::{Fixture, Setup};

/// The directory of the packaged rules and dashboard.
pub const PACKAGED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/monitoring");

/// A lab whose nodes serve metrics.
fn lab() -> Fixture {
    Setup::default().daemon_arguments("--metrics-listen 0.0.0.0").up()
}

/// Where a node serves metrics.
pub fn endpoint(fixture: &Fixture, node: &str) -> SocketAddr {
    (fixture.lab.layout().member(node).expect("a node").address, 7071).into()
}

fn connect(fixture: &Fixture, node: &str) -> TcpStream {
    eventually(|| fixture.connect(endpoint(fixture, node)).map_err(|error| error.to_string()))
}

fn exchange(fixture: &Fixture, node: &str, request: &str) -> String {
    let (mut stream, mut response) = (connect(fixture, node), Vec::new());
    // The daemon may close the connection before it has read an invalid request.
    let _ = stream.write_all(request.as_bytes());
    let _ = stream.read_to_end(&mut response);
    text(&response)
}

/// Scrapes a node until it has series that begin with each of `wanted`.
pub fn scrape(fixture: &Fixture, node: &str, wanted: &[&str]) -> String {
    eventually(|| {
        let response = exchange(fixture, node, "GET /metrics HTTP/1.1\r\nHost: node\r\n\r\n");
        let body = response.split_once("\r\n\r\n").unwrap_or_default().1;
        match wanted.iter().find(|wanted| !body.lines().any(|line| line.starts_with(*wanted))) {
            Some(missing) => Err(format!("no {missing} in {response}")),
            None => Ok(body.to_owned()),
        }
    })
}

/// Runs a shell line with promtool, which must succeed.
pub fn promtool(arguments: &str) {
    let output = Command::new("sh").args(["-c", &format!("promtool {arguments}")]).output().expect("sh starts");
    assert!(output.status.success(), "promtool {arguments}: {}{}", text(&output.stdout), text(&output.stderr));
}

#[test]
fn a_node_exports_itself_its_jobs_and_its_migrations() {
    let fixture = lab();
    expect(&fixture, "A", &["run", "-d", "--name", "web", "--health-cmd", "true", "--", "sleep", "999"], 0);
    let _silent = connect(&fixture, "A");
    fixture.move_job("web", "A", "B");
    let of_source = [
        r#"migd_migrations_total{initiator="operator",outcome="moved",node="A"} 1"#,
        r#"migd_migration_downtime_seconds_count{node="A"} 1"#,
        r#"migd_jobs{state="running",node="A"} 0"#,
        r#"migd_peers{state="up",node="A"} 1"#,
        r#"migd_store_up{node="A"} 1"#,
        "migd_certificate_expiry_timestamp_seconds",
        "migd_node_cpu_seconds_total",
    ];
    let of_target = [
        r#"migd_job_health{name="web",state="healthy",node="B"} 1"#,
        r#"migd_job_memory_bytes{name="web",node="B"}"#,
        r#"migd_migration_downtime_seconds_count{node="B"} 0"#,
    ];
    for (node, wanted) in [("A", &of_source[..]), ("B", &of_target[..])] {
        std::fs::write(fixture.path("metrics"), scrape(&fixture, node, wanted)).expect("it is writable");
        promtool(&format!("check metrics < {}", fixture.path("metrics")));
    }

    for (request, status) in [("GET / HTTP/1.0", "404"), ("POST /metrics HTTP/1.1", "405"), ("nonsense", "400")] {
        let response = exchange(&fixture, "A", &format!("{request}\r\n\r\n"));
        assert_eq!(response.split(' ').nth(1), Some(status), "{response}");
    }
    let oversized = exchange(&fixture, "A", &format!("GET /metrics HTTP/1.1\r\nX: {}\r\n\r\n", "x".repeat(100_000)));
    assert!(!oversized.contains("migd_"), "{oversized}");
    scrape(&fixture, "A", &of_source);
}

#[test]
#[ignore = "slow: waits for a timeout"]
fn the_port_is_closed_by_default_and_to_silent_clients() {
    let fixture = Fixture::new();
    assert!(fixture.connect(endpoint(&fixture, "A")).is_err());
    let fixture = lab();
    let mut silent = connect(&fixture, "A");
    silent.write_all(b"GET /metrics HTTP/1.1\r\n").expect("it is open");
    silent.read_to_end(&mut Vec::new()).expect("the daemon closes the connection");
}

#[test]
fn the_alerts_fire_when_they_should() {
    promtool(&format!("check rules --lint-fatal {PACKAGED}/alerts.yml"));
    promtool(&format!("test rules {}/tests/jobs/monitoring/alerts_test.yml", env!("CARGO_MANIFEST_DIR")));
}
