//! Packs jobs onto few nodes, so that the others can be switched off.
//!
//! A job moves only to a node with at least as many jobs as its own. Each migration therefore raises the sum of the
//! squares of the nodes' job counts, and packing ends. An overloaded node is relieved as in MOSIX.

use super::mosix::Mosix;
use super::{Demand, Host, Motive, Policy, Proposal};
use crate::load::Cpus;

pub struct Pack;

fn has_room(Proposal { job, target, .. }: &Proposal) -> bool {
    !job.is_busy() || target.has_cpus_for(job)
}

impl Policy for Pack {
    fn motive(&self, source: &Host, job: &Demand) -> Option<Motive> {
        Mosix.motive(source, job).or(Some(Motive::Consolidation))
    }

    fn rank(&self, job: &Demand, heaviest: Cpus) -> u64 {
        Mosix.rank(job, heaviest)
    }

    fn improves(&self, proposal: &Proposal, motive: Motive) -> bool {
        let Proposal { source, target, is_target_first, .. } = proposal;
        match motive {
            Motive::Consolidation => has_room(proposal) && (target.jobs, *is_target_first) > (source.jobs, false),
            _ => Mosix.improves(proposal, motive),
        }
    }

    /// The node with the most jobs among those with room.
    fn price(&self, proposal: &Proposal) -> f64 {
        if has_room(proposal) { -f64::from(proposal.target.jobs) } else { Mosix.price(proposal) }
    }
}
