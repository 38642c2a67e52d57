//! Runs `migd` and checks its result. A `line` is a command line whose arguments contain no spaces.

use crate::fixture::{Fixture, text};
use crate::wait::eventually;

/// Runs `migd` for a node, and returns its standard output and its standard error.
///
/// # Panics
/// When it exits with another status.
#[track_caller]
pub fn streams(fixture: &Fixture, node: &str, arguments: &[&str], status: i32) -> (String, String) {
    let output = fixture.migd(node, arguments).current_dir("/").output().expect("migd starts");
    let (out, errors) = (text(&output.stdout), text(&output.stderr));
    assert_eq!(output.status.code(), Some(status), "migd {arguments:?}: {out}{errors}\n{}", fixture.state_logs());
    (out, errors)
}

/// As [`streams`], with both in one text.
#[track_caller]
pub fn expect(fixture: &Fixture, node: &str, arguments: &[&str], status: i32) -> String {
    let (out, errors) = streams(fixture, node, arguments, status);
    out + &errors
}

/// As [`expect`], for a line.
#[track_caller]
pub fn migd_on(fixture: &Fixture, node: &str, line: &str, status: i32) -> String {
    expect(fixture, node, &words(line, &[]), status)
}

/// As [`migd_on`], for node A.
#[track_caller]
pub fn migd(fixture: &Fixture, line: &str, status: i32) -> String {
    migd_on(fixture, "A", line, status)
}

/// The standard output of a line that succeeds.
pub fn output_on(fixture: &Fixture, node: &str, line: &str) -> String {
    fixture.migd_output(node, &words(line, &[]))
}

/// As [`output_on`], for node A.
pub fn output(fixture: &Fixture, line: &str) -> String {
    output_on(fixture, "A", line)
}

/// Whether a command succeeds.
#[must_use]
pub fn succeeds(fixture: &Fixture, node: &str, arguments: &[&str]) -> bool {
    fixture.try_migd(node, arguments).status.success()
}

/// Repeats a line until it succeeds, and returns its standard output and error.
#[track_caller]
pub fn retry(fixture: &Fixture, node: &str, line: &str) -> String {
    eventually(|| {
        let output = fixture.try_migd(node, &words(line, &[]));
        let said = text(&output.stdout) + &text(&output.stderr);
        if output.status.success() { Ok(said) } else { Err(format!("migd {line}: {said}")) }
    })
}

/// The arguments of a line, followed by some that may contain spaces.
#[must_use]
pub fn words<'a>(line: &'a str, more: &[&'a str]) -> Vec<&'a str> {
    line.split_whitespace().chain(more.iter().copied()).collect()
}

/// Asserts that a text contains each of these phrases.
///
/// # Panics
/// When it doesn't.
#[track_caller]
pub fn assert_says(text: &str, phrases: &[&str]) {
    for phrase in phrases {
        assert!(text.contains(phrase), "{phrase:?} is missing in: {text}");
    }
}
