//! Checks the report of an iperf3 client whose server was migrated.

use std::process::Output;

use crate::fixture::Fixture;

/// The minimum length of a run, in seconds.
const SECONDS: usize = 5;

/// Asserts that a run of `iperf3 -J` succeeded and transferred data in every second.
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
    // No migration may stall the client for a whole second.
    let intervals = result["intervals"].as_array().cloned().unwrap_or_default();
    assert!(intervals.len() >= SECONDS, "{intervals:?}");
    for interval in intervals {
        assert!(interval["sum"]["bytes"].as_f64().unwrap_or(0.0) > 0.0, "reverse {reverse}: {interval}");
    }
}
