//! Jobs that run from images. `make containers` has the tests with a registry and Debian's servers.

mod binds;
mod confinement;
mod lifecycle;
mod migration;
mod options;
mod orchestrated;
mod several;
mod start;
mod web_stack;

use std::net::SocketAddr;

use serde_json::Value;
use tests::cli::{migd as refused, words};
use tests::{Fixture, image};

const REFUSED: i32 = 3;
const ABORTED: i32 = 4;
const RUN_FAILED: i32 = 125;

/// Runs `migd` for node A with arguments that contain no spaces, followed by `more`. It must succeed.
fn migd(fixture: &Fixture, line: &str, more: &[&str]) -> String {
    fixture.migd_output("A", &words(line, more))
}

/// Runs a shell script in a job, and returns its output.
fn exec(fixture: &Fixture, job: &str, script: &str) -> String {
    migd(fixture, &format!("exec {job} sh -ec"), &[script])
}

fn json(fixture: &Fixture, node: &str, line: &str) -> Value {
    let arguments: Vec<_> = line.split(' ').chain(["--json"]).collect();
    serde_json::from_str(&fixture.migd_output(node, &arguments)).expect("JSON")
}

fn image_count(fixture: &Fixture, node: &str) -> usize {
    json(fixture, node, "image ls").as_array().expect("a list").len()
}

/// The kinds of the cluster's volumes: their names up to the first hyphen, sorted.
fn volumes(fixture: &Fixture) -> Vec<String> {
    migd(fixture, "volume ls -q", &[]).lines().filter_map(|name| Some(name.split('-').next()?.to_owned())).collect()
}

/// Waits until a job accepts connections on a port.
fn server(fixture: &Fixture, job: &str, port: u16) -> SocketAddr {
    let address = json(fixture, "A", &format!("inspect {job}"))["address"].clone();
    let server = SocketAddr::new(address.as_str().expect("an address").parse().expect("an address"), port);
    fixture.wait_until_it_serves(job, server);
    server
}
