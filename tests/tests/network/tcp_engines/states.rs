//! Sockets in every TCP state survive an abort, and migrations within and between the engines. `tcp_cases.py` has the cases.

use std::io::{BufRead, BufReader, Write};
use std::process::{Command, Stdio};

use tests::Fixture;
use tests::cli::assert_says;
use tests::python::Python;

use super::{KERNEL, USER, addresses, migd, refused};

fn check_cases(first: &str, later: &[&str]) {
    let fixture = Fixture::new();
    drop(Python::start(&fixture, "A", "job", &["--tcp", first]));
    let mut command = Command::new("python3");
    command.args(["-c", include_str!("../../../programs/tcp_cases.py"), first]);
    command.args(addresses(&fixture, "job", 0).map(|address| address.ip().to_string()));
    // If the test fails, the end of its input ends the program.
    let mut cases = fixture.client().run(|| command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()).unwrap();
    let ready = BufReader::new(cases.stdout.take().unwrap()).lines().next();
    assert_eq!(ready.expect("the cases are set up").unwrap(), "ready");

    // To the source, this is a migration that is aborted after the dump.
    migd(&fixture, &format!("checkpoint job --leave-running -o {}", fixture.path("job.migd")));
    for (engine, node) in later.iter().zip(["B", "A"].iter().cycle()) {
        migd(&fixture, &format!("move job {node} --tcp {engine}"));
    }
    cases.stdin.take().unwrap().write_all(b"\n").unwrap();
    assert!(cases.wait().unwrap().success());
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn an_abort_changes_no_kernel_socket() {
    check_cases(KERNEL, &[]);
}

#[test]
#[ignore = "slow: takes 15 seconds or more"]
fn every_state_moves_between_kernels() {
    check_cases(KERNEL, &[KERNEL, KERNEL]);
}

#[test]
fn every_state_moves_to_the_user_engine() {
    check_cases(KERNEL, &[USER]);
}

#[test]
fn every_state_moves_to_the_kernel_engine() {
    check_cases(USER, &[KERNEL]);
}

#[test]
fn a_socket_filter_is_an_obstacle() {
    let fixture = Fixture::new();
    let mut job = Python::start(&fixture, "A", "job", &["--tcp", KERNEL]);
    job.run("import struct; code = ctypes.create_string_buffer(struct.pack('HBBI', 6, 0, 0, 0)); s = socket.create_server(('', 99))");
    job.run("s.setsockopt(socket.SOL_SOCKET, 26, struct.pack('HP', 1, ctypes.addressof(code)))");
    assert_says(&refused(&fixture, "move job B --dry-run", 3), &["0.0.0.0:99 uses a socket filter"]);
    job.run("s.close()");
    migd(&fixture, "move job B");
}
