//! Parents and sessions of a running job's processes, including its zombies, as [`crate::process::fork_order`] needs
//! them.

use std::collections::HashSet;

use checkpoint_model::error::Result;
use checkpoint_model::image::layout::Zombie;
use checkpoint_model::job::TrackedProcess;
use checkpoint_model::obstacles::blocker::Blocker;
use checkpoint_model::obstacles::cause::Cause;
use checkpoint_sandbox::view::SandboxView;
use sys::proc::Task;

use crate::process::fork_order::{self, TreeEntry};

/// The process tree at one moment.
pub(crate) struct Lineage {
    /// Parents first.
    all: Vec<TreeEntry>,
    zombies: Vec<Zombie>,
}

impl Lineage {
    /// Reads the zombies and adds them to the live processes, which must be sorted parents first.
    pub fn read(inside: &SandboxView, living: &[TrackedProcess]) -> Result<Lineage> {
        let known: HashSet<u32> = living.iter().map(|process| process.process).collect();
        let zombie = |process: u32| {
            let stat = inside.proc.stat(Task::Process(process)).ok()?;
            // A process that is being reaped reports session 0.
            let zombie = Zombie { process, parent: stat.parent, session: stat.session, exit_signal: stat.exit_signal };
            (stat.is_zombie() && stat.parent != 0 && stat.session != 0).then_some(zombie)
        };
        let others = inside.processes()?.into_iter().filter(|process| !known.contains(process));
        let zombies: Vec<Zombie> = others.filter_map(zombie).collect();
        let alive = living.iter().map(|&TrackedProcess { process, parent, session, .. }| TreeEntry {
            process,
            parent,
            session,
        });
        let exited =
            zombies.iter().map(|&Zombie { process, parent, session, .. }| TreeEntry { process, parent, session });
        let all = Vec::from_iter(alive.chain(exited));
        let mains = inside.container_mains(all.iter().map(|entry| (entry.process, entry.parent)));
        let below = |entry: TreeEntry| entry.below_container(mains.get(&entry.process).copied());
        Ok(Lineage { all: all.into_iter().map(below).collect(), zombies })
    }

    /// The processes whose session the target can't recreate.
    pub fn blockers(&self) -> Vec<Blocker> {
        // Session 0 is outside the job, which is reported separately.
        let unreachable = fork_order::unreachable(&self.all).into_iter().filter(|born| born.session != 0);
        unreachable
            .map(|born| Blocker::process(born.process, Cause::SessionUnreachable { session: born.session }))
            .collect()
    }

    /// The processes that the target has to create together, and the zombies among them.
    pub fn interdependent(mut self) -> (HashSet<u32>, Vec<Zombie>) {
        let processes = fork_order::interdependent(&self.all);
        self.zombies.retain(|zombie| processes.contains(&zombie.process));
        (processes, self.zombies)
    }
}
