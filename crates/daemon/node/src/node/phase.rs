//! The phase of a run: the [`Progress`] of the job's lifecycle machine, with the details that the machine doesn't need.

use api::{ApiError, ExitFile};
use lifecycle::Progress;
use tokio::sync::watch;

/// The phase of a run, as seen from this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Phase {
    /// The shim was started and has not reported anything yet.
    Starting,
    /// The job is migrating to this node.
    Receiving,
    /// The job runs.
    Running,
    /// The job is migrating to another node.
    Moving {
        /// The target node.
        to: String,
    },
    /// The job's processes run on another node, and this node is the home node that keeps its sockets.
    Home {
        /// The node that runs the processes.
        to: String,
    },
    /// The shim died; the daemon is finding out what happened to the job.
    Unclear,
    /// This node won ownership of a migrating job but could not start it. The source may take it back.
    Unstarted,
    /// The job exited. Its log is kept until the job is removed. If it starts again, another run replaces this.
    Ended(ExitFile),
    /// The job could not be started or received. This phase is final, and the job's directory is deleted.
    Failed(ApiError),
    /// The job belongs to another node. This phase is final, and the job's directory is deleted.
    MovedAway {
        /// The new owner.
        to: String,
    },
}

impl Phase {
    /// Whether the phase is final.
    pub fn is_over(&self) -> bool {
        matches!(self, Phase::Ended(_) | Phase::Failed(_) | Phase::MovedAway { .. })
    }
}

/// Phase and epoch, which change together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobStatus {
    /// The job's phase.
    pub phase: Phase,
    /// The epoch under which this node owns or owned the job.
    pub epoch: u64,
}

/// An observation about a run that its machine doesn't keep.
#[derive(Debug, Clone)]
pub enum Detail {
    None,
    /// The shim runs the job under this epoch.
    Epoch(u64),
    /// The shim sends the job to the named node.
    Target(String),
    /// The shim keeps the sockets for the named node, which runs the job under this epoch.
    HomeFor(String, u64),
    /// The named node has the job, under this epoch if it is known.
    Owner(String, Option<u64>),
    /// The shim was to receive the job, and has exited without running it.
    NeverRan,
    Exit(ExitFile),
    Failure(ApiError),
}

/// Publishes the phase of one run. A final phase stays, while the machine goes on to the next run.
#[derive(Debug, Clone)]
pub struct PhaseCell(watch::Sender<JobStatus>);

impl PhaseCell {
    pub(super) fn new(epoch: u64) -> PhaseCell {
        PhaseCell(watch::Sender::new(JobStatus { phase: Phase::Starting, epoch }))
    }

    pub(super) fn borrow(&self) -> watch::Ref<'_, JobStatus> {
        self.0.borrow()
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<JobStatus> {
        self.0.subscribe()
    }

    /// Follows the machine. A detail that contradicts it is ignored.
    pub fn derive(&self, progress: Progress, detail: Detail) {
        use Progress::{Ended, Left, Migrating, Running, Starting};
        let (phase, epoch) = match (progress, detail) {
            (Running, Detail::Epoch(epoch)) => (Phase::Running, Some(epoch)),
            (Running, _) => (Phase::Running, None),
            (_, Detail::NeverRan) => (Phase::Unstarted, None),
            (Starting, _) => (Phase::Starting, None),
            (_, Detail::Owner(to, epoch)) => (Phase::MovedAway { to }, epoch),
            (Migrating, Detail::Target(to)) => (Phase::Moving { to }, None),
            (Migrating, Detail::HomeFor(to, epoch)) => (Phase::Home { to }, Some(epoch)),
            (Migrating, _) => (Phase::Receiving, None),
            (Ended | Left, Detail::Exit(exit)) => (Phase::Ended(exit), None),
            (Ended | Left, Detail::Failure(error)) => (Phase::Failed(error), None),
            _ => (Phase::Unclear, None),
        };
        self.0.send_modify(|status| {
            if !status.phase.is_over() {
                *status = JobStatus { phase, epoch: epoch.unwrap_or(status.epoch) };
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_machine_decides_the_phase_until_the_run_is_over() {
        let (cell, exit, to) = (PhaseCell::new(1), ExitFile::now(api::Exit::Lost), || "B".to_owned());
        for (progress, detail, phase, epoch) in [
            (Progress::Starting, Detail::Epoch(9), Phase::Starting, 1),
            (Progress::Migrating, Detail::None, Phase::Receiving, 1),
            (Progress::Running, Detail::Epoch(2), Phase::Running, 2),
            (Progress::Running, Detail::Exit(exit.clone()), Phase::Running, 2),
            (Progress::Migrating, Detail::Target(to()), Phase::Moving { to: to() }, 2),
            (Progress::Ended, Detail::None, Phase::Unclear, 2),
            (Progress::Ended, Detail::Exit(exit.clone()), Phase::Ended(exit.clone()), 2),
            (Progress::Running, Detail::Epoch(3), Phase::Ended(exit.clone()), 2),
        ] {
            cell.derive(progress, detail);
            assert_eq!(*cell.borrow(), JobStatus { phase, epoch });
        }
    }
}
