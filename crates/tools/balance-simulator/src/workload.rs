//! Draws the nodes and the jobs of a scenario. Times are in seconds.

use std::ops::Range;

use balance::placement::{Constraints, Labels};
use fastrand::Rng;

use crate::Scenario;
use crate::distributions::Distributions;

/// Gossip runs this long before the first job arrives.
pub const WARM_UP: f64 = 20.0;
/// The share of the CPUs that the jobs keep busy.
const UTILIZATION: f64 = 0.6;
/// A job's run time on idle CPUs. The probability that it exceeds t is proportional to 1/t, as for Unix processes.
const RUN_TIME: Range<f64> = 6.0..180.0;
/// A job's memory, with the same distribution.
const MEMORY_BYTES: Range<f64> = 100e6..3e9;
const MEMORY_BYTES_PER_CPU: u64 = 4_000_000_000;

#[derive(Debug, Clone, Default)]
pub struct NodeSpec {
    pub cpus: u32,
    pub memory_bytes: u64,
    pub labels: Labels,
    pub joins: f64,
    pub end: Option<(f64, End)>,
    /// If the node is lent, the time in which its owner uses one CPU.
    pub owner: Option<Range<f64>>,
}

/// How a node's membership ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    Drain,
    Death,
}

#[derive(Debug, Clone, Default)]
pub struct JobSpec {
    pub arrives: f64,
    /// The node on which it is submitted.
    pub node: usize,
    pub threads: u32,
    /// Its run time on idle CPUs.
    pub run_time: f64,
    pub memory_bytes: u64,
    /// The memory that it allocates in each second of its run time.
    pub growth_bytes: u64,
    pub dirty_bytes_per_second: u64,
    pub constraints: Constraints,
}

#[derive(Debug, Clone, Default)]
pub struct Workload {
    pub nodes: Vec<NodeSpec>,
    pub jobs: Vec<JobSpec>,
}

impl Workload {
    /// Nodes have 2, 4 or 8 CPUs. Half of the jobs are submitted on a fifth of them. While jobs arrive, 2% of the nodes
    /// join, 1% are drained and 1% die.
    pub fn draw(scenario: &Scenario) -> Workload {
        let mut random = Rng::with_seed(scenario.seed);
        let label = Labels::from(vec!["fast".parse().expect("a valid label")]);
        let changes = scenario.nodes.div_ceil(100);
        let node = |index: usize| {
            let cpus = [2, 4, 4, 8][random.usize(..4)];
            let labels = if index.is_multiple_of(4) { label.clone() } else { Labels::EMPTY };
            NodeSpec { cpus, memory_bytes: u64::from(cpus) * MEMORY_BYTES_PER_CPU, labels, ..NodeSpec::default() }
        };
        let mut nodes: Vec<_> = (0..scenario.nodes + 2 * changes).map(node).collect();
        let job = |_| {
            let among = if random.chance(0.5) { scenario.nodes.div_ceil(5) } else { scenario.nodes };
            let memory_bytes = random.heavy_tailed(MEMORY_BYTES) as u64;
            let require = if random.chance(0.05) { label.clone() } else { Labels::EMPTY };
            JobSpec {
                node: random.usize(..among),
                threads: if random.chance(0.1) { 2 } else { 1 },
                run_time: random.heavy_tailed(RUN_TIME),
                memory_bytes,
                dirty_bytes_per_second: (memory_bytes as f64 * random.within(0.0..0.2)) as u64,
                constraints: Constraints { require, pin: random.chance(0.02), ..Constraints::default() },
                ..JobSpec::default()
            }
        };
        let mut jobs: Vec<_> = (0..scenario.jobs).map(job).collect();

        let work: f64 = jobs.iter().map(|job| job.run_time * f64::from(job.threads)).sum();
        let cpus: f64 = nodes[..scenario.nodes].iter().map(|node| f64::from(node.cpus)).sum();
        let arrivals = WARM_UP..WARM_UP + work / cpus / UTILIZATION;
        jobs.iter_mut().for_each(|job| job.arrives = random.within(arrivals.clone()));
        nodes[scenario.nodes..].iter_mut().for_each(|node| node.joins = random.within(arrivals.clone()));
        // The first node stays, so that every job has a node that it may run on.
        let stride = ((scenario.nodes - 1) / (2 * changes)).max(1);
        let ending = nodes[1..scenario.nodes].iter_mut().step_by(stride).take(2 * changes);
        for (node, end) in ending.zip([End::Drain, End::Death].into_iter().cycle()) {
            node.end = Some((random.within(arrivals.clone()), end));
        }
        for node in &mut nodes {
            let returns = random.within(arrivals.clone());
            node.owner = random.chance(0.05).then_some(returns..returns + 60.0);
        }
        Workload { nodes, jobs }
    }
}
