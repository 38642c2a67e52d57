//! MOSIX's policy (Barak, Guday and Wheeler, "The MOSIX Distributed Operating System", chapter 8), with load counted
//! per CPU.

use super::{Demand, Motive, Policy, Proposal, quarters};
use crate::load::Cpus;

pub struct Mosix;

impl Policy for Mosix {
    /// As in MOSIX, the second-heaviest job goes first: the heaviest would only take the overload with it. It still
    /// goes before the jobs that need less than one CPU, which relieve too little.
    fn rank(&self, job: &Demand, heaviest: Cpus) -> u64 {
        match quarters(heaviest).saturating_sub(quarters(job.cpus)) {
            0 => quarters(heaviest).saturating_sub(quarters(Cpus::ONE)) * 2 + 1,
            lighter => lighter * 2,
        }
    }

    fn improves(&self, proposal: &Proposal, _: Motive) -> bool {
        proposal.target.slowdown_with(&proposal.job) < proposal.source.slowdown()
    }

    /// The slowdown, and among nodes with spare CPUs the share of them that is used.
    fn price(&self, Proposal { job, target, .. }: &Proposal) -> f64 {
        target.slowdown_with(job) + target.per_cpu(target.with(job).runnable.as_f64()).min(1.0)
    }
}
