//! Keeps the source waiting while the target fetches the job's sockets from their home node.
//!
//! The source doesn't see that traffic, so its commit timer would expire although the pause makes progress.

use std::io;
use std::time::{Duration, Instant};

use super::connection::{Peer, extension};

/// A fraction of the commit timeout.
const INTERVAL: Duration = Duration::from_secs(1);

/// See the module documentation.
#[derive(Debug)]
pub(super) struct Heartbeat {
    latest: Instant,
}

impl Heartbeat {
    pub fn new() -> Heartbeat {
        Heartbeat { latest: Instant::now() }
    }

    /// Reports progress to the source, if that is due.
    ///
    /// # Errors
    /// The migration was aborted, or has reached its limit on the downtime. The home then must thaw the sockets.
    pub fn note_progress(&mut self, source: &mut Peer) -> io::Result<()> {
        if source.is_shut_down()? {
            return Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the migration was aborted"));
        }
        if source.counterpart().is_shim() && self.latest.elapsed() >= INTERVAL {
            self.latest = Instant::now();
            source.send_pages(extension::HEARTBEAT, 0, &[])?;
            source.flush()?;
        }
        Ok(())
    }
}
