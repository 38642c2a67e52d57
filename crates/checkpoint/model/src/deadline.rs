//! The time by which a freeze and its dump must be done.

use std::io;
use std::time::Instant;

use crate::error::{Error, Result};

/// A deadline, or none by default.
#[derive(Clone, Copy, Debug, Default)]
pub struct Deadline(pub Option<Instant>);

impl Deadline {
    /// Fails if the deadline has passed.
    pub fn check(self) -> Result<()> {
        self.check_io().map_err(|error| Error::system("dumping the job by its deadline", error))
    }

    /// Like [`Deadline::check`], for a step whose caller describes the error.
    pub fn check_io(self) -> io::Result<()> {
        match self.0 {
            Some(deadline) if Instant::now() >= deadline => Err(io::ErrorKind::TimedOut.into()),
            _ => Ok(()),
        }
    }
}
