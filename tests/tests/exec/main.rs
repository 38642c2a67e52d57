//! `migd exec`, `migd run -it` and `migd attach`, through pipes and through a real terminal.

mod pipes;
mod shell;
mod terminal;

use std::time::{Duration, Instant};

/// How long anything may take on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

#[track_caller]
fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let began = Instant::now();
    while !holds() {
        assert!(began.elapsed() < TIMEOUT, "timed out waiting until {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
}
