//! Decides where a job may run ([`Constraints`]), and which of those nodes is the best ([`choose`]).

mod constraints;
mod labels;

pub use constraints::{Constraints, Violation};
pub use labels::{Label, Labels};
use serde::{Deserialize, Serialize};

use crate::load::{Cpus, NodeLoad};

/// Nodes are equal in CPU if a job's share on them differs by at most this much. Measurements are no more exact.
const CPU_TOLERANCE: Cpus = Cpus::from_millis(50);
/// Nodes are equal in memory if their free memory per job differs by at most this many percent.
const MEMORY_TOLERANCE_PERCENT: u64 = 5;

/// The resources that a job needs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Demand {
    /// The CPU that it would use on an idle node.
    pub cpu: Cpus,
    /// Its memory.
    pub memory_bytes: u64,
}

impl Demand {
    /// The assumed demand of a job that hasn't run yet.
    pub const UNKNOWN: Demand = Demand::new(Cpus::ONE, 0);

    /// This much CPU and memory.
    pub const fn new(cpu: Cpus, memory_bytes: u64) -> Demand {
        Demand { cpu, memory_bytes }
    }
}

/// A node that can take a job.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Candidate {
    /// The node's name.
    pub name: String,
    /// The number of jobs that the node has or is about to receive.
    pub jobs: usize,
    /// The node's free memory in bytes; `None` if its release doesn't report it.
    pub free_bytes: Option<u64>,
    /// The node's CPUs; zero if they are not known.
    pub cpus: Cpus,
    /// The node's mean number of runnable tasks.
    pub runnable: Cpus,
}

impl Candidate {
    /// A node whose CPU load is not known.
    pub fn new(name: &str, jobs: usize, free_bytes: Option<u64>) -> Candidate {
        Candidate { name: name.to_owned(), jobs, free_bytes, ..Candidate::default() }
    }

    /// A node with this load.
    pub fn with_load(name: &str, load: &NodeLoad) -> Candidate {
        let known = Candidate::new(name, load.jobs as usize, Some(load.memory_available_bytes));
        Candidate { cpus: load.cpus, runnable: load.runnable, ..known }
    }

    /// Counts a job that is going to this node.
    pub fn add(&mut self, job: Demand) {
        self.jobs = self.jobs.saturating_add(1);
        self.add_demand(job);
    }

    /// Counts resources that the node's load doesn't show yet.
    pub fn add_demand(&mut self, more: Demand) {
        self.runnable += more.cpu;
        self.free_bytes = self.free_bytes.map(|free| free.saturating_sub(more.memory_bytes));
    }

    /// The CPU that a job would get under fair scheduling; `None` if the node's CPUs are not known.
    fn cpu_share(&self, job: Cpus) -> Option<Cpus> {
        let wanted = (self.runnable + job).max(self.cpus);
        (self.cpus != Cpus::ZERO).then(|| Cpus::from_f64(job.as_f64() * self.cpus.as_f64() / wanted.as_f64()))
    }

    /// The runnable tasks per CPU, in thousandths.
    fn utilization(&self) -> u64 {
        (u64::from(self.runnable.millis()) * 1000).checked_div(self.cpus.millis().into()).unwrap_or(u64::MAX)
    }
}

