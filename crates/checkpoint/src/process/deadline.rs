//! The time by which a freeze and its dump must be done.

use std::io;
use std::time::Instant;

use crate::error::{Error, Result};

/// A deadline, or none by default.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Deadline(pub Option<Instant>);

impl Deadline {
    /// Fails if the deadline has passed.
    pub fn check(self) -> Result<()> {
        match self.0 {
            Some(deadline) if Instant::now() >= deadline => {
                Err(Error::system("dumping the job by its deadline", io::Error::from(io::ErrorKind::TimedOut)))
            }
            _ => Ok(()),
        }
    }
}
