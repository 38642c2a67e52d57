//! Dumps and sends idle threads before the pause: see [`crate::process::sleepers`].

use super::Source;
use crate::error::{Error, Result};
use crate::process::freeze;
use crate::process::sleepers::Sleepers;

impl Source {
    /// Dumps the sleeping threads of processes with many threads, so that the pause can skip those that still sleep.
    /// Call it before the first round, and only if the target will get [`Source::sleeper_images`] and all memory before
    /// the commit.
    pub fn dump_sleepers(&mut self) -> Result<()> {
        let idle = freeze::idle_threads(&self.inside, &self.inside.living()?);
        if !idle.is_empty() {
            self.sleepers = Some(Sleepers::dump_early(&self.inside, idle)?);
        }
        Ok(())
    }

    /// The messages for [`crate::Target::take_sleepers`]. Send them after the [previews](Source::preview).
    pub fn sleeper_images(&self) -> Result<Vec<Vec<u8>>> {
        let parts = self.sleepers.as_ref().map(Sleepers::images).transpose()?.unwrap_or_default();
        parts.into_iter().map(|part| codec::to_vec(&part).map_err(|error| Error::Image(error.to_string()))).collect()
    }

    /// The number of threads that have slept since [`Source::dump_sleepers`].
    pub fn sleeper_count(&self) -> usize {
        self.inside.watched.lock().threads.values().map(|threads| threads.len()).sum()
    }

    /// Makes the pause also dump the state that it regards as unchanged, and fail if that differs.
    pub fn verify_idle_state(&mut self) {
        self.verifies = true;
    }
}
