//! The parameters of one freeze of the sockets.

use std::io;
use std::time::Instant;

use crate::queues::Ledger;

#[derive(Debug, Default)]
pub(crate) struct Freeze {
    /// Omit the sockets that are unchanged since pre-copy.
    pub changed_only: bool,
    /// Omit the queued data, and update the target's copies of it.
    pub ledger: Option<Ledger>,
    pub deadline: Option<Instant>,
}

impl Freeze {
    /// Fails once the deadline has passed.
    pub fn check_time(&self) -> io::Result<()> {
        match self.deadline {
            Some(deadline) if Instant::now() >= deadline => Err(io::ErrorKind::TimedOut.into()),
            _ => Ok(()),
        }
    }
}
