//! Waits for conditions that no event announces.

use std::time::{Duration, Instant};

/// How long anything may take on a loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const MIN_PAUSE: Duration = Duration::from_millis(20);
const MAX_PAUSE: Duration = Duration::from_millis(250);

/// Paces a polling loop. The pauses grow, because an attempt that starts `migd` takes CPU time from the awaited work.
#[derive(Debug)]
pub struct Poll(Instant);

impl Poll {
    /// Starts the timeout.
    #[must_use]
    pub fn start() -> Poll {
        Poll(Instant::now())
    }

    /// Sleeps until the next attempt is due. Returns `false` after [`TIMEOUT`].
    #[must_use]
    pub fn pause(&self) -> bool {
        let waited = self.0.elapsed();
        std::thread::sleep((waited / 4).clamp(MIN_PAUSE, MAX_PAUSE));
        waited < TIMEOUT
    }
}

/// Waits until a condition holds.
///
/// # Panics
/// After [`TIMEOUT`].
#[track_caller]
pub fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    eventually(|| if holds() { Ok(()) } else { Err(format!("timed out waiting until {what}")) });
}

/// As [`wait_until`], with a message that is costly to compute.
#[track_caller]
pub fn wait_or_explain(explain: impl Fn() -> String, mut holds: impl FnMut() -> bool) {
    let poll = Poll::start();
    while !holds() {
        assert!(poll.pause(), "{}", explain());
    }
}

/// Repeats an attempt until it succeeds.
///
/// # Panics
/// After [`TIMEOUT`], with the last error.
#[track_caller]
pub fn eventually<T>(mut attempt: impl FnMut() -> Result<T, String>) -> T {
    let poll = Poll::start();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(found) => assert!(poll.pause(), "{found}"),
        }
    }
}
