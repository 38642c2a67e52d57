//! Chooses a node for a job. Decides only on what it is given: no I/O, no clock.

/// A node that can take a job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Candidate {
    /// The node's name.
    pub name: String,
    /// The number of jobs that the node has or is about to receive.
    pub jobs: usize,
    /// The node's free memory in bytes; `None` if its release doesn't report it.
    pub free_bytes: Option<u64>,
}

impl Candidate {
    /// Counts a job that is going to this node.
    pub fn add(&mut self, job_bytes: u64) {
        self.jobs += 1;
        self.free_bytes = self.free_bytes.map(|free| free.saturating_sub(job_bytes));
    }
}

/// The best node for a job that needs this much memory: the one where each job would then have the most free memory.
/// Among equal nodes that is the one with the fewest jobs, and a larger node gets more of them. `None` if no node has
/// room.
pub fn choose(candidates: &[Candidate], job_bytes: u64) -> Option<&Candidate> {
    // A node that doesn't report its memory counts as the smallest one that does.
    let smallest = candidates.iter().filter_map(|node| node.free_bytes).filter(|free| *free >= job_bytes).min();
    let share = |node: &Candidate| {
        let free = match node.free_bytes {
            Some(free) => free.checked_sub(job_bytes)?,
            None => smallest.map_or(u64::MAX, |free| free - job_bytes),
        };
        Some(free / (node.jobs as u64 + 1))
    };
    let fitting = candidates.iter().filter_map(|node| Some((share(node)?, node)));
    let best = fitting.max_by(|(a, one), (b, other)| {
        a.cmp(b).then_with(|| other.jobs.cmp(&one.jobs)).then_with(|| other.name.cmp(&one.name))
    });
    best.map(|(_, node)| node)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1 << 30;

    fn node(name: &str, jobs: usize, free_gb: Option<u64>) -> Candidate {
        Candidate { name: name.into(), jobs, free_bytes: free_gb.map(|free| free * GB) }
    }

    fn spread(mut nodes: Vec<Candidate>, jobs: usize, job_bytes: u64) -> Vec<usize> {
        let before: Vec<_> = nodes.iter().map(|node| node.jobs).collect();
        for _ in 0..jobs {
            let Some(name) = choose(&nodes, job_bytes).map(|node| node.name.clone()) else { break };
            nodes.iter_mut().find(|node| node.name == name).unwrap().add(job_bytes);
        }
        nodes.iter().zip(before).map(|(node, before)| node.jobs - before).collect()
    }

    #[test]
    fn equal_nodes_get_equally_many_jobs() {
        assert_eq!(spread(vec![node("a", 0, Some(8)), node("b", 0, Some(8)), node("c", 0, Some(8))], 6, GB), [2, 2, 2]);
        assert_eq!(
            spread(vec![node("a", 3, Some(8)), node("b", 0, Some(8))], 3, 0),
            [0, 3],
            "the node with fewer jobs gets more"
        );
    }

    #[test]
    fn a_larger_node_gets_more_and_a_full_one_nothing() {
        assert_eq!(spread(vec![node("a", 0, Some(64)), node("b", 0, Some(16))], 5, GB / 10), [4, 1]);
        assert_eq!(spread(vec![node("a", 0, Some(1)), node("b", 9, Some(16))], 4, 2 * GB), [0, 4]);
        assert_eq!(choose(&[node("a", 0, Some(1))], 2 * GB), None);
        assert_eq!(choose(&[], 0), None);
    }

    #[test]
    fn a_node_with_unknown_memory_gets_its_share() {
        assert_eq!(spread(vec![node("a", 0, None), node("b", 0, Some(16))], 4, GB), [2, 2]);
        assert_eq!(spread(vec![node("a", 0, None), node("b", 0, None)], 4, GB), [2, 2]);
    }
}
