//! The frozen job's file locks. The dump leaves them alone; the caller releases those that the target can't take
//! otherwise, and an abort takes them again.

use std::time::{Duration, Instant};

use checkpoint_descriptors::HeldLock;
use checkpoint_descriptors::job::Process;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::TreeImage;
use sys::libc;

use super::Source;
use super::frozen::SourceInjector;
use crate::files::inventory;
use crate::files::lock::FileLock;

/// How long an abort waits for a lock. The target may have taken it, and has yet to kill its copy of the job.
const RETAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The locks on files that have a path.
#[derive(Debug, Default)]
pub(super) struct Locks {
    /// The running job's, at the time of the offer.
    pub offered: Vec<FileLock>,
    held: Vec<(FileLock, HeldLock)>,
    released: Vec<HeldLock>,
}

impl Source {
    /// The locks that the job held at the last [`Source::offer`].
    pub fn offered_locks(&self) -> &[FileLock] {
        &self.locks.offered
    }

    /// The locks that the job holds since [`Source::dump_rest`].
    pub fn held_locks(&self) -> Vec<FileLock> {
        self.locks.held.iter().map(|(lock, _)| lock.clone()).collect()
    }

    /// Releases some of the [held locks](Source::held_locks), so that a target that shares their files can take them.
    /// Any other process can too. If one has by the time of an abort, the job is killed.
    ///
    /// # Errors
    /// A process can't be made to release its lock.
    pub fn release_locks(&mut self, is_wanted: impl Fn(&FileLock) -> bool) -> Result<()> {
        let mut by_pid = self.frozen.iter_mut().map(|held| (held.frozen.process, held)).collect();
        for (_, lock) in self.locks.held.extract_if(.., |(lock, _)| is_wanted(lock)) {
            let released = lock.release(&mut SourceInjector(&mut by_pid));
            let released = released.map_err(|error| Error::process(lock.process, "releasing a file lock", error));
            self.locks.released.push(lock);
            released?;
        }
        Ok(())
    }

    /// Records the locks of the dumped job.
    pub(super) fn note_locks(&mut self, image: &TreeImage) -> Result<()> {
        let held = checkpoint_descriptors::held_locks(&image.descriptors);
        if !held.is_empty() {
            let frozen = self.frozen.iter().map(|held| &held.frozen);
            let pids: Vec<_> = frozen.map(|own| Process { process: own.process, pid: own.pid }).collect();
            let files =
                self.with_node_paths(|node| inventory::describe_locks(self.inside.init, &pids, image, node, &held))?;
            self.locks.held = files.into_iter().zip(held).filter_map(|(file, held)| Some((file?, held))).collect();
        }
        Ok(())
    }

    /// Takes the released locks again. If that fails, the job is killed, because it would rely on a lock that it lacks.
    pub(super) fn retake_locks(&mut self) -> Result<()> {
        let (released, deadline) = (std::mem::take(&mut self.locks).released, Instant::now() + RETAKE_TIMEOUT);
        let mut by_pid = self.frozen.iter_mut().map(|held| (held.frozen.process, held)).collect();
        let taken = released.iter().try_for_each(|lock| lock.take(&mut SourceInjector(&mut by_pid), deadline));
        if taken.is_err() {
            // This fails only for a process that is already dead.
            self.frozen.iter().for_each(|held| drop(sys::process::kill(held.frozen.pid, libc::SIGKILL)));
        }
        taken
    }
}
