//! Keeps a client's request with a job that migrates, or whose daemon restarts.

use std::time::Duration;

use api::{ApiError, ErrorKind, ExitFile};
use daemon_node::node::registry::{LocalJob, Phase};
use tokio::time::Instant;

/// How long a job may be out of reach.
pub(crate) const LOCATE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the supervisor to find out why a shim closed a connection.
const EXIT_STATUS_TIMEOUT: Duration = Duration::from_secs(10);
const DELAY_MIN: Duration = Duration::from_millis(5);
const DELAY_MAX: Duration = Duration::from_millis(200);

/// Paces the attempts to reach a job.
pub(crate) struct Retries {
    limit: Duration,
    lost_since: Option<Instant>,
}

impl Retries {
    /// The limit counts from the first of consecutive failures.
    pub(crate) fn new(limit: Duration) -> Retries {
        Retries { limit, lost_since: None }
    }

    /// Notes that the job was reached.
    pub(crate) fn reset(&mut self) {
        self.lost_since = None;
    }

    /// Waits until the job should be located again. Returns the error if it has been out of reach for too long.
    pub(crate) async fn after(&mut self, error: ApiError) -> Result<(), ApiError> {
        let lost_for = self.lost_since.get_or_insert_with(Instant::now).elapsed();
        if lost_for > self.limit {
            return Err(error);
        }
        tracing::debug!(%error, "can't reach a job; locating it again");
        tokio::time::sleep(lost_for.clamp(DELAY_MIN, DELAY_MAX)).await;
        Ok(())
    }
}

/// Why a shim has closed a stream without a final event.
pub(crate) enum Closure {
    Exited(ExitFile),
    Moved(String),
    Failed(ApiError),
}

impl Closure {
    pub(crate) async fn of(job: &LocalJob) -> Closure {
        match job.wait(EXIT_STATUS_TIMEOUT, Phase::is_over).await.map(|status| status.phase) {
            Some(Phase::Ended(ended)) => Closure::Exited(ended),
            Some(Phase::MovedAway { to }) => Closure::Moved(to),
            Some(Phase::Failed(error)) => Closure::Failed(error),
            _ => {
                let message = format!("the shim of job {} closed the connection", job.label());
                Closure::Failed(ApiError::new(ErrorKind::Unavailable, message))
            }
        }
    }
}
