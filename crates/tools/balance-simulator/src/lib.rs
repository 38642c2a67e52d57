//! Simulates a cluster whose nodes run the daemon's [gossip](balance::gossip), [placement](balance::placement) and
//! [balancer](balance::balancer). One seed gives the same jobs and nodes to every [`Strategy`].
//!
//! A node shares its CPUs equally among its runnable tasks, and runs at half speed while its jobs exceed its
//! memory. A migration copies the job's memory over a 10 Gbit/s link, takes CPU on both nodes, and pauses the job.
//! Messages arrive at once, unless their receiver is dead.
//!
//! | module | purpose |
//! | --- | --- |
//! | `workload` | draws the nodes, the jobs and the changes of membership |
//! | `distributions` | the distributions of those draws |
//! | `machine` | one node's CPUs and memory, and its measurement |
//! | `world` | the events, and the checks of the balancer's promises |

mod distributions;
mod machine;
#[cfg(test)]
mod tests;
mod workload;
mod world;

use balance::policy::PolicyName;
use serde::Serialize;

/// The size of a simulation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Scenario {
    /// The number of nodes at the start; at least 2.
    pub nodes: usize,
    /// The number of jobs. They arrive at a rate that keeps about 60% of the CPUs busy.
    pub jobs: usize,
    /// Determines everything else.
    pub seed: u64,
}

impl Scenario {
    /// A scenario of this size.
    pub fn new(nodes: usize, jobs: usize, seed: u64) -> Scenario {
        Scenario { nodes: nodes.max(2), jobs, seed }
    }

    /// Runs the scenario until all jobs have finished.
    pub fn run(&self, strategy: Strategy) -> Report {
        world::World::new(workload::Workload::draw(self), strategy, self.seed).run()
    }
}

/// How jobs get to nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strategy {
    /// Each job stays on the node where it was submitted.
    None,
    /// Jobs start on all nodes in turn, and stay there.
    RoundRobin,
    /// Jobs start on the best node, and stay there.
    Best,
    /// Jobs start where they were submitted, and the balancer moves them.
    Balance(PolicyName),
}

impl Strategy {
    /// All strategies.
    pub fn all() -> Vec<Strategy> {
        let fixed = [Strategy::None, Strategy::RoundRobin, Strategy::Best];
        fixed.into_iter().chain(PolicyName::ALL.map(Strategy::Balance)).collect()
    }

    /// The strategy's name in reports.
    pub fn name(self) -> &'static str {
        match self {
            Strategy::None => "no balancing",
            Strategy::RoundRobin => "round robin",
            Strategy::Best => "--node best",
            Strategy::Balance(policy) => policy.as_str(),
        }
    }
}

/// The result of one simulation. A job's *slowdown* is its time in the cluster divided by its time on idle CPUs.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub struct Report {
    /// [`Strategy::name`].
    pub strategy: &'static str,
    /// The jobs that have finished.
    pub finished_jobs: usize,
    /// The jobs that were on a node when it died.
    pub lost_jobs: usize,
    /// The mean slowdown of the finished jobs.
    pub mean_slowdown: f64,
    /// The 99th percentile of their slowdown.
    pub p99_slowdown: f64,
    /// The balancers' migrations.
    pub migrations: usize,
    /// The requests for room that targets have rejected.
    pub rejected_claims: usize,
    /// The mean number of nodes that had a job, while jobs were arriving.
    pub mean_nodes_in_use: f64,
    /// The mean age of the nodes' entries about live nodes in periods; `None` if the strategy needs no gossip.
    pub mean_age_periods: Option<f64>,
    /// The nodes that have joined.
    pub joined_nodes: usize,
    /// The nodes that were drained and have left.
    pub drained_nodes: usize,
    /// The nodes that have died.
    pub dead_nodes: usize,
    /// The simulated time until the last job had finished.
    pub seconds: f64,
    /// The promises that a balancer has broken.
    pub violations: Vec<String>,
}
