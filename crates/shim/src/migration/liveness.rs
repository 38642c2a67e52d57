//! Aborts a migration whose target node has stopped responding, so that the job isn't kept waiting or paused.

use std::net::Shutdown;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use sys::socket;

use crate::Shared;

/// How long the target node may send no TCP segments.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long the migration may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Polling interval.
const STEP: Duration = Duration::from_millis(500);

/// Monitors the connection of the migration that is about to start, until it finishes.
pub async fn watch(shared: Arc<Shared>) {
    let mut has_begun = false;
    for step in 0u32.. {
        tokio::time::sleep(STEP).await;
        match shared.with_transfer(|connection| socket::peer_idle_time(connection.as_fd())) {
            Some(Ok(silence)) if silence > SILENCE_TIMEOUT => {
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
