//! Upgrades of jobs that use the kernel's TCP. `MIGD_TEST_TCP=kernel` runs all other tests with it too.

use std::io::{self, Write};
use std::net::SocketAddr;

use tests::cli::{assert_says, expect};
use tests::{Fixture, Load, load};

use super::{FAILED, PYTHON, exchange, run};

const PROGRAM: [&str; 4] = ["--", PYTHON, "-c", include_str!("../../../programs/listener.py")];

fn start(fixture: &Fixture, options: &[&str], arguments: &[&str]) -> SocketAddr {
    run(fixture, &[&["--tcp", "kernel", "-w", "/"], options, &PROGRAM, arguments].concat(), 8000)
}

fn upgrade(fixture: &Fixture, options: &[&str], arguments: &[&str], status: i32) -> String {
    expect(fixture, "A", &[&["upgrade", "web", "--min-uptime", "0"], options, &PROGRAM, arguments].concat(), status)
}

fn visit(fixture: &Fixture, server: SocketAddr) -> String {
    exchange(&fixture.connect(server).unwrap(), "").unwrap()
}

#[test]
fn clients_in_the_accept_and_syn_queues_reach_the_new_version() {
    let fixture = Fixture::new();
    for (options, host) in [(&["--grace", "0"][..], "0.0.0.0"), (&["--grace", "0", "--hold"], "::")] {
        let server = start(&fixture, &["--user", "nobody"], &["1", host, "deaf"]);
        let [mut queued, half_open, migrated] = [(); 3].map(|()| fixture.connect(server).unwrap());
        queued.write_all(b"\n").unwrap();
        upgrade(&fixture, options, &["2", host], 0);
        assert_says(&io::read_to_string(queued).unwrap(), &["2 nodelay=1"]);
        assert_eq!(exchange(&half_open, "").unwrap(), "2 nodelay=1 reuseport=0");
        fixture.move_job("web", "A", "B");
        assert_eq!(exchange(&migrated, "").unwrap(), "2 nodelay=1 reuseport=0");
        expect(&fixture, "A", &["rm", "-f", "web"], 0);
    }
}

#[test]
fn listeners_change_under_load_unless_held_connections_would_be_lost() {
    const CHECK: &str = "bash -c 'exec 3<>/dev/tcp/127.0.0.1/8000; echo >&3; grep -v sick <&3'";
    let fixture = Fixture::with_nodes(1);
    let server = start(&fixture, &["--wait", "--health-cmd", CHECK], &["1", "0.0.0.0"]);
    let client = move |_, shared: &load::Shared| {
        while !shared.stopped() {
            let response = exchange(&load::connect(server)?, "")?;
            if response.contains("sick") || !response.contains("nodelay=1") {
                return Err(io::Error::other(format!("the response is {response:?}")));
            }
            shared.step();
        }
        Ok(())
    };
    let load = Load::start(|| fixture.client(), 2, client);
    load.must_progress();
    let hold = ["--hold", "--grace", "1h"];

    assert_says(&upgrade(&fixture, &["--timeout", "1s"], &["sick", "::"], FAILED), &["not ready within 1s"]);
    assert_eq!(visit(&fixture, server), "1 nodelay=1 reuseport=0");
    assert_says(
        &upgrade(&fixture, &hold, &["2", "::"], FAILED),
        &["held for 0.0.0.0:8000", "the old version runs again"],
    );
    upgrade(&fixture, &[], &["3", "::", "group"], 0);
    assert_eq!(visit(&fixture, server), "3 nodelay=1 reuseport=1");
    upgrade(&fixture, &hold, &["4", "::", "exclusive"], 0);
    assert_eq!(visit(&fixture, server), "4 nodelay=1 reuseport=0");
    load.must_progress();
    load.stop().unwrap();
}

#[test]
fn listeners_that_cannot_be_taken_over_are_refused() {
    let fixture = Fixture::with_nodes(1);
    for (flag, cause) in [("device", "is bound to a network interface"), ("exclusive", "lacks SO_REUSEADDR")] {
        let server = start(&fixture, &[], &["1", "0.0.0.0", flag, "deaf"]);
        assert_says(&upgrade(&fixture, &[], &["2", "0.0.0.0"], 1), &["0.0.0.0:8000", cause]);
        fixture.connect(server).unwrap();
        expect(&fixture, "A", &["rm", "-f", "web"], 0);
    }
}