/// The best node for a job; `None` if none has enough free memory. Each of these criteria decides among the nodes that
/// are about equal by the previous ones:
///
/// 1. the CPU that the job would get, which doesn't matter to an idle job;
/// 2. the free memory per job, so that equal nodes get equally many jobs and a larger node gets more;
/// 3. the runnable tasks per CPU.
pub fn choose(candidates: &[Candidate], job: Demand) -> Option<&Candidate> {
    let fits = |node: &&Candidate| node.free_bytes.is_none_or(|free| free >= job.memory_bytes);
    let mut best: Vec<&Candidate> = candidates.iter().filter(fits).collect();

    let most = best.iter().filter_map(|node| node.cpu_share(job.cpu)).max().unwrap_or_default();
    best.retain(|node| node.cpu_share(job.cpu).is_none_or(|share| share + CPU_TOLERANCE >= most));

    // A node that doesn't report its memory counts as the smallest one that does.
    let smallest = best.iter().filter_map(|node| node.free_bytes).min().unwrap_or(u64::MAX);
    let per_job = |node: &Candidate| {
        (node.free_bytes.unwrap_or(smallest) - job.memory_bytes) / (node.jobs as u64).saturating_add(1)
    };
    let most = best.iter().map(|node| per_job(node)).max()?;
    best.retain(|node| per_job(node) >= most - most / 100 * MEMORY_TOLERANCE_PERCENT);

    best.into_iter().min_by_key(|&node| (node.utilization(), node.jobs, &node.name))
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1 << 30;

    fn node(name: &str, jobs: usize, free_gb: Option<u64>) -> Candidate {
        Candidate::new(name, jobs, free_gb.map(|free| free * GB))
    }

    fn loaded(name: &str, jobs: usize, free_gb: u64, cpus: f64, runnable: f64) -> Candidate {
        Candidate { cpus: Cpus::from_f64(cpus), runnable: Cpus::from_f64(runnable), ..node(name, jobs, Some(free_gb)) }
    }

    fn idle(bytes: u64) -> Demand {
        Demand::new(Cpus::ZERO, bytes)
    }

    fn spread(mut nodes: Vec<Candidate>, jobs: usize, job: Demand) -> Vec<usize> {
        let before: Vec<_> = nodes.iter().map(|node| node.jobs).collect();
        for _ in 0..jobs {
            let Some(name) = choose(&nodes, job).map(|node| node.name.clone()) else { break };
            nodes.iter_mut().find(|node| node.name == name).unwrap().add(job);
        }
        nodes.iter().zip(before).map(|(node, before)| node.jobs - before).collect()
    }

    #[test]
    fn equal_nodes_get_equally_many_jobs() {
        let nodes = vec![node("a", 0, Some(8)), node("b", 0, Some(8)), node("c", 0, Some(8))];
        assert_eq!(spread(nodes, 6, idle(GB)), [2, 2, 2]);
        assert_eq!(
            spread(vec![node("a", 3, Some(8)), node("b", 0, Some(8))], 3, idle(0)),
            [0, 3],
            "the node with fewer jobs gets more"
        );
    }

    #[test]
    fn a_larger_node_gets_more_and_a_full_one_nothing() {
        assert_eq!(spread(vec![node("a", 0, Some(64)), node("b", 0, Some(16))], 5, idle(GB / 10)), [4, 1]);
        assert_eq!(spread(vec![node("a", 0, Some(1)), node("b", 9, Some(16))], 4, idle(2 * GB)), [0, 4]);
        assert_eq!(choose(&[node("a", 0, Some(1))], idle(2 * GB)), None);
        assert_eq!(choose(&[], idle(0)), None);
    }

    #[test]
    fn a_node_with_unknown_load_gets_its_share() {
        assert_eq!(spread(vec![node("a", 0, None), node("b", 0, Some(16))], 4, idle(GB)), [2, 2]);
        assert_eq!(spread(vec![node("a", 0, None), node("b", 0, None)], 4, idle(GB)), [2, 2]);
        assert_eq!(spread(vec![node("a", 0, Some(8)), loaded("b", 0, 8, 2.0, 0.0)], 4, Demand::UNKNOWN), [2, 2]);
    }

    #[test]
    fn busy_jobs_go_where_cpus_are_free() {
        let nodes = || vec![loaded("a", 0, 64, 2.0, 0.0), loaded("b", 0, 8, 6.0, 0.0)];
        assert_eq!(spread(nodes(), 8, Demand::UNKNOWN), [2, 6]);
        assert_eq!(spread(nodes(), 16, Demand::UNKNOWN), [4, 12]);
        assert_eq!(spread(vec![loaded("a", 0, 8, 1.0, 3.0), loaded("b", 9, 8, 1.0, 0.0)], 3, Demand::UNKNOWN), [0, 3]);
    }

    #[test]
    fn idle_jobs_follow_memory_and_then_cpu() {
        let nodes = || vec![loaded("a", 1, 8, 2.0, 5.0), loaded("b", 1, 8, 2.0, 0.0)];
        assert_eq!(spread(nodes(), 1, idle(0)), [0, 1]);
        assert_eq!(spread(nodes(), 4, idle(0)), [2, 2]);
    }

    #[test]
    fn extreme_figures_from_a_peer_are_harmless() {
        let most = Cpus::from_millis(u32::MAX);
        let odd = Candidate { cpus: most, runnable: most, ..Candidate::new("a", usize::MAX, Some(u64::MAX)) };
        for job in [Demand::default(), Demand::new(most, u64::MAX)] {
            assert!(choose(&[odd.clone(), node("b", 0, None)], job).is_some());
            odd.clone().add(job);
        }
    }
}
