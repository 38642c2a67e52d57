//! Decides whether a migration is attempted again after a transient obstacle.

use std::time::Duration;

use api::Obstacle;
use tokio::time::Instant;

use super::limits::Allowance;

/// For how long after its first failure a migration without a timeout is retried.
pub const RETRY_TIME: Duration = Duration::from_secs(5);
/// The delay between attempts doubles within these bounds, because each attempt may pause the job.
const DELAY_MIN: Duration = Duration::from_millis(50);
const DELAY_MAX: Duration = Duration::from_secs(2);
/// Transient obstacles that are reported at once: failures of a node or a link, which may have paused the job for
/// seconds, and other operations on the job.
const REPORTED: [&str; 4] = ["connection_lost", "timeout", "upgrading", Obstacle::POST_COPY_PENDING];

/// Whether a migration retries these obstacles itself.
pub fn applies_to(obstacles: &[Obstacle]) -> bool {
    api::are_transient(obstacles) && obstacles.iter().all(|obstacle| !REPORTED.contains(&obstacle.code.as_str()))
}

/// The retries of one migration.
#[derive(Debug, Default)]
pub struct Retries {
    first_failure: Option<Instant>,
    delay: Duration,
    /// The obstacles that caused the latest retry.
    pub obstacles: Vec<Obstacle>,
}

impl Retries {
    /// Waits until the next attempt is due, or the migration is cancelled. Returns false if there is no next attempt.
    pub async fn wait(&mut self, obstacles: &[Obstacle], allowance: &Allowance) -> bool {
        let failing = self.first_failure.get_or_insert_with(Instant::now).elapsed();
        self.delay = (2 * self.delay).clamp(DELAY_MIN, DELAY_MAX);
        let left = allowance.remaining().timeout.unwrap_or(RETRY_TIME.saturating_sub(failing));
        if !applies_to(obstacles) || left <= self.delay {
            return false;
        }
        self.obstacles = obstacles.to_vec();
        // The next attempt reports a cancellation.
        let _ = tokio::time::timeout(self.delay, allowance.exhausted()).await;
        true
    }
}
