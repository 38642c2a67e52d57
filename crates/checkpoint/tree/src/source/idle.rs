//! Sends idle state before the pause: see [`crate::process::sleepers`], [`IdleProcesses`] and
//! [`checkpoint_descriptors::baseline`].

use checkpoint_descriptors::Preview;
use checkpoint_descriptors::job::Process;
use checkpoint_descriptors::readiness;
use checkpoint_model::error::{Error, Result};
use checkpoint_model::image::TreeImage;
use checkpoint_sandbox::freeze;
use checkpoint_sandbox::view::SandboxView;

use super::Source;
use crate::process::dump::IdleProcesses;
use crate::process::restore::signal_actions::EarlyActions;
use crate::process::sleepers::Sleepers;

const SOCKETS_PER_MESSAGE: usize = 4096;
/// With fewer processes, the pause gains too little to trace the node's system calls for it.
const PROCESSES_MIN: usize = 4;
/// Keeps a message of signal actions below 1 MB.
const PROCESSES_PER_MESSAGE: usize = 256;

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

    /// Makes the first round query the processes, so that the pause needn't query those that stay idle. Call it before
    /// that round, and after [`Source::verify_idle_state`].
    pub fn track_idle_processes(&mut self) -> Result<()> {
        if self.verifies || self.inside.processes()?.len() >= PROCESSES_MIN {
            let idle = IdleProcesses::new().inspect_err(
                |error| tracing::info!(%error, "can't trace system calls; the pause queries each process"),
            );
            self.stops.idle.replace(idle.ok());
        }
        Ok(())
    }

    /// Makes the dump omit the signal actions that stay as the first round has found them. Returns the messages for
    /// [`crate::Target::take_signal_actions`].
    pub fn signal_actions(&mut self) -> Result<Vec<Vec<u8>>> {
        let actions = self.stops.idle.borrow().as_ref().map(IdleProcesses::signal_actions);
        self.early_actions = EarlyActions(actions.unwrap_or_default());
        let encode = |part| codec::to_vec(&part).map_err(|error| Error::Image(error.to_string()));
        let all = Vec::from_iter(&self.early_actions.0);
        all.chunks(PROCESSES_PER_MESSAGE).map(encode).collect()
    }

    /// The job must be frozen.
    pub(super) fn find_idle_processes(&mut self) {
        if let Some(idle) = self.stops.idle.take() {
            self.unchanged = idle.unchanged(self.frozen.iter().map(|held| &held.frozen), self.verifies);
        }
    }

    /// Makes the dump omit the descriptors of those previewed sockets that stay unchanged. Returns the messages for
    /// [`crate::Target::take_baseline`], which must follow the previews. Call it at most once.
    pub fn baseline(&mut self, previews: &[Preview]) -> Result<Vec<Vec<u8>>> {
        let Some(incremental) = &mut self.incremental else { return Ok(Vec::new()) };
        let processes = living(&self.inside)?;
        let parts = incremental.set_baseline(&processes, previews).chunks(SOCKETS_PER_MESSAGE).chain([&[][..]]);
        parts.map(|part| codec::to_vec(&part).map_err(|error| Error::Image(error.to_string()))).collect()
    }

    /// Records which of the omitted sockets have an edge-triggered event pending; otherwise the target raises one for
    /// each. Call it only after the external sockets' state has been taken, because that may raise events.
    pub fn add_pending_events(&self, image: &mut TreeImage) -> Result<()> {
        let Some(incremental) = &self.incremental else { return Ok(()) };
        if let Some(baseline) = &mut image.descriptors.baseline {
            baseline.pending = incremental.pending();
        }
        if self.verifies {
            image.descriptors.readiness = Some(readiness::read(&living(&self.inside)?)?);
        }
        Ok(())
    }

    /// Makes the pause also dump the state that it regards as unchanged, and fail if that differs.
    pub fn verify_idle_state(&mut self) {
        self.verifies = true;
    }
}

fn living(job: &SandboxView) -> Result<Vec<Process>> {
    Ok(job.living()?.iter().map(|it| Process { process: it.process, pid: it.pid }).collect())
}
