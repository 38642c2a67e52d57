//! Pauses a job outside a migration.

use super::Sandbox;
use crate::error::Result;
use crate::process::freeze;

impl Sandbox {
    /// Runs `during` while all threads of the job are stopped. Their interrupted system calls then continue.
    ///
    /// # Errors
    /// If a thread has another tracer, or stays in uninterruptible sleep for three seconds.
    pub fn paused<T>(&self, during: impl FnOnce() -> T) -> Result<T> {
        let _stopped = freeze::stop(self.inside(), None)?;
        Ok(during())
    }
}
