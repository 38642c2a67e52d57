//! Aborts a migration whose target node has stopped responding, so that the job isn't kept waiting or paused.

use std::net::Shutdown;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use sys::socket;

use super::connection::LaneTraffic;
use crate::Shared;

/// How long the target node may send no TCP segments.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the migration may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Polling interval.
const STEP: Duration = Duration::from_millis(500);

/// The lanes of the latest outgoing migration. While they fill the link, the main connection may lose all its probes.
#[derive(Debug, Default)]
pub struct Liveness(Mutex<LaneTraffic>);

impl Liveness {
    /// Takes the traffic of these lanes as a sign of life.
    pub(super) fn watch_lanes(&self, lanes: LaneTraffic) {
        *self.0.lock() = lanes;
    }
}

/// Monitors the connection of the migration that is about to start, until it finishes.
pub async fn watch(shared: Arc<Shared>) {
    let mut has_begun = false;
    let (mut lane_bytes, mut lanes_advanced) = (0, Instant::now());
    for step in 0u32.. {
        tokio::time::sleep(STEP).await;
        let bytes = shared.liveness.0.lock().bytes();
        if std::mem::replace(&mut lane_bytes, bytes) != bytes {
            lanes_advanced = Instant::now();
        }
        match shared.with_transfer(|connection| socket::peer_idle_time(connection.as_fd())) {
            Some(Ok(silence)) if silence.min(lanes_advanced.elapsed()) > SILENCE_TIMEOUT => {
                tracing::warn!(?silence, "the target node has stopped responding");
                // The connection may have just closed.
                let _ = shared.with_transfer(|connection| connection.shutdown(Shutdown::Both));
                return;
            }
            Some(_) => has_begun = true,
            None if has_begun || STEP * step > START_TIMEOUT => return,
            None => {}
        }
    }
}
