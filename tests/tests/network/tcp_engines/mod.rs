//! The kernel TCP engine, and switching between the engines. `MIGD_TEST_TCP=kernel` runs any other test with it.

mod choice;
mod exact_bytes;
mod features;
mod random_programs;
mod states;
mod unusual_sockets;
mod used_connections;

use std::net::{IpAddr, SocketAddr};

use serde_json::Value;
use tests::Fixture;
use tests::cli::{migd as refused, output as migd};
use tests::python::Python;

const KERNEL: &str = "kernel";
const USER: &str = "user";

fn inspect(fixture: &Fixture, job: &str) -> Value {
    serde_json::from_str(&migd(fixture, &format!("inspect --json {job}"))).expect("JSON")
}

/// A port on a job's IPv4 and IPv6 address.
fn addresses(fixture: &Fixture, job: &str, port: u16) -> [SocketAddr; 2] {
    let job = inspect(fixture, job);
    ["address", "address6"].map(|key| (job[key].as_str().expect(key).parse::<IpAddr>().expect(key), port).into())
}

/// Checks the engine that the job called `job` is said to have, and the one that serves the test's connection to it.
#[track_caller]
fn assert_engine(fixture: &Fixture, job: &mut Python, engine: &str) {
    let entry = inspect(fixture, "job");
    assert_eq!(entry["tcp"], engine, "{entry}");
    let connections = job.run("os.popen('ss -Htn state established').read()");
    assert_eq!(connections.contains(&fixture.client_address().to_string()), engine == KERNEL, "ss: {connections}");
}
