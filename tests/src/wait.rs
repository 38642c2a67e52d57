//! Waits for conditions that no event announces.

use std::time::{Duration, Instant};

/// How long anything may take on a loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(20);

/// Waits until a condition holds.
///
/// # Panics
/// After [`TIMEOUT`].
#[track_caller]
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    eventually(|| if holds() { Ok(()) } else { Err(format!("timed out waiting until {what}")) });
}

/// Repeats an attempt until it succeeds.
///
/// # Panics
/// After [`TIMEOUT`], with the last error.
#[track_caller]
pub fn eventually<T>(mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(found) => assert!(Instant::now() < deadline, "{found}"),
        }
        std::thread::sleep(POLL);
    }
}
