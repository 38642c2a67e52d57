//! The policies of the [balancer](crate::balancer). A policy says why a job should leave, which job goes first, and
//! which target is best. The balancer adds everything that holds for all policies: constraints, limits, the cost of the
//! migration, memory ushering and eviction.
//!
//! | module | policy |
//! | --- | --- |
//! | `mosix` | equalizes the runnable tasks per CPU |
//! | `opportunity_cost` | minimizes a price that grows exponentially with the use of CPU and memory |
//! | `pack` | empties nodes |

mod mosix;
mod opportunity_cost;
mod pack;

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::load::Cpus;

/// A node is overloaded if it has this many more runnable tasks than CPUs.
const OVERLOAD: Cpus = Cpus::from_millis(500);
/// A job has CPUs to itself on a node that has at most this many more runnable tasks than CPUs. It allows for noise.
const SLACK: Cpus = Cpus::from_millis(250);
/// Moving a job that needs less CPU than this relieves no node.
const BUSY: Cpus = Cpus::from_millis(100);
/// MOSIX's threshold: on a target without spare CPUs, a job counts as this much heavier than it is.
const THRESHOLD: f64 = 1.3;

/// The rules of a policy. Both nodes of a migration apply them: the source to gossiped load, and the target to its
/// present load.
pub trait Policy: Sync {
    /// Why the job should leave the node, if it should.
    fn motive(&self, source: &Host, job: &Demand) -> Option<Motive> {
        (source.is_overloaded() && job.is_busy()).then_some(Motive::Overload)
    }

    /// The order in which jobs are considered: the lowest first. `heaviest` is the demand of the node's busiest job.
    fn rank(&self, job: &Demand, heaviest: Cpus) -> u64;

    /// Whether the migration would be an improvement.
    fn improves(&self, proposal: &Proposal, motive: Motive) -> bool;

    /// The price of the target. The job goes to the cheapest one.
    fn price(&self, proposal: &Proposal) -> f64;
}

/// Selects a [`Policy`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PolicyName {
    /// Equalizes the runnable tasks per CPU.
    #[default]
    Mosix,
    /// Weighs CPU and memory together.
    OpportunityCost,
    /// Uses as few nodes as possible.
    Pack,
}

impl PolicyName {
    /// All policies.
    pub const ALL: [PolicyName; 3] = [PolicyName::Mosix, PolicyName::OpportunityCost, PolicyName::Pack];

    /// The name on the command line.
    pub const fn as_str(self) -> &'static str {
        match self {
            PolicyName::Mosix => "mosix",
            PolicyName::OpportunityCost => "opportunity-cost",
            PolicyName::Pack => "pack",
        }
    }

    /// The policy's rules.
    pub fn policy(self) -> &'static dyn Policy {
        match self {
            PolicyName::Mosix => &mosix::Mosix,
            PolicyName::OpportunityCost => &opportunity_cost::OpportunityCost,
            PolicyName::Pack => &pack::Pack,
        }
    }
}

impl fmt::Display for PolicyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl FromStr for PolicyName {
    type Err = String;

    fn from_str(text: &str) -> Result<PolicyName, String> {
        let found = PolicyName::ALL.into_iter().find(|policy| policy.as_str() == text);
        found.ok_or_else(|| format!("expected one of {}", PolicyName::ALL.map(PolicyName::as_str).join(", ")))
    }
}

/// Why a job is to leave its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Motive {
    /// The job is a guest of a lent node whose own load has returned.
    Eviction,
    /// The node is about to run out of memory.
    Memory,
    /// The node has more runnable tasks than CPUs.
    Overload,
    /// The node is to be emptied.
    Consolidation,
}

impl Motive {
    /// Whether the job must leave whatever that costs.
    pub fn is_urgent(self) -> bool {
        matches!(self, Motive::Eviction | Motive::Memory)
    }
}

/// A node as it will be once the migrations in progress have finished.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Host {
    pub cpus: Cpus,
    /// Its runnable tasks.
    pub runnable: Cpus,
    /// Its memory.
    pub memory_total_bytes: u64,
    /// The memory that it can allocate without swapping.
    pub memory_available_bytes: u64,
    /// The number of its jobs.
    pub jobs: u32,
}

impl Host {
    /// Whether tasks wait for a CPU.
    pub fn is_overloaded(&self) -> bool {
        self.runnable >= self.cpus + OVERLOAD
    }

    /// Whether the job would not have to wait for a CPU.
    pub(crate) fn has_cpus_for(&self, job: &Demand) -> bool {
        self.runnable + job.cpus <= self.cpus + SLACK
    }

    /// How many times as long a CPU-bound task takes as on an idle node.
    pub fn slowdown(&self) -> f64 {
        self.per_cpu(self.runnable.as_f64()).max(1.0)
    }

    /// The slowdown with an additional job, including MOSIX's threshold.
    pub(crate) fn slowdown_with(&self, job: &Demand) -> f64 {
        match self.has_cpus_for(job) {
            true => 1.0,
            false => self.per_cpu(self.runnable.as_f64() + THRESHOLD * job.cpus.as_f64()),
        }
    }

