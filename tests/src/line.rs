//! Runs `migd` with a command line whose arguments contain no spaces.

use crate::Fixture;
use crate::python::expect;

/// As [`expect`].
pub fn migd_on(fixture: &Fixture, node: &str, line: &str, status: i32) -> String {
    expect(fixture, node, &Vec::from_iter(line.split(' ')), status)
}

/// As [`migd_on`], for node A.
pub fn migd(fixture: &Fixture, line: &str, status: i32) -> String {
    migd_on(fixture, "A", line, status)
}

/// The standard output of a command that succeeds on node A.
pub fn output(fixture: &Fixture, line: &str) -> String {
    fixture.migd_output("A", &Vec::from_iter(line.split(' ')))
}
