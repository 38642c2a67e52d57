//! Runs `examples/echo.rs`. It can't be a test itself: only a process with one thread can create a user namespace.

use std::process::Command;

#[test]
fn the_echo_example_succeeds() {
    // Cargo puts the examples into a directory above the tests.
    let test = std::env::current_exe().expect("the path of the test");
    let example = test.ancestors().map(|directory| directory.join("examples/echo")).find(|path| path.is_file());
    let status = Command::new(example.expect("`cargo build --examples` has built it")).status().expect("it starts");
    assert!(status.success(), "{status}");
}
