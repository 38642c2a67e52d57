//! Runs `examples/echo.rs`. It can't be a test itself: only a process with one thread can create a user namespace.

use std::process::Command;

#[test]
fn the_echo_example_succeeds() {
    // Cargo builds examples next to the tests.
    let example = std::env::current_exe().expect("the path of the test").with_file_name("../examples/echo");
    let status = Command::new(example).status().expect("`cargo build --examples` has built it");
    assert!(status.success(), "{status}");
}
