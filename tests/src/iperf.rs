//! Checks the report of an iperf3 client whose server was migrated.

use std::process::Output;

use crate::fixture::Fixture;

/// The minimum length of a run, in seconds.
const SECONDS: usize = 5;

/// Asserts that a run of `iperf3 -J` succeeded and still transferred data at its end.
///
/// # Panics
/// Otherwise, with the output of client and server.
pub fn must_have_flowed(output: &Output, fixture: &Fixture, reverse: bool) {
    let text = String::from_utf8_lossy(&output.stdout);
    let result: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    let received = result["end"]["sum_received"]["bytes"].as_f64().unwrap_or(0.0);
    assert!(
        output.status.success() && result["error"].is_null() && received > 1e6,
        "reverse {reverse}: {} {received} bytes: {}\n{}",
        output.status,
        result["error"],
        fixture.logs("A", "iperf")
    );
    let intervals = result["intervals"].as_array().cloned().unwrap_or_default();
    assert!(intervals.len() >= SECONDS, "{intervals:?}");
    // The last interval may be only a fraction of a second.
    let flows = intervals.iter().rev().take(2).any(|interval| interval["sum"]["bytes"].as_f64() > Some(0.0));
    assert!(flows, "reverse {reverse}: {intervals:?}");
}
