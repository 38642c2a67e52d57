//! A PostgreSQL job with its data and its WAL in two volumes, and its clients.

use std::net::Ipv4Addr;
use std::process::{Child, Command, Stdio};

use crate::Fixture;
use crate::fixture::text;
use crate::wait::eventually;

/// Runs the job on a node, with further `options` of `migd run`.
pub fn start(fixture: &Fixture, node: &str, name: &str, options: &str) {
    let line = format!("run -d --name {name} -w / -v data:/mnt:nocopy -v wal:/media:nocopy {options} -- sh -ec");
    let script = include_str!("../programs/postgresql_two_volumes.sh");
    let _ = fixture.migd_output(node, &Vec::from_iter(line.split_whitespace().chain([script])));
}

/// Starts a client program in the client's namespace.
///
/// # Panics
/// If it is not installed.
#[must_use]
pub fn client(fixture: &Fixture, address: Ipv4Addr, argv: &[&str]) -> Child {
    let mut command = Command::new(argv[0]);
    command.args(&argv[1..]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
    command.env("PGHOST", address.to_string()).env("PGUSER", "postgres").env("PGCONNECT_TIMEOUT", "2");
    fixture.client().run(|| command.spawn()).expect("postgresql is installed")
}

/// Repeats a client program until it succeeds, and returns its output.
///
/// # Panics
/// If it keeps failing.
pub fn run(fixture: &Fixture, address: Ipv4Addr, argv: &[&str]) -> String {
    eventually(|| {
        let output = client(fixture, address, argv).wait_with_output().expect("it was started");
        output
            .status
            .success()
            .then(|| text(&output.stdout))
            .ok_or_else(|| format!("{argv:?}: {}", fixture.state_logs()))
    })
}

/// Repeats a query until the server responds.
pub fn query(fixture: &Fixture, address: Ipv4Addr, sql: &str) -> String {
    run(fixture, address, &["psql", "-XqAtc", sql])
}
