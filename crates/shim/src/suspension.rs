//! Holds back health checks while a job is not expected to respond.

use tokio::sync::watch;

/// Holds off the regular probes and the termination of an unhealthy job until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Suspension(watch::Sender<usize>);

impl Suspension {
    /// Counts one more suspension.
    pub fn new(count: &watch::Sender<usize>) -> Suspension {
        count.send_modify(|count| *count += 1);
        Suspension(count.clone())
    }
}

impl Drop for Suspension {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}
