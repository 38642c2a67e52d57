//! Says where a job may go, from this node's caches and without I/O. The target can still refuse the job.

use std::collections::HashMap;

use balance::placement::{Constraints, Violation};
use daemon_node::node::members::Member;
use daemon_node::node::registry::LocalJob;
use daemon_node::peer::protocol::placement::Refusal;

use super::context::PlacementContext;

/// A snapshot of the cluster's nodes and jobs, for many checks.
pub struct Eligibility<'a> {
    node: &'a PlacementContext,
    members: HashMap<String, Member>,
    /// The nodes that have a job's processes or sockets, by the job's name.
    locations: HashMap<String, [Option<String>; 2]>,
}

impl<'a> Eligibility<'a> {
    pub fn new(node: &'a PlacementContext) -> Self {
        let members = node.members.all().into_iter().map(|member| (member.record.name.clone(), member)).collect();
        let locations = node.job_cache.all().into_iter().map(|job| (job.name, [Some(job.owner.node), job.home]));
        Eligibility { node, members, locations: locations.collect() }
    }

    /// Whether a job of this node may migrate to node `to`.
    ///
    /// # Errors
    /// Why not.
    pub fn may_go(&self, job: &LocalJob, to: &str) -> Result<(), Refusal> {
        let (name, constraints) = (&job.file.spec.name, job.constraints());
        if constraints.pin {
            return Err(Refusal::Constraint(Violation::Pinned));
        }
        let member = self.members.get(to).filter(|member| member.is_alive()).ok_or(Refusal::Down)?;
        self.may_run(name, &constraints, member)?;
        match self.node.avoided_by(name, to) {
            Some(other) if self.is_at(&other, to) => Err(Refusal::Constraint(Violation::AvoidedBy(other))),
            _ => Ok(()),
        }
    }

    pub(super) fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values()
    }

    /// Whether the job called `name` may run on a node, if that is up.
    pub(super) fn may_run(&self, name: &str, constraints: &Constraints, member: &Member) -> Result<(), Refusal> {
        if member.drained {
            return Err(Refusal::Drained);
        }
        let node = &member.record.name;
        let avoided = constraints.anti_affinity.iter().filter(|other| self.is_at(other, node));
        let residents = avoided.map(|other| (other.as_str(), Constraints::NONE));
        constraints.check(name, &self.node.labels(node), residents).map_err(Refusal::Constraint)
    }

    fn is_at(&self, job: &str, node: &str) -> bool {
        self.locations.get(job).is_some_and(|nodes| nodes.iter().flatten().any(|at| at == node))
    }
}
