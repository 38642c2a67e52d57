//! The parameters of one freeze of the sockets.

use std::io;
use std::time::Instant;

use netstack::{Stack, StackImage};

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

    /// Takes a stack's image, or fails at the deadline.
    pub fn image_of(&self, stack: &Stack, now: netstack::Instant) -> io::Result<StackImage> {
        stack.try_freeze(now, self.changed_only, || self.check_time().is_ok()).ok_or(io::ErrorKind::TimedOut.into())
    }
}