    /// The node with an additional job.
    #[must_use]
    pub fn with(self, job: &Demand) -> Host {
        Host {
            runnable: self.runnable + job.cpus,
            memory_available_bytes: self.memory_available_bytes.saturating_sub(job.memory_bytes),
            jobs: self.jobs.saturating_add(1),
            ..self
        }
    }

    /// The node without one of its jobs.
    #[must_use]
    pub fn without(self, job: &Demand) -> Host {
        Host {
            runnable: self.runnable.saturating_sub(job.cpus),
            memory_available_bytes: self.memory_available_bytes.saturating_add(job.memory_bytes),
            jobs: self.jobs.saturating_sub(1),
            ..self
        }
    }

    fn per_cpu(&self, tasks: f64) -> f64 {
        tasks / self.cpus.max(Cpus::from_millis(1)).as_f64()
    }

    /// The share of the memory that is in use, from 0 to 1.
    fn memory_share(&self) -> f64 {
        (1.0 - self.memory_available_bytes as f64 / self.memory_total_bytes.max(1) as f64).max(0.0)
    }
}

/// The resources that a job needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Demand {
    /// Its runnable threads.
    pub cpus: Cpus,
    /// Its memory, with the growth that is expected in the next seconds.
    pub memory_bytes: u64,
}

impl Demand {
    /// Whether the job uses enough CPU to matter.
    pub fn is_busy(&self) -> bool {
        self.cpus >= BUSY
    }
}

/// A migration that is being considered.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Proposal {
    pub job: Demand,
    /// The source, with the job.
    pub source: Host,
    /// The target, without the job.
    pub target: Host,
    /// Whether the target's name sorts before the source's. It decides between equal nodes.
    pub is_target_first: bool,
    /// The number of nodes that the source knows of.
    pub nodes: u32,
    /// The least power of two at or above the highest slowdown that the source knows of.
    pub slowdown_bound: u32,
}

/// A job's CPU demand in quarters of a CPU, so that noise doesn't order equal jobs.
fn quarters(cpus: Cpus) -> u64 {
    (u64::from(cpus.millis()) + 125) / 250
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Nodes are given as (runnable tasks, CPUs).
    fn proposal(threads: u32, source: (u32, u32), target: (u32, u32)) -> Proposal {
        let cpus = |count: u32| Cpus::from_millis(count * 1000);
        let host = |(runnable, count)| Host {
            cpus: cpus(count),
            runnable: cpus(runnable),
            memory_total_bytes: 1000,
            memory_available_bytes: 900,
            jobs: runnable,
        };
        let job = Demand { cpus: cpus(threads), memory_bytes: 1 };
        Proposal { job, source: host(source), target: host(target), is_target_first: true, nodes: 2, slowdown_bound: 8 }
    }

    #[test]
    fn every_policy_relieves_a_node_only_if_the_target_is_then_better_off() {
        for (threads, source, target, expected) in [
            (1, (2, 1), (0, 1), true),
            (1, (2, 1), (1, 1), false),
            (1, (3, 1), (1, 1), true),
            (1, (9, 8), (7, 8), true),
            (1, (9, 8), (8, 8), false),
            (1, (65, 64), (0, 1), true),
            (1, (4, 1), (16, 8), true),
            (4, (4, 2), (0, 2), false),
            (4, (4, 2), (0, 4), true),
            (4, (8, 2), (0, 2), true),
        ] {
            for name in PolicyName::ALL {
                let found = name.policy().improves(&proposal(threads, source, target), Motive::Overload);
                assert_eq!(found, expected, "{name}: {threads} threads from {source:?} to {target:?}");
            }
        }
    }

    #[test]
    fn opportunity_cost_avoids_a_node_whose_memory_is_scarce() {
        let mut scarce = proposal(1, (3, 1), (0, 1));
        (scarce.job.memory_bytes, scarce.target.memory_available_bytes, scarce.nodes) = (50, 200, 100);
        let roomy = Proposal { target: proposal(1, (3, 1), (1, 1)).target, ..scarce };
        let prefers_roomy = |name: PolicyName| name.policy().price(&roomy) < name.policy().price(&scarce);
        assert!(prefers_roomy(PolicyName::OpportunityCost) && !prefers_roomy(PolicyName::Mosix));
    }

    #[test]
    fn pack_moves_jobs_in_one_direction_only() {
        let packs = |proposal| PolicyName::Pack.policy().improves(&proposal, Motive::Consolidation);
        assert!(packs(proposal(1, (1, 4), (2, 4))) && !packs(proposal(1, (2, 4), (1, 4))));
        let equal = proposal(1, (2, 4), (2, 4));
        assert!(packs(equal) && !packs(Proposal { is_target_first: false, ..equal }));
        assert!(!packs(proposal(1, (1, 4), (4, 4))), "the target has no CPU left");
    }
}
