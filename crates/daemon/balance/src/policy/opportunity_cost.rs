//! The opportunity-cost policy of Amir, Awerbuch, Barak, Borgstrom and Keren. In a cluster of n nodes, a node costs
//! n^(slowdown / L) + n^(share of memory used), where L bounds the slowdown of all nodes. A job moves to the node whose
//! cost it raises least, if it lowers the source's by more.

use super::{Demand, Motive, Policy, Proposal, quarters};
use crate::load::Cpus;

pub struct OpportunityCost;

fn cost(proposal: &Proposal, slowdown: f64, memory_share: f64) -> f64 {
    let nodes = f64::from(proposal.nodes.max(2));
    nodes.powf(slowdown.max(1.0) / f64::from(proposal.slowdown_bound.max(1))) + nodes.powf(memory_share)
}

impl Policy for OpportunityCost {
    /// The heaviest job lowers the cost most.
    fn rank(&self, job: &Demand, heaviest: Cpus) -> u64 {
        quarters(heaviest).saturating_sub(quarters(job.cpus))
    }

    fn improves(&self, proposal: &Proposal, _: Motive) -> bool {
        let Proposal { job, source, target, .. } = proposal;
        let relieved = source.without(job);
        let saving = cost(proposal, source.slowdown(), source.memory_share())
            - cost(proposal, relieved.slowdown(), relieved.memory_share());
        // A large node's cost rises little with each job, even if the job would run more slowly there.
        target.slowdown_with(job) < source.slowdown() && self.price(proposal) < saving
    }

    fn price(&self, proposal: &Proposal) -> f64 {
        let Proposal { job, target, .. } = proposal;
        let slowdown = target.slowdown_with(job);
        cost(proposal, slowdown, target.with(job).memory_share())
            - cost(proposal, slowdown - target.per_cpu(job.cpus.as_f64()), target.memory_share())
    }
}
