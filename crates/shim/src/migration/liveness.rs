//! Ends a move whose target's machine is gone: a job that runs, or stands still, must not wait for it.

use std::net::Shutdown;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use sys::socket;

use crate::Shared;

/// How long the other machine may be silent.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a move may take to begin.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between two looks.
const STEP: Duration = Duration::from_millis(500);

/// Watches the connection of the move that is about to begin, until its end.
pub async fn watch(shared: Arc<Shared>) {
    let mut has_begun = false;
    for step in 0u32.. {
        tokio::time::sleep(STEP).await;
        match shared.with_transfer(|connection| socket::peer_idle_time(connection.as_fd())) {
            Some(Ok(silence)) if silence > SILENCE_TIMEOUT => {
                tracing::warn!(?silence, "the target node has stopped responding");
                // It may have ended by itself just now.
                let _ = shared.with_transfer(|connection| connection.shutdown(Shutdown::Both));
                return;
            }
            Some(_) => has_begun = true,
            None if has_begun || STEP * step > START_TIMEOUT => return,
            None => {}
        }
    }
}
