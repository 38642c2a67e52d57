//! Applies a migration's limits to the daemon's part of it, the file copy. The job's shim applies them to the rest.

use std::io;
use std::time::{Duration, Instant};

use api::{MigrationLimits, Obstacle};
use daemon_node::node::registry::{DepartureState, LocalJob};
use tokio::sync::watch;

/// The longest that the pacer sleeps without checking for a cancellation.
const SLEEP_MAX: Duration = Duration::from_millis(20);
/// How far the file copy may catch up after it was slower than the bandwidth limit.
const BURST: Duration = Duration::from_millis(50);

/// Decides when a migration must stop, because it was cancelled or has run out of time.
#[derive(Debug, Clone)]
pub struct Allowance {
    limits: MigrationLimits,
    begun: Instant,
    state: watch::Receiver<DepartureState>,
}

impl Allowance {
    /// Starts the clock of the job's current migration.
    pub fn new(job: &LocalJob, limits: MigrationLimits) -> Self {
        Self { limits, begun: Instant::now(), state: job.departure_state().subscribe() }
    }

    /// The time limit of the whole migration.
    pub fn timeout(&self) -> Option<Duration> {
        self.limits.timeout
    }

    /// Sets [`MigrationLimits::store_latency`].
    pub fn reserve_for_store(&mut self, latency: Option<Duration>) {
        self.limits.store_latency = latency;
    }

    /// The limits, with the time that is left as the timeout.
    pub fn remaining(&self) -> MigrationLimits {
        let mut limits = self.limits;
        limits.timeout = limits.timeout.map(|timeout| timeout.saturating_sub(self.begun.elapsed()));
        limits
    }

    /// The reason to stop now, if there is one.
    pub fn obstacle(&self) -> Option<Obstacle> {
        if self.state.borrow().is_cancelled {
            return Some(Obstacle::cancelled());
        }
        self.limits.timeout.filter(|timeout| self.begun.elapsed() >= *timeout).map(Obstacle::time_limit)
    }

    /// Waits for a reason to stop.
    pub async fn exhausted(&self) -> Obstacle {
        let mut state = self.state.clone();
        loop {
            if let Some(obstacle) = self.obstacle() {
                return obstacle;
            }
            let left = self.remaining().timeout.unwrap_or(Duration::MAX);
            if let Ok(Err(_)) = tokio::time::timeout(left, state.changed()).await {
                return Obstacle::cancelled();
            }
        }
    }

    /// A function to call before each piece of file data, with its length. It sleeps to keep to the bandwidth, and
    /// fails when the migration must stop. A round that is still running when the job is paused continues at full speed.
    pub fn pacer(&self) -> impl FnMut(u64) -> io::Result<()> + Send + 'static {
        let (allowance, mut due) = (self.clone(), Instant::now());
        move |bytes| {
            if let Some(rate) = allowance.limits.bandwidth {
                due = due.max(Instant::now().checked_sub(BURST).unwrap_or(due)) + transfer_time(bytes, rate);
            }
            while !allowance.state.borrow().is_paused {
                if let Some(obstacle) = allowance.obstacle() {
                    return Err(io::Error::other(obstacle.message));
                }
                match due.checked_duration_since(Instant::now()) {
                    Some(wait) => std::thread::sleep(wait.min(SLEEP_MAX)),
                    None => return Ok(()),
                }
            }
            due = Instant::now();
            Ok(())
        }
    }
}

/// The time that `bytes` take at a rate in bytes per second.
pub fn transfer_time(bytes: u64, rate: u64) -> Duration {
    let micros = u128::from(bytes) * 1_000_000 / u128::from(rate.max(1));
    Duration::from_micros(u64::try_from(micros).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pacer_keeps_to_the_bandwidth_until_the_pause_or_a_cancellation() {
        let (state, receiver) = watch::channel(DepartureState::default());
        let limits = MigrationLimits { bandwidth: Some(1000), ..Default::default() };
        let begun = Instant::now();
        let mut pace = Allowance { limits, begun, state: receiver }.pacer();
        pace(30).unwrap();
        assert!(begun.elapsed() >= Duration::from_millis(30));
        state.send_modify(|state| state.is_paused = true);
        pace(1 << 30).unwrap();
        state.send_replace(DepartureState { is_cancelled: true, ..DepartureState::default() });
        assert!(pace(1 << 30).is_err());
    }
}
