//! A Job with one completion, which ends at a random moment of its pod's migration.

use super::*;

#[derive(Debug, Default)]
pub struct Batch {
    /// Whether the program has exited. Success and failure take the same path.
    pub has_exited: bool,
    /// Whether the Job was suspended or deleted.
    is_withdrawn: bool,
    /// How many pods it has counted with the program's result, and how many as failed because they were deleted.
    results: u32,
    deletions: u32,
    /// Whether its controller has seen no pod, and is about to create one.
    is_creating: bool,
    runs_again: bool,
}

impl World {
    pub fn job_controller(&mut self) {
        let (batch, status) = (&mut self.batch, &self.status);
        if std::mem::take(&mut batch.is_creating) {
            // As `webhooks::jobs`.
            let is_refused = match status.vacated {
                Some(_) => self.pods.get(CLONE).is_some_and(|clone| clone.is_tracked && !clone.is_deleted),
                None => status.phase == Phase::Replacing,
            };
            batch.runs_again |= !is_refused && !batch.is_withdrawn;
            return;
        }
        for pod in self.pods.values_mut().filter(|pod| pod.workload.is_some()) {
            if batch.is_withdrawn {
                pod.is_deleted |= !std::mem::take(&mut pod.is_tracked);
            } else if !pod.is_live() && std::mem::take(&mut pod.is_tracked) {
                *(if pod.is_deleted { &mut batch.deletions } else { &mut batch.results }) += 1;
            }
        }
        batch.is_creating = batch.results == 0 && !self.pods.values().any(|pod| pod.is_tracked);
    }
}

#[test]
fn a_job_ends_as_without_a_migration() {
    let mut phases = BTreeSet::new();
    for seed in 0..5 * std::env::var("SEEDS").map_or(300, |seeds| seeds.parse().unwrap()) {
        let mut world = World::new(seed, Kind::Job);
        let (exits, [end, trouble]) = (world.rng.bool(), [(); 2].map(|()| world.rng.u32(..400) >> world.rng.u32(..3)));
        let fault = world.rng.choice([Fault::Relabel, Fault::Relabel, Fault::FailTransfer, Fault::Cancel]).unwrap();
        for turn in 0..1000 {
            if turn == end {
                (world.batch.has_exited, world.batch.is_withdrawn) = (exits, !exits);
                phases.insert((exits, world.status.phase));
            }
            if turn == trouble {
                world.inject(fault);
            }
            world.turn();
            let tracked = world.pods.values().filter(|pod| pod.is_tracked).count();
            assert!(tracked <= 1 && (turn >= end || !world.has_lost_job), "{world:#?}\nseed {seed}");
        }
        let Batch { results, deletions, runs_again, .. } = world.batch;
        let is_over = !world.has_finalizer && world.pods.values().all(|pod| pod.has_ended && !pod.is_retained);
        let found = (results, deletions, runs_again, is_over, world.pods.len());
        assert!(found == (exits.into(), 0, false, true, exits.into()), "{world:#?}\nseed {seed}: {found:?}");
    }
    for phase in [Phase::Preparing, Phase::Migrating, Phase::Switching, Phase::Replacing, Phase::Succeeded] {
        assert!(phases.contains(&(true, phase)) && phases.contains(&(false, phase)), "no Job has ended in {phase:?}");
    }
}
